"""The directory of cells: which cells exist, and in which cell each tenant lives.

A cell is an ordinary cluster. The cell `home` manages the directory, the API keys and the sign-ons,
and every other cell holds a copy (see `cluster.cells`). In a cluster that is not part of a group of
cells, all tables of this module are empty.

Invariant: the version of a cell or of a placement never decreases. Wherever two copies meet, the
row with the higher version wins. A cell that has handed a tenant over therefore cannot get it back
from an outdated directory, and a restored `home` learns from the other cells what it has lost.
"""

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.access.api_keys import Key, KeyId, Opening
from cluster.machine.access.key_activity import remember_revoked
from cluster.machine.access.role_types import TenantName
from cluster.machine.access.tenant_records import (
    TENANTS_MAX,
    create_tenant,
    has_room_for_tenant,
)
from cluster.machine.access.trusted_sso_issuers import SignOn, SignOns
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_13
from cluster.machine.base.reducer_registry import KeyedTable, audit_view, reduces
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Count
from cluster.machine.base.snapshot_record_splitting import DictRows, rows_of_sequence
from cluster.machine.command_results import DONE, Rejected, Result
from cluster.machine.shards import ShardMaps, shard_map

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.time.correct_one_timestamp import ClockCorrection

HOME = "home"
CELLS_MAX = 64
CELL_NUMBER_MAX = 255  # Ids and lock tokens stay below 2**52, so JavaScript reads them exactly.
ID_RANGE_BITS = 44
PLACEMENTS_MAX = 50_000  # The row of a deleted tenant stays, because it carries the version.
UNCONFIRMED = -1
REPLACED_MAX = 16

CellName = TenantName
Urls = Annotated[tuple[Annotated[str, Meta(max_length=300)], ...], Meta(max_length=64)]
ClusterId = Annotated[str, Meta(max_length=32)]
CellNumber = Annotated[int, Meta(ge=0, le=CELL_NUMBER_MAX)]


class Identity(Struct, array_like=True, frozen=True, gc=False):
    """The cell that this cluster is. `confirmed_incarnation` is the value that
    `State.first_id_after_restore` had when the directory was last known to be current. Every
    restore changes that value."""

    name: CellName
    number: CellNumber
    confirmed_incarnation: int = UNCONFIRMED


class Cell(Struct, array_like=True, frozen=True, gc=False):
    """A cell with the API URLs of its nodes. A removed cell has no URLs. `number` selects the range
    of its ids, and `parent` names the cell that it was split from."""

    name: CellName
    number: CellNumber
    urls: Urls = ()
    parent: Annotated[str, Meta(max_length=40)] = ""
    version: Count = 1


class Placement(Struct, array_like=True, frozen=True, gc=False):
    """The cell in which a tenant lives. A tenant without a placement lives in `home`."""

    tenant: TenantName
    cell: CellName
    version: Count = 1


class CellCluster(Struct, array_like=True, frozen=True, gc=False):
    """The cluster that is the cell `name`, with the highest generation that it has reached.
    `replaced` has the ids of the clusters that were this cell before. Of two rows, the one with the
    higher `version`, and then the higher `generation`, wins."""

    name: CellName
    id: ClusterId
    generation: Count = 0
    version: Annotated[int, Meta(ge=0, le=1 << 53)] = 0
    replaced: Annotated[tuple[ClusterId, ...], Meta(max_length=REPLACED_MAX)] = ()

    def supersedes(self, old: CellCluster | None) -> bool:
        return old is None or (self.version, self.generation) > (old.version, old.generation)

    def replaces(self, cluster_id: str, generation: int) -> bool:
        """Return whether that cluster was this cell, and no longer is."""
        return (
            generation < self.generation if cluster_id == self.id else cluster_id in self.replaced
        )


class PutCell(Struct, array_like=True, frozen=True, gc=False, tag=300):
    """Add a cell, change its URLs, or remove it if `urls` is empty. With `is_new`, the cell gets a
    range of ids that no cell has had. Only `home` accepts this command."""

    name: CellName
    urls: Urls
    is_new: bool = False
    parent: Annotated[str, Meta(max_length=40)] = ""


class PlaceTenant(Struct, array_like=True, frozen=True, gc=False, tag=301):
    """Choose the cell of a tenant that has no API keys. Only `home` accepts this command."""

    tenant: TenantName
    cell: CellName


class JoinCells(Struct, array_like=True, frozen=True, gc=False, tag=302):
    """Turn an unused cluster into the cell `cell`. `node_secret` is that of `home`, so that the
    nodes of all cells accept each other's token."""

    cell: Cell
    home: Cell
    node_secret: bytes


class CopyDirectory(Struct, array_like=True, frozen=True, gc=False, tag=303):
    """Store rows from another cell. `home` takes only cells and placements. `sign_ons` replaces all
    sign-ons, unless it is None."""

    cells: tuple[Cell, ...] = ()
    placements: tuple[Placement, ...] = ()
    keys: tuple[Key, ...] = ()
    revoked: tuple[KeyId, ...] = ()
    sign_ons: tuple[SignOn, ...] | None = None


class ConfirmDirectory(Struct, array_like=True, frozen=True, gc=False, tag=304):
    """Record that the directory is current, so that a new or restored cell may begin to work."""


class RecordCellClusters(Struct, array_like=True, frozen=True, gc=False, tag=310):
    """Store those of the rows that are newer than the stored ones."""

    rows: tuple[CellCluster, ...]


class Identities:
    """The table that holds one `Identity` if cells are used, and none otherwise."""

    section = "cell_identity"
    row = Identity

    def __init__(self) -> None:
        self.own: Identity | None = None

    def __len__(self) -> int:
        return 0 if self.own is None else 1

    def rows(self) -> Iterator[Identity]:
        return iter(()) if self.own is None else iter((self.own,))

    def records_in_parts(self) -> DictRows:
        return rows_of_sequence([*self.rows()])

    def load(self, rows: Iterable[Any]) -> None:
        self.own = next(iter(rows), None)

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing: the row has no timestamps."""

    def check(self) -> None:
        own_identity = self.own
        assert own_identity is None or (own_identity.name == HOME) == (own_identity.number == 0), (
            "only home has number 0"
        )


class Cells(KeyedTable[str, Cell]):
    """The table of cells, by name. It includes `home` and the removed cells."""

    section = "cells"
    row = Cell

    def find(self, name: str) -> Cell | None:
        return self._rows.get(name)

    def put(self, row: Cell) -> None:
        self._rows[row.name] = row

    def active(self) -> list[Cell]:
        """Return the cells that have not been removed, oldest first."""
        return sorted((row for row in self._rows.values() if row.urls), key=lambda row: row.number)


class Placements(KeyedTable[str, Placement]):
    """The table of placements, by tenant."""

    section = "placements"
    row = Placement

    def find(self, tenant: str) -> Placement | None:
        return self._rows.get(tenant)

    def put(self, row: Placement) -> None:
        self._rows[row.tenant] = row


class CellClusters(KeyedTable[str, CellCluster]):
    """The table that says which cluster each cell is, by the cell's name."""

    section = "cell_clusters"
    row = CellCluster

    def find(self, name: str) -> CellCluster | None:
        return self._rows.get(name)

    def put(self, row: CellCluster) -> None:
        self._rows[row.name] = row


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


def first_id(number: int) -> int:
    """Return the first job id and worker id of the cell with this number."""
    return number << ID_RANGE_BITS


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


CELL_TYPE = ResourceType(
    name="cell",
    level=LEVEL_12,
    counts_as="definitions",
    tables=(Identities, Cells, Placements, CellClusters),
    commands=(JoinCells, CopyDirectory, RecordCellClusters),
    later={LEVEL_13: (CellClusters, RecordCellClusters)},
    audited={PutCell: "change", PlaceTenant: "change", ConfirmDirectory: "confirm"},
    refusals={
        Rejected.UNKNOWN: ("unknown_cell", "No cell has this name. See `quorate cells list`."),
        Rejected.IN_USE: (
            "in_use",
            "This cell cannot be removed, because it is `home`, tenants live in it, or the shard "
            "map lists it. Delete its tenants, or run `quorate cells shard` without it.",
        ),
        Rejected.NOT_READY: (
            "conflict",
            "This tenant already has API keys, so it may have data in its present cell. Place a "
            "tenant before you create its first key, or move it with `quorate cells split`.",
        ),
        Rejected.FULL: (
            "conflict",
            f"There can be {CELLS_MAX} cells at a time, and {CELL_NUMBER_MAX} can ever be added. "
            "Nothing was changed.",
        ),
        Rejected.TOO_MANY: (
            "conflict",
            f"The directory holds at most {TENANTS_MAX:,} tenants, and {PLACEMENTS_MAX:,} names "
            "of tenants. Delete a tenant, or reuse the name of a deleted tenant.",
        ),
    },
)


@audit_view(CELL_TYPE)
def _describe_cell(state: State, command: Any) -> tuple[str, Any]:
    if isinstance(command, PlaceTenant):
        return f"placement {command.tenant}", {"cell": cell_of(state, command.tenant)}
    if isinstance(command, ConfirmDirectory):
        return f"cell {own_cell(state)}", {"confirmed": is_confirmed(state)}
    row = cells(state).find(command.name)
    is_active = row is not None and row.urls
    return f"cell {command.name}", {"nodes": row.urls} if row and is_active else None
