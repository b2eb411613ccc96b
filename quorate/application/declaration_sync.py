"""Stores an application's declared schedules, event rules and templates in the cluster.

A named application announces them as one manifest. The rest of this module serves applications
without a name, which store them one by one. Each schedule, and each of its jobs, then has a tag
with the application's import path. A tagged schedule that is no longer declared causes a warning,
and is deleted only on request, because a worker of the previous release may still be running.
"""

from __future__ import annotations

import asyncio
import logging
import random
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ..clients.app_release import own_release
from ..clients.pagination import iter_items
from ..errors import AccessDenied, NotFound, QuorateError, Unavailable, ValidationError
from ..wire.applications import DECLARED, AnnounceRequest
from ..wire.base import Page
from ..wire.compatibility import VERSIONED_CODE
from ..wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from ..wire.schedules import ScheduleChange, ScheduleView
from .announcing import announce

if TYPE_CHECKING:
    from ..clients.client import Client
    from ..clients.resources.schedules import ScheduleSpec
    from .app import Scheduler
    from .event_rules import DeclaredRule

logger = logging.getLogger("quorate")
TEMPLATES_AT_ONCE = 20
FOR_ALL = frozenset({"feature_level", "forbidden"})  # These errors apply to every template.
REPLACED = (
    "the declared %s %s has replaced a different definition%s. If another application declares it "
    "too, give each application a name"
)
GONE = (
    "template %s is no longer in the code of %s, but still exists: `quorate templates "
    "delete %s` deletes it"
)


def tagged_path(app: Scheduler) -> str:
    """Returns the import path in the tag of the application's schedules, or ""."""
    return app._import_path or app._found_as


def find_import_path(app: Scheduler) -> str:
    """Returns `module:name` for an application that is a variable of its module, or ""."""
    module = sys.modules.get(app.module)
    names = [name for name, value in getattr(module, "__dict__", {}).items() if value is app]
    module_name = app.module
    if module_name == "__main__":
        spec, file = getattr(module, "__spec__", None), getattr(module, "__file__", "")
        module_name = spec.name if spec is not None else Path(file).stem
    path = f"{module_name}:{names[0]}" if names and module_name else ""
    return path if len(DECLARED + path) <= LABEL_CHARACTERS_MAX else ""


def _tagged(spec: ScheduleSpec, tag: str) -> ScheduleSpec:
    tags = [*(spec.options.get("tags") or ()), tag]
    return replace(spec, options={**spec.options, "tags": tags})


async def sync(app: Scheduler, client: Client) -> list[ScheduleView]:
    """Stores the declared schedules, rules and templates, and returns the schedules."""
    if VERSIONED_CODE.applies_to(app._mode):
        from .manifest import manifest_of

        request = AnnounceRequest(manifest_of(app, own_release()))
        if (answer := await announce(client, app, request)) is not None:
            return [await client.schedules.get(each) for each in answer.schedules]
    return await sync_one_by_one(app, client)


async def sync_one_by_one(app: Scheduler, client: Client) -> list[ScheduleView]:
    """Stores each declaration by itself, and warns about those that were removed from the code."""
    specs = app.schedules
    if path := tagged_path(app):
        specs = [_tagged(spec, DECLARED + path) for spec in specs]
    views, first_error = [], None
    for spec in specs:  # A refused schedule does not stop the others.
        try:
            views.append(await client.schedules.ensure(spec))
            _log_replaced_schedule(views[-1])
        except Unavailable:
            raise
        except QuorateError as error:
            logger.error(
                "the cluster refused to store the declared schedule %s: %s", spec.id, error
            )
            first_error = first_error or error
    for declared_rule in app.reactions:
        try:
            await _store_rule(client, declared_rule)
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
    await warn_of_undeclared_schedules(app, client)
    if first_error is not None:
        raise first_error
    return views


async def warn_of_undeclared_schedules(app: Scheduler, client: Client) -> None:
    for view in await undeclared_schedules(app, client):
        logger.warning(
            "schedule %s is no longer in the code of %s, but still runs: `quorate "
            "schedules prune %s` deletes such schedules",
            view.schedule_id,
            tagged_path(app),
            tagged_path(app),
        )


def _log_replaced_schedule(view: ScheduleView) -> None:
    changes = view.changes if isinstance(view, ScheduleChange) else ()
    if fields := [each.field for each in changes if each.field != "tags"]:
        logger.warning(REPLACED, "schedule", view.schedule_id, f" ({', '.join(fields)})")


async def _store_rule(client: Client, declared: DeclaredRule) -> None:
    rule, before = declared.rule(), None
    with suppress(NotFound, AccessDenied):  # A key for some queues may store rules, not read them.
        before = await client.rules.get(declared.name)
    after = await client.rules.set(declared.name, rule.event, rule.job, rule.when)
    if before is not None and (before.event, before.job, before.when) != (
        after.event,
        after.job,
        after.when,
    ):
        logger.warning(REPLACED, "event rule", declared.name, "")


async def _sync_templates(app: Scheduler, client: Client) -> QuorateError | None:
    """Stores the templates that have changed, and returns the first error. If none has changed,
    this takes one request."""
    if not app.templates:
        return None

    digests, failures = dict[str, str](), list[QuorateError]()
    for name, template in app.templates.items():
        await asyncio.sleep(0)  # The worker is already running jobs.
        try:
            digests[name] = template.digest
        except QuorateError as error:
            failures.append(_log_refusal(name, error))
    app_name = app._import_path or app.module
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
                stored = await client.templates.bring(name, app.templates[name].content, source)
                if stored.version > 1:
                    logger.warning(REPLACED, "template", name, "")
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


async def undeclared_schedules(
    app: Scheduler, client: Client, *, unclaimed: bool = False
) -> Sequence[ScheduleView]:
    """Returns the schedules with the application's tag that it no longer declares. `unclaimed`
    leaves out those that a connected worker declares."""
    if not (path := tagged_path(app)):
        return []
    params = {"declared_in": path, "unclaimed": unclaimed or None}
    try:
        found = iter_items(client.transport, "/v1/schedules", Page[ScheduleView], **params)
        views = [view async for view in found]
    except ValidationError:  # An earlier release cannot filter, so spare what may be a tenant's.
        views = [
            view
            async for view in client.schedules.iterate()
            if DECLARED + path in view.tags and not _has_tenants_prefix(view)
        ]
    declared = {spec.id for spec in app.schedules}
    return [view for view in views if view.schedule_id not in declared]


def _has_tenants_prefix(view: ScheduleView) -> bool:
    prefix, dot, _ = view.schedule_id.partition(".")
    return bool(dot) and view.queue.startswith(prefix + dot)


async def prune(app: Scheduler, client: Client) -> list[str]:
    """Deletes the schedules that are no longer declared, and returns their ids."""
    ids = [view.schedule_id for view in await undeclared_schedules(app, client, unclaimed=True)]
    if VERSIONED_CODE.applies_to(app._mode):
        declared = {spec.id for spec in app.schedules}
        with suppress(NotFound):
            ids += [
                each.stored_as
                for each in (await client.apps.get(app.name)).declarations
                if each.kind == "schedule" and each.stopped_at and each.name not in declared
            ]
    for schedule_id in ids:
        await client.schedules.delete(schedule_id)
    return ids
