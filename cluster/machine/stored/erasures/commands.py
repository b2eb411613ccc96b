"""The commands for erasures."""

from msgspec import Struct

from cluster.machine.base.schedule_timing_types import Id
from cluster.machine.stored.audit.rows import Label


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
