"""`client.events`: named events that workflow steps and durable functions wait for."""

from typing import Any
from uuid import uuid4

from msgspec import UNSET, Raw

from ...system.fork_safety import late_import
from ...wire.events import JOB_HEADER, EventRequest, SentEvent
from .. import payloads
from ..current_job import CURRENT, inherited_time
from ..durations import Duration, to_seconds
from ..values.comparison import is_plain
from .base import Resource

__all__ = ["Events", "SentEvent"]


class Events(Resource[SentEvent]):
    """Sends named events to the cluster."""

    path, view = "events", SentEvent

    async def send(
        self, name: str, payload: Any = UNSET, *, ttl: Duration | None = None
    ) -> SentEvent:
        """Sends an event. It takes effect once, even if the request is retried.

        Each workflow step that waits for the event, now or within `ttl` (at most 90 days), returns
        `payload`. Without `ttl`, a run that exists now gets the event however late its wait begins,
        and later runs get it for one day. A durable function receives every event sent since its
        job was created. If a job of a scheduled run sends the event, the jobs that it starts get
        the run's date.
        """
        body = EventRequest(payload)
        if ttl is not None:
            body.ttl_seconds = to_seconds(ttl)
        body.logical_time = inherited_time()  # type: ignore[assignment]
        headers = {"Idempotency-Key": uuid4().hex}
        if body.logical_time is not None:
            headers[JOB_HEADER] = CURRENT.get()().job_id
        if payload is not UNSET and not is_plain(payload):
            with late_import():
                from ..values.events import types_of_event
            payload = self._with_items(payload)
            text = payloads.encode_payload(payload)
            body.payload = Raw(text)
            body.payload_types = types_of_event(payload, text)
        return await self._request(
            SentEvent, "POST", self._item_path(name), body, headers=headers, may_arrive_late=True
        )
