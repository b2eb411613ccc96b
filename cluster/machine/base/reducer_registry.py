"""The registry that maps each command to its reducer, and the protocols that tables implement.

docs/understand/contribute.md explains how to add a replicated resource type.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sized
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Protocol,
    TypeAlias,
    runtime_checkable,
)

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.base.snapshot_record_splitting import RecordsInParts, rows_of_dict

if TYPE_CHECKING:
    from cluster.machine.base.resource_type import ResourceType
    from cluster.machine.base.yielding_generators import Yielding
    from cluster.machine.command_results import Result
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

Reducer: TypeAlias = "Callable[[State, Any, Effects], Result | Yielding[Result]]"
REDUCERS: dict[type, Reducer] = {}


def reduces[C, R: Result | Yielding[Result]](
    command: type[C],
) -> Callable[[Callable[[State, C, Effects], R]], Callable[[State, C, Effects], R]]:
    """Return a decorator that registers a command's reducer. A slow reducer should be a
    generator."""

    def register(
        function: Callable[[State, C, Effects], R],
    ) -> Callable[[State, C, Effects], R]:
        assert command not in REDUCERS, f"two reducers for {command.__name__}"
        REDUCERS[command] = function
        return function

    return register


# Returns the name of a command's target in the audit trail, and the values to show for it.
AuditView: TypeAlias = "Callable[[State, Any], tuple[str, Any]]"
DeleteTenantRows: TypeAlias = "Callable[[State, str, Effects], Iterator[None]]"
# Both are keyed by the name of the resource type.
AUDIT_VIEWS: dict[str, AuditView] = {}
TENANT_DELETIONS: dict[str, DeleteTenantRows] = {}


def audit_view(resource_type: ResourceType) -> Callable[[AuditView], AuditView]:
    """Return a decorator for the function that describes the target of a type's audited commands,
    before and after each."""
    return partial(_register, AUDIT_VIEWS, resource_type)


def tenant_deletion(resource_type: ResourceType) -> Callable[[DeleteTenantRows], DeleteTenantRows]:
    """Return a decorator for the generator that deletes a tenant's data of this type."""
    return partial(_register, TENANT_DELETIONS, resource_type)


def _register[F](functions: dict[str, F], resource_type: ResourceType, function: F) -> F:
    assert resource_type.name not in functions, f"two functions for {resource_type.name}"
    functions[resource_type.name] = function
    return function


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
        `time.state_timestamp_correction`."""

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
