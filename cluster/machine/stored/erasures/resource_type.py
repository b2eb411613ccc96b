"""Declares the tables and commands of erasures."""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_16, LEVEL_17, LEVEL_18
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.stored.erasures.commands import (
    EraseWork,
    NoteCleanedStore,
    RequestScrub,
    SettleErasedFiles,
)
from cluster.machine.stored.erasures.tables import CleanedStores, Erasures, ScrubRequests

ERASURE_TYPE = ResourceType(
    name="erasure",
    level=LEVEL_16,
    later={
        LEVEL_17: (ScrubRequests, CleanedStores, RequestScrub, NoteCleanedStore),
        LEVEL_18: ("EraseWork.unique_keys",),
    },
    counts_as="audit",
    tables=(Erasures, ScrubRequests, CleanedStores),
    commands=(EraseWork, SettleErasedFiles, RequestScrub, NoteCleanedStore),
    refusals={
        Rejected.IN_USE: (
            "conflict",
            "some of the work was retried or restored during the erasure; repeat the erasure",
        ),
        Rejected.FULL: (
            "conflict",
            "the record of erasures is full, because its oldest erasure still waits for large "
            "files; see `quorate jobs erasures`, and start a worker that has their store",
        ),
    },
)
