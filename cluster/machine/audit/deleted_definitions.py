"""Keeps complete copies of deleted or replaced definitions, so that users can restore them.

The copies are stored outside the audit trail. Not every reader of the trail may see payloads, and
the trail's digests cover every byte of an entry.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any

from msgspec import DecodeError, Struct, json

from cluster.machine.base.feature_levels import LEVEL_16
from cluster.machine.base.snapshot_record_splitting import DictRows, rows_of_sequence

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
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

    def drop_all(self, numbers: set[int]) -> None:
        self._rows = deque(row for row in self._rows if row.number not in numbers)
        self._bytes = sum(len(row.text) for row in self._rows)

    def find(self, number: int) -> bytes | None:
        return next((row.text for row in reversed(self._rows) if row.number == number), None)

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing: the rows have no timestamps."""

    def check(self) -> None:
        assert self._bytes == sum(len(row.text) for row in self._rows), "the byte count is wrong"


class _Step(Struct):
    queue: str | None = None


class _Workflow(Struct):
    steps: list[_Step] = []


class _Schedule(Struct):
    """The fields of a definition that can name a tenant."""

    id: str = ""
    queue: str | None = None
    workflow: _Workflow | str | list[Any] | None = None  # An encrypted workflow is no object.


_decode_schedule = json.Decoder(_Schedule).decode


def _names_in(text: bytes) -> list[str | None]:
    try:
        schedule = _decode_schedule(text)
    except DecodeError, UnicodeError:
        return []
    steps = schedule.workflow.steps if isinstance(schedule.workflow, _Workflow) else ()
    return [schedule.id, schedule.queue, *(step.queue for step in steps)]


def forget_tenant(state: State, tenant: str, effects: Effects) -> Iterator[None]:
    """Delete the copies of a tenant's schedules, and of other schedules for its queues."""
    if state.level < LEVEL_16:
        return
    table = state.tables[AuditDefinitions]
    numbers = set()
    for row in table.rows():
        if any(name and name.startswith(f"{tenant}.") for name in _names_in(row.text)):
            numbers.add(row.number)
        yield
    table.drop_all(numbers)
