"""The protocols that tables implement, and a base class for tables with one row per key."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Sized
from typing import Any, ClassVar, Protocol, TypeAlias, runtime_checkable

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.snapshot_record_splitting import RecordsInParts, rows_of_dict


class Table(Protocol):
    """The protocol of a table in `Tables.standalone`. Snapshots, digests, restores and clock
    corrections handle all such tables generically. The order of the rows must be the same on every
    node."""

    @property
    def section(self) -> str:
        """The name of the table in snapshots."""

    @property
    def row(self) -> type[Struct]: ...
    def __len__(self) -> int: ...
    def rows(self) -> Iterable[Struct]: ...
    def records_in_parts(self) -> RecordsInParts:
        """Return the rows for a snapshot. This must not touch them, because the snapshot's process
        would then copy the whole table: see `cluster.state_memory.bounded_copying`."""

    def load(self, rows: Iterable[Any]) -> None:
        """Add rows from a snapshot, in their order."""

    def set_back(self, shift: ClockCorrection) -> None:
        """Correct the table's timestamps when replicated time is set back: see
        `reducers.time.state_timestamp_correction`."""

    def check(self) -> None:
        """Raise AssertionError if an invariant of the table is broken."""


@runtime_checkable
class RecordTable(Protocol):
    """Like `Table`, but the table defines its own snapshot records and their size."""

    @property
    def section(self) -> str: ...
    @property
    def record(self) -> Any:
        """The type of a record."""

    def __len__(self) -> int: ...
    def records(self) -> Iterable[object]: ...
    def records_in_parts(self) -> RecordsInParts: ...
    def load(self, record: Any) -> None:
        """Add the rows of the next snapshot record."""

    def set_back(self, shift: ClockCorrection) -> None: ...
    def check(self) -> None: ...


AnyTable: TypeAlias = Table | RecordTable


class KeyedTable[K, Row: Struct](ABC):
    """A base class for tables with one row per key, in insertion order. `timestamp_fields` names
    the fields with timestamps of past events, which `set_back` corrects."""

    section: ClassVar[str]
    row: ClassVar[type[Struct]]
    timestamp_fields: ClassVar[tuple[str, ...]] = ()

    def __init__(self) -> None:
        self._rows: dict[K, Row] = {}

    def __len__(self) -> int:
        return len(self._rows)

    def rows(self) -> Iterator[Row]:
        return iter(self._rows.values())

    def records_in_parts(self) -> RecordsInParts:
        """Return the rows for a snapshot. A table that overrides `rows` must override this too."""
        assert type(self).rows is KeyedTable.rows
        return rows_of_dict(self._rows)

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self.put(row)

    @abstractmethod
    def put(self, row: Row) -> None:
        """Insert or replace a row."""

    def set_back(self, shift: ClockCorrection) -> None:
        for row in [*self._rows.values()]:
            times = {
                field: at_ms for field in self.timestamp_fields if (at_ms := getattr(row, field))
            }
            if times:
                self.put(
                    replace(
                        row, **{field: shift.correct_past(at_ms) for field, at_ms in times.items()}
                    )
                )

    def check(self) -> None:  # noqa: B027
        """Check nothing by default, because independent rows have no invariants."""


def sized_view(table: AnyTable) -> Sized:
    """Return an object whose `len` is the table's row count. It is the underlying dict where
    possible, because the digest counts all tables often and a Python `__len__` is slow."""
    if type(table).__len__ is KeyedTable.__len__:
        rows: Sized = table._rows  # type: ignore[union-attr]
        return rows
    return table
