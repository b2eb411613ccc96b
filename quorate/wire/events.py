"""Request and response types for the events that workflow steps and durable functions wait for."""

from typing import Annotated, ClassVar

from msgspec import UNSET, Meta

from .base import Answer, Request, Time
from .durable import ValueTypes
from .parsing.job_fields import LogicalTimeRequest, Payload

TTL_SECONDS = 86_400.0
TTL_SECONDS_MAX = 90 * 86_400.0

JOB_HEADER = "X-Quorate-Job"  # The id of the job of a scheduled run that sends an event.


class EventRequest(Request):
    payload: Payload = UNSET
    ttl_seconds: Annotated[
        Annotated[float, Meta(ge=0, le=TTL_SECONDS_MAX)] | None,
        Meta(
            description="How long the event is kept for steps and functions that do not wait yet. "
            "By default, it is kept for one day, and after that for the workflow runs that "
            "existed when it was sent."
        ),
    ] = None
    logical_time: Annotated[
        LogicalTimeRequest | None, Meta(description="The jobs that rules start get this time.")
    ] = None
    payload_types: ValueTypes = ""


class SentEvent(Answer):
    """A sent event. `delivered` counts the steps that were waiting for it, and `job_ids` lists the
    jobs that it started."""

    COMPONENT: ClassVar[str] = "EventAnswer"

    name: str
    delivered: int = 0
    expires_at: Time | None = None
    job_ids: list[str] = []
