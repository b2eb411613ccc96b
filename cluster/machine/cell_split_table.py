"""Splits: the record of each move of tenants from this cell into a new one, and its commands.

The new cell's nodes first copy the whole state as learners. `SplitOff` is then the only decision.
Before its log entry, the tenants belong to this cell. After it, they belong to the new cell, and
the split can only go forward. `cluster.cells.split_coordinator` proposes the commands, and
`cluster.machine.splitting` applies them.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import Meta, Struct

from cluster.machine.access.role_types import TenantName
from cluster.machine.access.tenant_records import TENANTS_MAX
from cluster.machine.base.feature_levels import LEVEL_12
from cluster.machine.base.reducer_registry import KeyedTable, audit_view
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.command_results import Rejected

if TYPE_CHECKING:
    from cluster.machine.state import State

MEMBERS_MAX = 9

Stage = Literal["copying", "cancelling", "founding", "done"]
TenantNames = Annotated[tuple[TenantName, ...], Meta(min_length=1, max_length=TENANTS_MAX)]
Members = Annotated[
    tuple[Annotated[str, Meta(max_length=300)], ...], Meta(min_length=1, max_length=MEMBERS_MAX)
]


class Split(Struct, array_like=True, frozen=True, gc=False):
    """One split. `members` are the Raft addresses of the new cell's nodes. `cut_ms` is when the
    tenants changed their cell, or 0 before that. `incarnation` is `State.first_id_after_restore` at
    the start, which shows whether the cell was restored since.

    The row without a `cell` lists tenants that were removed after a restore."""

    number: Count
    cell: str
    tenants: tuple[str, ...]
    members: tuple[str, ...] = ()
    incarnation: int = 0
    stage: Stage = "copying"
    cut_ms: Ms = 0


class BeginSplit(Struct, array_like=True, frozen=True, gc=False, tag=305):
    """Record that tenants are to move into the new cell `cell`. Nothing moves yet."""

    cell: TenantName
    tenants: TenantNames
    members: Members


class SplitOff(Struct, array_like=True, frozen=True, gc=False, tag=306):
    """Hand the tenants over and remove their data, unless something live spans both sides.

    `folders` are the ids of the members' data folders. An address would not do, because a later
    node with that address may replay this entry. The command must be alone in its log entry."""

    number: Count
    folders: Members


class CancelSplit(Struct, array_like=True, frozen=True, gc=False, tag=307):
    """Give up the split into `cell`, if its tenants have not been handed over."""

    cell: TenantName


class EndSplit(Struct, array_like=True, frozen=True, gc=False, tag=308):
    """Finish a split, after the new cell was founded or the split was cancelled. It records that
    the nodes meant for the new cell have left this cluster."""

    number: Count


class DropMoved(Struct, array_like=True, frozen=True, gc=False, tag=309):
    """Remove the data of tenants that live in other cells, which a restore has brought back."""

    tenants: TenantNames


class Splits(KeyedTable[int, Split]):
    """The table of splits, oldest first. Only the last one can be in progress."""

    section = "splits"
    row = Split
    timestamp_fields = ("cut_ms",)

    def put(self, row: Split) -> None:
        self._rows[row.number] = row

    def drop(self, number: int) -> None:
        del self._rows[number]

    @property
    def next_number(self) -> int:
        return max(self._rows, default=0) + 1

    @property
    def current(self) -> Split | None:
        return next((row for row in self._rows.values() if row.stage != "done"), None)

    @property
    def guests(self) -> tuple[str, ...]:
        """The nodes that copy this cell's state in order to start the new cell."""
        split = self.current
        return () if split is None else split.members

    def handed_over(self) -> list[Split]:
        """Return the splits whose tenants have changed their cell."""
        return [row for row in self._rows.values() if row.cut_ms]

    def check(self) -> None:
        rows = self._rows.values()
        assert sum(row.stage != "done" for row in rows) <= 1, "two splits are in progress"
        assert all(bool(row.cut_ms) == (row.stage in ("founding", "done")) for row in rows)


def splits(state: State) -> Splits:
    return state.tables[Splits]


def is_founding_cell(state: State) -> bool:
    """Return whether a new cell may still need this cluster's log up to its `SplitOff`."""
    row = splits(state).current
    return row is not None and row.stage == "founding"


class SplitNotifier:
    """Tells the other parts of one node that tenants have left its cluster. Not replicated."""

    def __init__(self) -> None:
        self.split_off_at = 0  # The log index at which this node left to found a new cell.
        self.setbacks = 0  # `State.setbacks` after the last split.
        self._listeners: list[Callable[[], None]] = []

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Call `listener()` after each split. If `split_off_at` is set, this node has left with the
        tenants, and applies no more entries."""
        self._listeners.append(listener)

    def announce(self, state: State, applied_index: int) -> None:
        """Call this when `state.is_splitting` is set, before any other task sees the state."""
        state.is_splitting = False
        self.setbacks = state.setbacks
        if state.is_split_off:
            self.split_off_at = applied_index
        for listener in self._listeners:
            listener()


SPLIT_TYPE = ResourceType(
    name="split",
    level=LEVEL_12,
    counts_as="definitions",
    tables=(Splits,),
    commands=(SplitOff, EndSplit, DropMoved),
    audited={BeginSplit: "split", CancelSplit: "cancel split"},
    refusals={
        Rejected.CONFLICT: (
            "conflict",
            "Another split of this cell is in progress. Wait for it, or cancel it with "
            "`quorate cells split CELL --cancel`.",
        ),
        Rejected.NOT_READY: (
            "conflict",
            "A split can move only tenants that live in the cell that is split. Below feature "
            "level 14, they also need an API key. See `quorate cells list`.",
        ),
        Rejected.UNKNOWN: ("conflict", "No split of this cell is in progress."),
        Rejected.FINISHED: (
            "conflict",
            "The tenants already belong to the new cell, so the split cannot be cancelled. It "
            "finishes when the nodes of the new cell are running.",
        ),
    },
)


@audit_view(SPLIT_TYPE)
def _describe_split(state: State, command: Any) -> tuple[str, Any]:
    row = splits(state).current
    details = row and {"stage": row.stage, "tenants": row.tenants, "members": row.members}
    return f"cell {command.cell}", details
