"""Finds the schedules in which `payload={"days": 30}` has become a keyword.

Up to release 0.8.0, the lone parameter `days` got that whole dict. A stored schedule keeps this
meaning until a deploy replaces it.
"""

from contextlib import suppress

from msgspec import json

from ..clients.payloads import encode_payload
from ..errors import NotFound
from ..wire.applications import FindingView
lazy from ..application.app import Scheduler
lazy from ..clients.client import Client


async def payload_warnings(app: Scheduler, client: Client) -> list[FindingView]:
    warnings = []
    for spec in app.schedules:
        task = app.tasks.get(spec.name)
        if task is None or spec.bind is None or not task.signature().is_keyword(spec.payload):
            continue
        with suppress(NotFound):
            stored = await client.schedules.get(spec.id)
            if stored.payload == json.decode(encode_payload(spec.payload)):
                (name,) = spec.payload
                text = (
                    f"schedule {spec.id}: the parameter `{name}` would get the value in its "
                    "payload, and no longer the whole dict. If the task needs the dict, annotate "
                    f"`{name}: dict`."
                )
                warnings.append(FindingView(f"payload:{spec.id}", "warning", text))
    return warnings
