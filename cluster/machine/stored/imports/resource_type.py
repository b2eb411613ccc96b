"""Declares the tables and commands of imports."""

from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_14, LEVEL_19
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.imports.commands import ImportLost, ImportSignals

IMPORT_TYPE = ResourceType(
    name="import",
    level=LEVEL_13,
    commands=(ImportLost, ImportSignals),
    later={
        LEVEL_14: (ImportSignals,),
        LEVEL_19: ("StoredJob.holder", "StoredJob.output_types", "StoredJob.on_conflict=7"),
    },
)
