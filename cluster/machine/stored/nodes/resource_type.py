"""Declares the tables and commands of the cluster as a whole."""

from cluster.machine.base.feature_levels import BASE_LEVEL, LEVEL_5, LEVEL_6, LEVEL_12, LEVEL_14
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.access.commands import EndGrace
from cluster.machine.stored.nodes.commands import (
    BeginFencedLife,
    BeginGeneration,
    BeginLife,
    RaiseLevel,
    SetPublicIdSecret,
    SetTimeBack,
)

CLUSTER_TYPE = ResourceType(
    name="cluster",
    level=BASE_LEVEL,
    later={
        LEVEL_5: (BeginLife, SetTimeBack),
        LEVEL_6: (EndGrace,),
        LEVEL_12: (BeginFencedLife, BeginGeneration),
        LEVEL_14: (SetPublicIdSecret, "Header.public_id_secret"),
    },
    commands=(BeginLife, BeginFencedLife, BeginGeneration, SetPublicIdSecret),
    audited={RaiseLevel: "upgrade", SetTimeBack: "correct time", EndGrace: "end grace"},
)
