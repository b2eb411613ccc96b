"""The commands for Celery's records."""

from msgspec import Struct

from cluster.machine.base.schedule_timing_types import Count, Id, Ms


class PutRecord(Struct, array_like=True, frozen=True, gc=False, tag=340):
    """Store a record, unless a final one has its name. The leader derives the limits from its
    budgets. They apply to the pinned records and to the other records separately."""

    name: str
    payload: bytes
    ttl_ms: Ms  # 0 for no expiry
    is_final: bool
    is_pinned: bool
    memory_max: Count
    payloads_max: Count
    # If set, the record must have this version, or be missing if it is 0. It keeps its expiry.
    replaces: Id | None = None


class DeleteRecords(Struct, array_like=True, frozen=True, gc=False, tag=341):
    """Delete the records with these names, and the pinned records with these prefixes."""

    names: list[str]
    prefixes: list[str]
    after_ms: Ms = 0  # If set, the records expire after this time instead.
