"""The commands for events, event rules and incoming webhooks."""

from msgspec import Struct

from cluster.machine.base.named_resources import Delete, Put
from cluster.machine.base.schedule_timing_types import Count, Id, Ms
from cluster.machine.stored.hooks.rows import EventOrigin, Hook, Name, Rule


class SendEvent(Struct, array_like=True, frozen=True, gc=False, tag=84):
    """Deliver an event to its waiters, and keep it for `ttl_ms` for those that start waiting
    later."""

    name: Name
    payload: bytes
    ttl_ms: Ms


class PublishEvent(SendEvent, array_like=True, frozen=True, gc=False, tag=210):
    """An event that takes effect once for its `request_key`, if it has one.

    `job_ids` are the jobs that rules have started for it. An event that has started jobs is never
    refused for lack of room: the sender has checked the room before, and cannot take the jobs back.
    """

    request_key: str = ""
    fingerprint: Id = 0
    request_ttl_ms: Ms = 0
    job_ids: list[Id] = []
    origin: EventOrigin | None = None
    sent_by: str = ""
    outlasts_ttl: bool = False  # from level 18 on: the sender has not chosen the ttl
    types: str = ""


class MakeRoomForEvent(Struct, array_like=True, frozen=True, gc=False, tag=211):
    """Free space for an event before its rules start their jobs. If the event would be refused,
    this command is refused in the same way."""

    name: Name
    payload_bytes: Count


class PutRule(Put[Rule], array_like=True, frozen=True, gc=False, tag=135):
    pass


class DeleteRule(Delete, array_like=True, frozen=True, gc=False, tag=136):
    pass


class PutHook(Put[Hook], array_like=True, frozen=True, gc=False, tag=133):
    pass


class DeleteHook(Delete, array_like=True, frozen=True, gc=False, tag=134):
    pass
