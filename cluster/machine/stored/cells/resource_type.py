"""Declares the tables and commands of the directory of cells."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_13
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.cells.commands import (
    ConfirmDirectory,
    CopyDirectory,
    JoinCells,
    PlaceTenant,
    PutCell,
    RecordCellClusters,
)
from cluster.machine.stored.cells.rows import CELL_NUMBER_MAX
from cluster.machine.stored.cells.tables import (
    CELLS_MAX,
    PLACEMENTS_MAX,
    CellClusters,
    Cells,
    Identities,
    Placements,
)
from cluster.machine.stored.tenants.rows import TENANTS_MAX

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
