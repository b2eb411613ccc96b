"""/v1/events: what steps of workflows wait for."""

from __future__ import annotations

from typing import Any
from uuid import uuid4

from msgspec import UNSET

from ...wire.events import EventRequest, SentEvent
from ..durations import Duration, to_seconds
from .base import Resource

__all__ = ["Events", "SentEvent"]


class Events(Resource[SentEvent]):
    """/v1/events"""

    path, view = "events", SentEvent

    async def send(
        self, name: str, payload: Any = UNSET, *, ttl: Duration | None = None
    ) -> SentEvent:
        """Every step that waits for this event returns `payload`, and so does each that begins to
        wait within `ttl` (a day, at most 90). Durable functions get every event since their job was
        created. The event takes effect once, also if the request has to be repeated."""
        body = EventRequest(payload)
        if ttl is not None:
            body.ttl_seconds = to_seconds(ttl)
        headers = {"Idempotency-Key": uuid4().hex}
        return await self._ask(SentEvent, "POST", self._at(name), body, headers=headers)
