"""The commands for the directory of cells."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.stored.access.rows import Key, KeyId, SignOn
from cluster.machine.stored.cells.rows import Cell, CellCluster, CellName, Placement, Urls
from quorate.wire.api_keys import TenantName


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
