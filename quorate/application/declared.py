"""Schedules and templates that an application declares in its code, and those that have left it.

Each carries a tag that names the application, which its jobs have, too. What has the tag and is
declared no more is told of, and deleted on request: a worker of the release before may still run,
so no worker deletes anything by itself.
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
BROUGHT_AT_ONCE = 20
FOR_ALL = frozenset({"feature_level", "forbidden"})  # what is said of one is true of all
GONE = (
    "template %s is in the code of %s no more, and stays: `quorate templates delete %s` deletes it"
)


def _tag(app: Scheduler) -> str:
    return f"declared-in:{app.name}"


def _tagged(spec: ScheduleSpec, tag: str) -> ScheduleSpec:
    tags = [*(spec.options.get("tags") or ()), tag]
    return replace(spec, options={**spec.options, "tags": tags})


async def sync(app: Scheduler, client: Client) -> list[ScheduleView]:
    """Brings the declared schedules, rules and templates to the cluster, and warns of those that
    left the code."""
    specs = app.schedules
    if app.name:
        specs = [_tagged(spec, _tag(app)) for spec in specs]
    views, refused = [], None
    for spec in specs:  # one that is refused keeps none of the others away
        try:
            views.append(await client.schedules.ensure(spec))
        except Unavailable:
            raise
        except QuorateError as error:
            logger.error("schedule %s is not stored: %s", spec.id, error)
            refused = refused or error
    for reaction in app.reactions:
        try:
            rule = reaction.rule()
            await client.rules.set(reaction.name, rule.event, rule.job, rule.when)
        except Unavailable:
            raise
        except QuorateError as error:
            logger.error("rule %s is not stored: %s", reaction.name, error)
            refused = refused or error
    refused = await _bring_templates(app, client) or refused
    for view in await gone(app, client):
        logger.warning(
            "schedule %s is in the code of %s no more, and goes on: `quorate schedules prune %s` "
            "deletes such schedules",
            view.schedule_id,
            app.name,
            app.name,
        )
    if refused is not None:
        raise refused
    return views


async def _bring_templates(app: Scheduler, client: Client) -> QuorateError | None:
    """Mostly all are there, which one request tells. The first refusal."""
    if not app.templates:
        return None
    from ..wire.templates import DECLARED

    digests, failures = dict[str, str](), list[QuorateError]()
    for name, template in app.templates.items():
        await asyncio.sleep(0)  # a worker has jobs by now
        try:
            digests[name] = template.digest
        except QuorateError as error:
            failures.append(_told(name, error))
    code = app.name or app.module
    source = f"{DECLARED}{code}"[:LABEL_CHARACTERS_MAX]
    try:
        compared = await client.templates.compare(digests, source=source)
        failures += await _bring(app, client, source, digests, compared.differ)
    except Unavailable:
        raise
    except QuorateError as error:
        logger.error("no template is stored: %s", error)
        return error
    for name in compared.others:
        if name not in app.templates:
            logger.warning(GONE, name, code, name)
    return failures[0] if failures else None


def _told(name: str, error: QuorateError) -> QuorateError:
    logger.error("template %s is not stored: %s", name, error)
    return error


async def _bring(
    app: Scheduler, client: Client, source: str, digests: Mapping[str, str], names: Sequence[str]
) -> list[QuorateError]:
    """All workers begin at once after a deploy, so each brings some in a random order, and looks
    what others did. The refusals; raises those that all would get."""
    left, failures = [*names], list[QuorateError]()
    random.shuffle(left)
    while left:
        some, left = left[:BROUGHT_AT_ONCE], left[BROUGHT_AT_ONCE:]
        for name in some:
            try:
                await client.templates.bring(name, app.templates[name].content, source)
            except Unavailable:
                raise
            except QuorateError as error:
                if error.code in FOR_ALL:
                    raise
                failures.append(_told(name, error))
        if left:
            rest = {name: digests[name] for name in left}
            left = [*(await client.templates.compare(rest, source=source)).differ]
    return failures


async def gone(app: Scheduler, client: Client) -> Sequence[ScheduleView]:
    """Those that the application declared once and declares no more."""
    if not app.name:
        return []
    tag, declared = _tag(app), {spec.id for spec in app.schedules}
    return [
        view
        async for view in client.schedules.iterate()
        if tag in view.tags and view.schedule_id not in declared
    ]


async def prune(app: Scheduler, client: Client) -> list[str]:
    """Deletes them; their ids."""
    ids = [view.schedule_id for view in await gone(app, client)]
    for schedule_id in ids:
        await client.schedules.delete(schedule_id)
    return ids
