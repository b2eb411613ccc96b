"""The stored values of events, event rules and incoming webhooks."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.base.named_resources import ResourceName
from cluster.machine.base.resource_type import SEALED_GROWTH
from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.stored.workflows.output_conditions import Condition

NAME_CHARACTERS_MAX = 200  # of an event's name

SECRET_CHARACTERS_MAX = 2_200  # of a webhook's secret
Text = Annotated[str, Meta(max_length=2_200)]

Name = Annotated[str, Meta(min_length=1, max_length=NAME_CHARACTERS_MAX)]


class EventOrigin(Struct, array_like=True, frozen=True, gc=False):
    """The date of a schedule whose run has sent an event, and the sending step if it is known.
    If a triggered run has overwritten no date, `is_partial` is set and `nominal_ms` is its own."""

    schedule_id: str
    nominal_ms: Ms
    step: str = ""
    is_partial: bool = False


class Event(Struct, array_like=True, frozen=True, gc=False):
    name: Name
    payload: ColdBytes
    sent_ms: Ms
    expires_ms: Ms
    origin: EventOrigin | None = None
    sent_by: str = ""
    before_job: int = 0  # from level 18 on: the next id of a job or workflow when it was sent
    # From level 18 on: see `reducers.workflows.expected_events`.
    outlasts_ttl: bool = False
    is_overdue: bool = False  # Its ttl has passed, and `expires_ms` is the time of the next check.
    types: str = ""  # See `quorate.wire.parsing.value_types`.

    @property
    def size(self) -> int:
        return len(self.payload) + len(self.types)


class HandledEvent(Struct, array_like=True, frozen=True, gc=False):
    name: Name
    tenant: str
    payload_bytes: Count


class Rule(Struct, array_like=True, frozen=True, gc=False):
    """An event rule. `event` is an event name, or a prefix followed by `*`. `job` is the job
    request as JSON, without a payload. The event's payload must meet all conditions in `when`.
    `since_ms`, unless 0, is when the rule began to match these events, if that was before
    `changed_ms`."""

    name: ResourceName
    event: ResourceName
    job: bytes
    when: Annotated[tuple[Condition, ...], Meta(max_length=20)] = ()
    tenant: Annotated[str, Meta(max_length=250)] = ""
    version: Count = 0
    changed_ms: Ms = 0
    since_ms: Ms = 0

    @property
    def began_ms(self) -> int:
        return self.since_ms or self.changed_ms


Secret = Annotated[str, Meta(max_length=SECRET_CHARACTERS_MAX * SEALED_GROWTH)]


class Hook(Struct, array_like=True, frozen=True, gc=False):
    """A webhook. `secrets` holds the current signing secret and optionally the previous one. `job`
    is the job request as JSON, without a payload. `events` lists the event types that start a job;
    empty means all."""

    name: ResourceName
    sender: ResourceName
    secrets: Annotated[tuple[Secret, ...], Meta(min_length=1, max_length=2)]
    job: bytes
    events: tuple[Text, ...] = ()
    tenant: Annotated[str, Meta(max_length=250)] = ""
    version: Count = 0
    changed_ms: Ms = 0
