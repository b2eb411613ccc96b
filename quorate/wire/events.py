"""Events that steps of workflows wait for."""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import UNSET, Meta

from .base import Answer, Request, Time
from .parsing.job_fields import Payload

TTL_SECONDS = 86_400.0
TTL_SECONDS_MAX = 90 * 86_400.0


class EventRequest(Request):
    payload: Payload = UNSET
    ttl_seconds: Annotated[
        float,
        Meta(
            ge=0,
            le=TTL_SECONDS_MAX,
            description="How long the event is kept for steps and functions that do not wait yet.",
        ),
    ] = TTL_SECONDS


class SentEvent(Answer):
    """`delivered`: so many steps had waited for it. `job_ids`: what it has started."""

    COMPONENT: ClassVar[str] = "EventAnswer"

    name: str
    delivered: int = 0
    expires_at: Time | None = None
    job_ids: list[str] = []
