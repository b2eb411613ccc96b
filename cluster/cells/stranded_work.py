"""Finds the work that a cell holds for tenants that live in other cells.

A backup from before a split brings back a leftover copy of the moved tenants. It is deleted if the
new cell confirms that the split has copied it. All other work is *stranded*: that of a tenant that
was deleted after the backup, and the jobs that a restored cell accepted before it learned where the
tenant lives. It is kept and reported, also after further restores, because no other cell has it.
"""

from cluster.machine import views
from cluster.machine.base.named_resources import NamedTable
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.tenants import views as tenants_views
from cluster.machine.state import State
from cluster.machine.stored.cells import rows as cells_rows

NAMES_PER_YIELD = 500


def departed_tenants(state: State) -> Yielding[list[str]]:
    """Find the tenants that have work or definitions in this cell, but live in another."""
    state_tables = state.tables
    names = [
        *state_tables.queues,
        *state_tables.dead.by_queue,
        *state_tables.schedules,
        *state_tables.locks.by_name,
    ]
    names += [f"{row.owner}." for row in state_tables.workflows.by_id.values()]
    for table in state_tables.standalone.values():
        names += table.by_name if isinstance(table, NamedTable) else ()
    local_owners, departed = (None, directory.own_cell(state)), set()
    for count, name in enumerate(names, 1):
        if directory.owner_of(state, name) not in local_owners:
            departed.add(name.partition(".")[0])
        if count % NAMES_PER_YIELD == 0:
            yield
    return sorted(departed)


def last_served_incarnation(state: State, *, awaits_cells: bool) -> int:
    """Return the `first_id_after_restore` with which this state last accepted work. It grows with
    every restore and failover, and is 0 for the original cluster."""
    identity = directory.identity(state)
    if identity is not None and identity.confirmed_incarnation != cells_rows.UNCONFIRMED:
        return identity.confirmed_incarnation
    # A backup of `home` that is older than its cells serves until the first cell calls.
    has_served = not awaits_cells and state.next_job_id > state.first_id_after_restore
    return state.first_id_after_restore if has_served else 0


def split_towards(state: State, tenant: str) -> str:
    """Return the cell that was split from this one, and is the tenant's cell or an ancestor of it.
    Return "" if there is none."""
    name, cells = directory.cell_of(state, tenant), directory.cells(state)
    for _ in range(len(cells)):  # A reused name can form a cycle.
        if (row := cells.find(name)) is None:
            break
        if row.parent == directory.own_cell(state):
            return name
        name = row.parent
    return ""


def holds_work_of(state: State, tenant: str) -> bool:
    """Return whether this cell has unfinished work, dead letters or schedules of a tenant."""
    prefix = f"{tenant}."
    return bool(
        tenants_views.tenant_pending_count(state, tenant)
        or tenants_views.tenant_running_count(state, tenant)
        or tenant in state.tables.workflows.usage.by_owner
        or views.schedule_count_under(state, prefix)
        or any(queue.startswith(prefix) for queue in state.tables.dead.by_queue)
    )


class StrandedWork:
    """The tenants with stranded work, as of the leader's last `refresh`."""

    def __init__(self) -> None:
        self.tenants: tuple[str, ...] = ()
        self._directory_token: object = None
        self._placement_changes = 0

    def refresh(self, state: State) -> Yielding[None]:
        """Search again if a placement has changed, and forget the tenants that were cleaned up."""
        candidates, changes = [*self.tenants], self._placement_changes
        if (token := views.keys(state).cache_token) is not self._directory_token:
            changes = sum(row.version for row in directory.placements(state).rows())
        if changes != self._placement_changes:
            candidates = yield from departed_tenants(state)
        found = []
        for tenant in candidates:
            if holds_work_of(state, tenant):
                found.append(tenant)
            yield
        self.tenants, self._directory_token, self._placement_changes = tuple(found), token, changes
