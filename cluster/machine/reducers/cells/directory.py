"""Changes and reads the directory of cells, and merges the copies that other cells send."""

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.effects import Effects
from cluster.machine.reducers.access.key_activity import remember_revoked
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.shards.shard_map import shard_map
from cluster.machine.reducers.tenants.records import (
    create_tenant,
    has_room_for_tenant,
    names_with_settings,
)
from cluster.machine.state import State
from cluster.machine.stored.access.rows import Opening
from cluster.machine.stored.access.tables import SignOns
from cluster.machine.stored.cells.commands import (
    ConfirmDirectory,
    CopyDirectory,
    JoinCells,
    PlaceTenant,
    PutCell,
    RecordCellClusters,
)
from cluster.machine.stored.cells.rows import (
    CELL_NUMBER_MAX,
    UNCONFIRMED,
    Cell,
    Identity,
    Placement,
)
from cluster.machine.stored.cells.tables import (
    CELLS_MAX,
    HOME,
    PLACEMENTS_MAX,
    CellClusters,
    Cells,
    Identities,
    Placements,
    first_id,
)
from cluster.machine.stored.shards.tables import ShardMaps


def identity(state: State) -> Identity | None:
    return state.tables[Identities].own


def cells(state: State) -> Cells:
    return state.tables[Cells]


def placements(state: State) -> Placements:
    return state.tables[Placements]


def own_cell(state: State) -> str:
    own_identity = identity(state)
    return HOME if own_identity is None else own_identity.name


def cell_of(state: State, tenant: str) -> str:
    row = placements(state).find(tenant)
    return HOME if row is None else row.cell


def owner_of(state: State, name: str) -> str | None:
    """Return the cell of the tenant whose prefix `name` has, or None if it has no such prefix."""
    tenant, dot, _ = name.partition(".")
    if not dot:
        return None
    if (row := placements(state).find(tenant)) is not None:
        return row.cell
    return HOME if tenant in state.tenant_names() else None


def placed_tenants(state: State) -> set[str]:
    """Return the tenants that live in cells other than `home`."""
    return {row.tenant for row in placements(state).rows() if row.cell != HOME}


def is_confirmed(state: State) -> bool:
    """Return whether the directory was checked against the other cells since the last restore."""
    own_identity = identity(state)
    return (
        own_identity is None or own_identity.confirmed_incarnation == state.first_id_after_restore
    )


def is_unused(state: State) -> bool:
    """Return whether this cluster has nothing that it would lose by becoming a cell."""
    tables = state.tables
    has_work = state.totals.submitted or tables.schedules or len(tables.workflows)
    if len(tables[ShardMaps]):
        return False
    return not (has_work or state.tenant_names() or identity(state) or state.first_id_after_restore)


def is_in_use(state: State, cell: str) -> bool:
    """Return whether the cell is `home`, has tenants, or is listed in the shard map."""
    if cell == HOME or any(row.cell == cell for row in placements(state).rows()):
        return True
    return (shards := shard_map(state)) is not None and cell in shards.cells


def move_tenant(state: State, tenant: str, cell: str, effects: Effects) -> None:
    """Record that a tenant lives in `cell` from now on. This overrides every older directory."""
    old = placements(state).find(tenant)
    placements(state).put(Placement(tenant, cell, 1 if old is None else old.version + 1))
    _mark_cells_changed(state, effects)


def become_cell(state: State, cell: Cell, effects: Effects) -> None:
    """Make this cluster the given cell, and continue with ids from that cell's range."""
    state.tables[Identities].own = Identity(cell.name, cell.number, state.first_id_after_restore)
    state.next_job_id = max(state.next_job_id, first_id(cell.number))
    state.next_worker_id = max(state.next_worker_id, first_id(cell.number))
    _mark_cells_changed(state, effects)


def _mark_cells_changed(state: State, effects: Effects) -> None:
    state.tables.keys.mark_changed()  # Cached principals include the cell of their tenant.
    effects.cells_changed = True


@reduces(PutCell)
def put_cell(state: State, command: PutCell, effects: Effects) -> Result:
    table, name = cells(state), command.name
    if own_cell(state) != HOME or state.tables.access.opening is None:
        return Rejected.CONFLICT
    old = table.find(name)
    if not command.urls:
        if old is None or not old.urls:
            return Rejected.UNKNOWN
        if is_in_use(state, name):
            return Rejected.IN_USE
    elif (old is None or not old.urls) and len(table.active()) >= CELLS_MAX:
        return Rejected.FULL
    if name == HOME:
        number, parent = 0, ""
    elif old is None or command.is_new:
        number, parent = max((row.number for row in table.rows()), default=0) + 1, command.parent
    else:
        number, parent = old.number, old.parent
    if number > CELL_NUMBER_MAX:
        return Rejected.FULL
    table.put(Cell(name, number, command.urls, parent, 1 if old is None else old.version + 1))
    if identity(state) is None:
        become_cell(state, Cell(HOME, 0), effects)
    _mark_cells_changed(state, effects)
    return DONE


@reduces(PlaceTenant)
def place_tenant(state: State, command: PlaceTenant, effects: Effects) -> Result:
    tenant, cell, table = command.tenant, cells(state).find(command.cell), placements(state)
    if own_cell(state) != HOME:
        return Rejected.CONFLICT
    if cell is None or not cell.urls:
        return Rejected.UNKNOWN
    if cell_of(state, tenant) == cell.name:
        return DONE
    if tenant in state.tables.keys.tenants:
        return Rejected.NOT_READY
    if table.find(tenant) is None and len(table) >= PLACEMENTS_MAX:
        return Rejected.TOO_MANY
    if cell.name != HOME:  # A deleted tenant's name returns to `home`.
        if not has_room_for_tenant(state, tenant):
            return Rejected.TOO_MANY
        create_tenant(state, tenant)
    move_tenant(state, tenant, cell.name, effects)
    return DONE


@reduces(JoinCells)
def join_cells(state: State, command: JoinCells, effects: Effects) -> Result:
    cell, home = command.cell, command.home
    if not is_unused(state) or cell.name == HOME or not cell.number or home.name != HOME:
        return Rejected.CONFLICT
    state.tables.access.opening = Opening(state.now_ms, 0, command.node_secret)
    cells(state).load((home, cell))
    become_cell(state, cell, effects)
    state.tables[Identities].own = Identity(cell.name, cell.number, UNCONFIRMED)
    return DONE


@reduces(CopyDirectory)
def copy_directory(state: State, command: CopyDirectory, effects: Effects) -> Result:
    keys = state.tables.keys
    has_access_rows = command.keys or command.revoked or command.sign_ons is not None
    if state.tables.access.opening is None or (has_access_rows and own_cell(state) == HOME):
        return Rejected.CONFLICT
    if (command.keys or command.revoked) and not _keeps_an_admin(state, command):
        return Rejected.LAST_ADMIN
    if identity(state) is None:  # This is `home`, restored from a backup older than its cells.
        state.tables[Identities].own = Identity(HOME, 0, UNCONFIRMED)
    _merge(cells(state), command.cells, "name")
    _merge(placements(state), command.placements, "tenant")
    for key_id in (*command.revoked, *(key.id for key in command.keys)):
        if (old := keys.find(key_id)) is not None:
            keys.drop(key_id)
            if key_id in command.revoked:
                remember_revoked(state, old)
    for key in {key.id: key for key in command.keys}.values():
        keys.put(key)
    if command.sign_ons is not None:
        sign_ons = state.tables[SignOns]
        for row in list(sign_ons.rows()):
            sign_ons.drop(row.name)
        sign_ons.load(row for row in command.sign_ons if row.issuer)
    _mark_cells_changed(state, effects)
    return DONE


def _keeps_an_admin(state: State, command: CopyDirectory) -> bool:
    new_keys = {key.id: key for key in command.keys}
    dropped_ids = {*command.revoked, *new_keys}
    remaining = (row for row in state.tables.keys.rows() if row.id not in dropped_ids)
    return any(key.is_lasting_admin for key in new_keys.values()) or any(
        row.is_lasting_admin for row in remaining
    )


def _merge(table: Any, rows: Iterable[Any], key: str) -> None:
    for row in rows:
        old = table.find(getattr(row, key))
        if old is None or row.version > old.version:
            table.put(row)


@reduces(ConfirmDirectory)
def confirm_directory(state: State, command: ConfirmDirectory, effects: Effects) -> Result:
    own_identity = identity(state) or Identity(HOME, 0)
    state.tables[Identities].own = replace(
        own_identity, confirmed_incarnation=state.first_id_after_restore
    )
    _mark_cells_changed(state, effects)
    return DONE


@reduces(RecordCellClusters)
def record_cell_clusters(state: State, command: RecordCellClusters, effects: Effects) -> Result:
    table = state.tables[CellClusters]
    for row in command.rows:
        old = table.find(row.name)
        if row.supersedes(old) and (old is not None or len(table) <= CELL_NUMBER_MAX):
            table.put(row)
    effects.cells_changed = True
    return DONE


def tenants(state: State) -> set[str]:
    """Return the tenants that live in this cell, and `default` if it has settings."""
    here = own_cell(state)
    names = {name for name in state.tenant_names() if cell_of(state, name) == here}
    return names | names_with_settings(state)
