"""Declares the resource type of erasures: its table and commands."""

from msgspec import Struct

from cluster.machine.audit.trail import Label
from cluster.machine.base.feature_levels import LEVEL_16, LEVEL_17, LEVEL_18
from cluster.machine.base.resource_type import ResourceType
from cluster.machine.base.schedule_timing_types import Id
from cluster.machine.command_results import Rejected
from cluster.machine.erasures.table import CleanedStores, Erasures, ScrubRequests


class EraseWork(Struct, array_like=True, frozen=True, gc=False, tag=430):
    """Erase ended jobs and workflows, and return the number of the erasure.

    The command is refused if any of them, or of `parent_ids`, runs again. It has its author in `by`
    because a `Signed` command cannot yield.
    """

    job_ids: list[Id]
    workflow_ids: list[Id] = []
    parent_ids: list[Id] = []
    cache_keys: dict[Id, str] = {}
    broker_records: list[str] = []
    files: tuple[str, ...] = ()
    tenant: Label = ""
    by: Label = ""
    unique_keys: dict[Id, str] = {}  # the keys that the end of this work may have freed


class SettleErasedFiles(Struct, array_like=True, frozen=True, gc=False, tag=431):
    """Record which large files a worker has deleted, and which it has kept for other jobs."""

    deleted: list[str]
    shared: list[str] = []


class RequestScrub(Struct, array_like=True, frozen=True, gc=False, tag=490):
    """Count an erasure request, so that every member scrubs its disk. Return the new count."""


class NoteCleanedStore(Struct, array_like=True, frozen=True, gc=False, tag=491):
    """Record that erased files have just left a store, and whether it keeps old versions."""

    address: str
    versioning: str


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
