"""The reducers of the commands that split a cell, and the first state of the new cell."""

from collections.abc import Iterable

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.yielding_generators import Yielding, run_to_end
from cluster.machine.effects import Effects, new_effects
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.splits.cross_tenant_references import find_split_blockers
from cluster.machine.reducers.splits.tenant_removal import keep_only_tenants, remove_tenants
from cluster.machine.reducers.splits.views import splits
from cluster.machine.state import State
from cluster.machine.stored.cells import tables as cells_tables
from cluster.machine.stored.splits.commands import (
    BeginSplit,
    CancelSplit,
    DropMoved,
    EndSplit,
    SplitOff,
)
from cluster.machine.stored.splits.rows import Split


def ineligible_tenants(state: State, tenants: Iterable[str]) -> list[str]:
    """Return the tenants that do not exist or live in another cell."""
    own_cell, known = directory.own_cell(state), state.tenant_names()
    return [
        each for each in tenants if each not in known or directory.cell_of(state, each) != own_cell
    ]


@reduces(BeginSplit)
def begin_split(state: State, command: BeginSplit, effects: Effects) -> Result:
    table = splits(state)
    tenants, members = tuple(sorted({*command.tenants})), tuple(sorted({*command.members}))
    if (row := table.current) is not None:
        is_repeat = (row.cell, row.tenants, row.members) == (command.cell, tenants, members)
        return DONE if is_repeat and row.stage != "cancelling" else Rejected.CONFLICT
    if ineligible_tenants(state, tenants) or command.cell in (
        cells_tables.HOME,
        directory.own_cell(state),
    ):
        return Rejected.NOT_READY
    table.put(
        Split(table.next_number, command.cell, tenants, members, state.first_id_after_restore)
    )
    effects.cells_changed = True
    return DONE


@reduces(CancelSplit)
def cancel_split(state: State, command: CancelSplit, effects: Effects) -> Result:
    row = splits(state).current
    if row is None or row.cell != command.cell:
        return Rejected.UNKNOWN
    if row.cut_ms:
        return Rejected.FINISHED
    splits(state).put(replace(row, stage="cancelling"))
    effects.cells_changed = True
    return DONE


@reduces(EndSplit)
def end_split(state: State, command: EndSplit, effects: Effects) -> Result:
    table = splits(state)
    row = table.current
    if row is None or row.number != command.number or row.stage == "copying":
        return Rejected.UNKNOWN
    if row.cut_ms:
        table.put(replace(row, stage="done"))
    else:
        table.drop(row.number)
    effects.cells_changed = True
    return DONE


@reduces(SplitOff)
def split_off(state: State, command: SplitOff, effects: Effects) -> Yielding[Result]:
    """Move the tenants to the new cell, and delete their data on the members that stay. A member of
    the new cell keeps all data and applies no later entry; `initialize_new_cell` then deletes the
    other tenants."""
    row = splits(state).current
    if row is None or (row.number, row.stage) != (command.number, "copying"):
        return Rejected.UNKNOWN
    cell = directory.cells(state).find(row.cell)
    if cell is None or not cell.urls or cell.parent != directory.own_cell(state):
        return Rejected.NOT_READY
    has_room = cells_tables.first_id(cell.number) > max(state.next_job_id, state.next_worker_id)
    if (
        not has_room
        or row.incarnation != state.first_id_after_restore
        or ineligible_tenants(state, row.tenants)
    ):
        return Rejected.NOT_READY
    if (yield from find_split_blockers(state, row.tenants)):
        return Rejected.IN_USE
    splits(state).put(replace(row, stage="founding", cut_ms=max(state.now_ms, 1)))
    for tenant in row.tenants:
        directory.move_tenant(state, tenant, row.cell, effects)
    _restart_derived_state(state, effects)
    if state.data_folder() in command.folders:
        state.is_split_off = True
    else:
        yield from remove_tenants(state, row.tenants)
    return DONE


@reduces(DropMoved)
def drop_moved(state: State, command: DropMoved, effects: Effects) -> Yielding[Result]:
    """Delete the data of tenants that live in other cells, which a restore has brought back. A job
    of another tenant that depended on a moved job at the time of the backup stays, and waits until
    somebody cancels it."""
    own_cell, table = directory.own_cell(state), splits(state)
    if any(directory.cell_of(state, tenant) == own_cell for tenant in command.tenants):
        return Rejected.NOT_READY
    tenants, now_ms = tuple(sorted({*command.tenants})), max(state.now_ms, 1)
    table.put(Split(table.next_number, "", tenants, stage="done", cut_ms=now_ms))
    _restart_derived_state(state, effects)
    yield from remove_tenants(state, tenants)
    return DONE


def _restart_derived_state(state: State, effects: Effects) -> None:
    """Make every node rebuild its projections and the leader restart its duties, because tenants
    are removed. As after a correction of time, batches in flight are refused. The rebuild replaces
    the effects of this batch's timers, which may name removed jobs."""
    state.setbacks += 1
    state.is_splitting = effects.cells_changed = True
    for hints in (effects.jobs_ready, effects.jobs_overdue, effects.schedules_due):
        hints.clear()


def initialize_new_cell(state: State) -> None:
    """Turn the state at which a member of the new cell has stopped into the new cell's first state.
    The result is the same on all members."""
    table = splits(state)
    row = table.current
    assert state.is_split_off and row is not None, "this replica has not been split off"
    cell = directory.cells(state).find(row.cell)
    assert cell is not None
    run_to_end(keep_only_tenants(state, row.tenants))
    for each in [*table.rows()]:
        table.drop(each.number)
    table.put(replace(row, stage="done"))
    directory.become_cell(state, cell, new_effects())
    state.is_splitting = state.is_split_off = False
