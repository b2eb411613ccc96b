"""Finds the parameters that get a value by their name, and got another one up to release 0.8.0.

A manifest does not show this change, so the plan mentions it while the upgrade is under way.
"""

from collections.abc import Iterator
from contextlib import suppress

from ..application.workflow_definition import optional_inputs
from ..errors import QuorateError
from ..wire.applications import VERSION_LABEL
lazy from ..application.app import Scheduler
lazy from ..clients.client import Client

NAMES_FROM_LEVEL = 19


async def input_notes(app: Scheduler, client: Client) -> list[str]:
    readers = [name for name, task in app.tasks.items() if task.signature().names == ("body",)]
    notes = [*_step_notes(app)]
    if not (readers or notes) or not await _is_upgrading(app, client):
        return []
    handlers = {each.task.name for each in app.reactions}
    with suppress(QuorateError):  # The API key may not list hooks.
        handlers |= {each.job["name"] for each in await client.hooks.list()}
    return notes + [
        f"from feature level {NAMES_FROM_LEVEL} on, the parameter `body` of task {name} gets the "
        "event's payload, and no longer the envelope. To keep the envelope, rename the parameter"
        for name in readers
        if name in handlers
    ]


def _step_notes(app: Scheduler) -> Iterator[str]:
    started_by_events = {each.task.name for each in app.reactions}
    for name, flow in [*app._flows.items()]:
        for step_id, parameter in optional_inputs(flow, f"begin {name}" in started_by_events):
            yield (
                f"in new runs of workflow {name}, the parameter `{parameter}` of step {step_id} "
                "gets the run's argument of that name. If it should not, rename the parameter"
            )


async def _is_upgrading(app: Scheduler, client: Client) -> bool:
    """The level rises by itself, also while the application still has workers of 0.8.0. Only those
    do not report their Python."""
    with suppress(QuorateError):
        status = (await client.transport.request("GET", "/v1/cluster")).json()
        if status["feature_level"]["level"] < NAMES_FROM_LEVEL:
            return True
        old = [each for each in await client.workers.list() if each.python is None]
        return any(each.labels.get(VERSION_LABEL, "").startswith(f"{app.name}@") for each in old)
    return False
