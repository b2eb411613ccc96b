"""Warns a caller that has no task object of an unknown task and of missing limit keys.

A request with a contract was built from the task's own code, so it gets no warnings. The fast paths
leave a request with warnings to the ordinary route.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Set
from functools import lru_cache
from typing import Any

from cluster.actors.services_for_api import Services
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.tenant_name_prefixes import with_tenant
from cluster.api.errors import ProblemError
from cluster.api.jobs.declared_task_defaults import (
    DEFAULT_QUEUE,
    JOBS_AT_ONCE,
    absent_keys,
    find_declaration,
    has_declarations,
    tenant_and_queue,
)
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.workers.remembered_pools import is_or_was_served
from quorate.wire.workers import BUILT_IN_TASKS

NAMES_COMPARED_MAX = 100  # on each side of the name's position in sorted order
WARNINGS_MAX = 20  # for one batch


def warnings_of(services: Services, request: Any) -> list[str]:
    """Returns the warnings for a request that already has its declared defaults."""
    task = request.name
    if request.contract or not task or request.command is not None or task in BUILT_IN_TASKS:
        return []
    if warning := _unknown_task(services, task, request.queue or DEFAULT_QUEUE):
        return [warning]
    return [_missing_key(task, key, paths) for key, paths in absent_keys(services, request).items()]


def batch_warnings(services: Services, requests: Iterable[Any]) -> Yielding[list[str]]:
    """Returns the distinct warnings for the jobs of a batch."""
    if not (services.raft.state.tables.applications.by_name or has_declarations(services)):
        return []
    seen: set[tuple[object, ...]] = set()
    warnings: dict[str, None] = {}
    for position, request in enumerate(requests, 1):
        if position % JOBS_AT_ONCE == 0:
            yield
        if isinstance(request, ProblemError) or request.contract:
            continue
        kind = (request.name, request.queue, *(request.keys or ()))
        if kind not in seen and len(warnings) < WARNINGS_MAX:
            seen.add(kind)
            warnings |= dict.fromkeys(warnings_of(services, request))
            yield
    return [*warnings]


def _missing_key(task: str, key: str, paths: list[list[str]]) -> str:
    effect = f"task {task}: the job lacks the limit key {key}, so that key's limits do not apply."
    if paths:
        place = ".".join(["payload", *paths[0]])
        return f"{effect} Send a string or number as {place}, or send the key in `keys`."
    return (
        f"{effect} The task computes the key with a function, which the cluster cannot run. Send "
        "the key in `keys`, or declare it with quorate.Argument."
    )


def _unknown_task(services: Services, task: str, queue: str) -> str:
    """Returns a warning, or "" if the task is known or the caller sees no application's tasks."""
    state = services.raft.state
    if not state.tables.applications.by_name:
        return ""
    tenant, _ = tenant_and_queue(services, queue)
    if find_declaration(services, tenant, task) or is_or_was_served(
        state, with_tenant(queue), task
    ):
        return ""
    declared = [
        version.outline.tasks
        for version in state.tables.versions.rows()
        if prefix_owner(version.name) in (tenant, "")
    ]
    if any(task in tasks for tasks in declared):
        return ""
    sees = PRINCIPAL.get().sees
    names = frozenset(
        name for tasks in declared for name, code in tasks.items() if sees(code.queue)
    )
    return _unknown_task_text(task, names) if names else ""


@lru_cache(maxsize=32)
def _unknown_task_text(task: str, names: frozenset[str]) -> str:
    closest = closest_name(task, names)
    advice = f"Did you mean {closest}?" if closest else "Check the name, or deploy the task."
    return f"task {task}: no known version declares this task, so the job may never start. {advice}"


def closest_name(name: str, names: Set[str]) -> str:
    """Returns the task name that is most similar to `name`, or "" if none is close."""
    from difflib import get_close_matches

    ordered = sorted(names)
    at = bisect_left(ordered, name)
    near = ordered[max(at - NAMES_COMPARED_MAX, 0) : at + NAMES_COMPARED_MAX]
    return next(iter(get_close_matches(name, near, 1, 0.75)), "")
