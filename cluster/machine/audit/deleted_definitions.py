"""Keeps complete copies of deleted or replaced definitions, so that users can restore them.

The copies are stored outside the audit trail. Not every reader of the trail may see payloads, and
the trail's digests cover every byte of an entry.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from cluster.machine.base.snapshot_record_splitting import DictRows, rows_of_sequence

if TYPE_CHECKING:
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

BYTES_MAX = 16 << 20  # all definitions together; the oldest are evicted


class Definition(Struct, array_like=True, frozen=True, gc=False):
    """A deleted or replaced definition. `number` identifies the audit entry of the change. `text`
    is JSON in the format of API requests."""

    number: int
    text: bytes


class AuditDefinitions:
    """The table of deleted and replaced definitions."""

    section = "audit_definitions"
    row = Definition

    def __init__(self) -> None:
        self._rows: deque[Definition] = deque()
        self._bytes = 0

    def __len__(self) -> int:
        return len(self._rows)

    def rows(self) -> Iterator[Definition]:
        """Iterate over the definitions, oldest first."""
        return iter(self._rows)

    def records_in_parts(self) -> DictRows:
        return rows_of_sequence(self._rows)

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self.keep(row)

    def keep(self, row: Definition) -> None:
        self._rows.append(row)
        self._bytes += len(row.text)
        while self._bytes > BYTES_MAX:
            self._bytes -= len(self._rows.popleft().text)

    def find(self, number: int) -> bytes | None:
        return next((row.text for row in reversed(self._rows) if row.number == number), None)

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing: the rows have no timestamps."""

    def check(self) -> None:
        assert self._bytes == sum(len(row.text) for row in self._rows), "the byte count is wrong"
