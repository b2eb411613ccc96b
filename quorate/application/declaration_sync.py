"""Stores an application's declared schedules, event rules and templates in the cluster.

Each schedule, and each of its jobs, has a tag that names the application. A tagged schedule that is
no longer declared causes a warning, and is deleted only on request. Workers never delete it,
because a worker of the previous release may still be running.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ..errors import QuorateError, Unavailable
from ..wire.parsing.job_fields import LABEL_CHARACTERS_MAX

if TYPE_CHECKING:
    from ..clients.client import Client
    from ..clients.resources.schedules import ScheduleSpec
    from ..wire.schedules import ScheduleView
    from .app import Scheduler

logger = logging.getLogger("quorate")
TEMPLATES_AT_ONCE = 20
FOR_ALL = frozenset({"feature_level", "forbidden"})  # These errors apply to every template.
GONE = (
    "template %s is no longer in the code of %s, but still exists: `quorate templates "
    "delete %s` deletes it"
)


def _tag(app: Scheduler) -> str:
    return f"declared-in:{app.name}"


def _tagged(spec: ScheduleSpec, tag: str) -> ScheduleSpec:
    tags = [*(spec.options.get("tags") or ()), tag]
    return replace(spec, options={**spec.options, "tags": tags})


async def sync(app: Scheduler, client: Client) -> list[ScheduleView]:
    """Stores the declared schedules, rules and templates, and warns about those that were removed
    from the code."""
    specs = app.schedules
    if app.name:
        specs = [_tagged(spec, _tag(app)) for spec in specs]
    views, first_error = [], None
    for spec in specs:  # A refused schedule does not stop the others.
        try:
            views.append(await client.schedules.ensure(spec))
        except Unavailable:
            raise
        except QuorateError as error:
            logger.error(
                "the cluster refused to store the declared schedule %s: %s", spec.id, error
            )
            first_error = first_error or error
    for declared_rule in app.reactions:
        try:
            rule = declared_rule.rule()
            await client.rules.set(declared_rule.name, rule.event, rule.job, rule.when)
        except Unavailable:
            raise
        except QuorateError as error:
            logger.error(
                "the cluster refused to store the declared event rule %s: %s",
                declared_rule.name,
                error,
            )
            first_error = first_error or error
    first_error = await _sync_templates(app, client) or first_error
    for view in await undeclared_schedules(app, client):
        logger.warning(
            "schedule %s is no longer in the code of %s, but still runs: `quorate "
            "schedules prune %s` deletes such schedules",
            view.schedule_id,
            app.name,
            app.name,
        )
    if first_error is not None:
        raise first_error
    return views


async def _sync_templates(app: Scheduler, client: Client) -> QuorateError | None:
    """Stores the templates that have changed, and returns the first error. If none has changed,
    this takes one request."""
    if not app.templates:
        return None
    from ..wire.templates import DECLARED

    digests, failures = dict[str, str](), list[QuorateError]()
    for name, template in app.templates.items():
        await asyncio.sleep(0)  # The worker is already running jobs.
        try:
            digests[name] = template.digest
        except QuorateError as error:
            failures.append(_log_refusal(name, error))
    app_name = app.name or app.module
    source = f"{DECLARED}{app_name}"[:LABEL_CHARACTERS_MAX]
    try:
        comparison = await client.templates.compare(digests, source=source)
        failures += await _store_templates(app, client, source, digests, comparison.differ)
    except Unavailable:
        raise
    except QuorateError as error:
        logger.error("none of the declared templates could be stored: %s", error)
        return error
    for name in comparison.others:
        if name not in app.templates:
            logger.warning(GONE, name, app_name, name)
    return failures[0] if failures else None


def _log_refusal(name: str, error: QuorateError) -> QuorateError:
    logger.error("the cluster refused to store the declared template %s: %s", name, error)
    return error


async def _store_templates(
    app: Scheduler, client: Client, source: str, digests: Mapping[str, str], names: Sequence[str]
) -> list[QuorateError]:
    """Stores these templates, and returns the errors of those that the cluster has refused. An
    error that would affect every template, such as Unavailable, is raised instead.

    All workers start at once after a deploy. So each stores a few templates in random order, and
    then checks which ones are still missing.
    """
    remaining, failures = [*names], list[QuorateError]()
    random.shuffle(remaining)
    while remaining:
        batch, remaining = remaining[:TEMPLATES_AT_ONCE], remaining[TEMPLATES_AT_ONCE:]
        for name in batch:
            try:
                await client.templates.bring(name, app.templates[name].content, source)
            except Unavailable:
                raise
            except QuorateError as error:
                if error.code in FOR_ALL:
                    raise
                failures.append(_log_refusal(name, error))
        if remaining:
            remaining_digests = {name: digests[name] for name in remaining}
            remaining = [*(await client.templates.compare(remaining_digests, source=source)).differ]
    return failures


async def undeclared_schedules(app: Scheduler, client: Client) -> Sequence[ScheduleView]:
    """Returns the schedules that the application once declared and no longer declares."""
    if not app.name:
        return []
    tag, declared = _tag(app), {spec.id for spec in app.schedules}
    return [
        view
        async for view in client.schedules.iterate()
        if tag in view.tags and view.schedule_id not in declared
    ]


async def prune(app: Scheduler, client: Client) -> list[str]:
    """Deletes the schedules that are no longer declared, and returns their ids."""
    ids = [view.schedule_id for view in await undeclared_schedules(app, client)]
    for schedule_id in ids:
        await client.schedules.delete(schedule_id)
    return ids
