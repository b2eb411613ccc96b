"""Declares the tables and commands of workers."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import (
    BASE_LEVEL,
    LEVEL_7,
    LEVEL_10,
    LEVEL_14,
    LEVEL_15,
    LEVEL_19,
)
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.workers.commands import (
    DrainWorker,
    ReclaimAttempts,
    RegisterWorker,
    RemoveWorker,
    ResizeWorker,
    UpdateWorker,
)
from cluster.machine.stored.workers.tables.remembered_pools import PastPools
from cluster.machine.stored.workers.tables.workers import Workers

WORKER_TYPE = ResourceType(
    name="worker",
    level=BASE_LEVEL,
    later={
        LEVEL_7: ("RemoveWorker.is_shared",),
        LEVEL_10: (PastPools,),
        LEVEL_14: (ReclaimAttempts,),
        LEVEL_15: ("RemoveWorker.silent_ms", "RemoveWorker.is_expected"),
        LEVEL_19: (ResizeWorker,),
    },
    counts_as="workers",
    tables=(Workers, PastPools),
    commands=(RegisterWorker, UpdateWorker, ReclaimAttempts),
    audited={DrainWorker: "drain", ResizeWorker: "resize", RemoveWorker: "remove"},
    refusals={
        Rejected.UNKNOWN_WORKER: ("unknown_worker", "no worker has this id"),
    },
)
