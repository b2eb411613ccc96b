"""The tables of the directory of cells."""

from collections.abc import Iterable, Iterator
from typing import Any

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.snapshot_record_splitting import DictRows, rows_of_sequence
from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.stored.cells.rows import Cell, CellCluster, Identity, Placement

HOME = "home"
CELLS_MAX = 64
ID_RANGE_BITS = 44
PLACEMENTS_MAX = 50_000  # The row of a deleted tenant stays, because it carries the version.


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


def first_id(number: int) -> int:
    """Return the first job id and worker id of the cell with this number."""
    return number << ID_RANGE_BITS
