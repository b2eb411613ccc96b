"""Warns a caller that has no task object of an unknown task, missing keys and dropped fields.

A request with a contract was built from the task's own code, so it gets no warnings. The fast paths
leave a request with warnings to the ordinary route.
"""

import re
from bisect import bisect_left
from collections.abc import Iterable, Sequence, Set
from functools import lru_cache
from typing import Any

from msgspec import UNSET

from cluster.actors.node_parts import NodeParts
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.base.yielding_generators import Yielding, run_to_end
from cluster.machine.reducers.limits.argument_keys import changed_keys, readable_keys
from cluster.machine.reducers.workers.remembered_pools import is_or_was_served
from cluster.machine.stored.jobs.rows import Callback, JobChanges, JobSpec
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.machine.views import JobView, ScheduleView
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.jobs.batches import CompactBatch
from cluster.services.jobs.declared_task_defaults import (
    DEFAULT_QUEUE,
    FOLLOW_UPS,
    JOBS_AT_ONCE,
    absent_keys,
    declared_argument_keys,
    find_declaration,
    has_declarations,
    reads_ended_job,
    tenant_and_queue,
)
from cluster.services.jobs.dropped_fields import dropped_fields
from quorate.wire.workers import BUILT_IN_TASKS, DRILL_TASKS

NAMES_COMPARED_MAX = 100  # on each side of the name's position in sorted order
WARNINGS_MAX = 20  # for one request
FOLLOW_UPS_MAX = 20  # that are checked for one job

Definition = StepPlan | Callback | ScheduleView
Paths = Sequence[Sequence[str]]


def warnings_of(node: NodeParts, request: Any) -> list[str]:
    """Returns the warnings for a request that already has its declared defaults."""
    if request.contract:
        return []
    warnings = _request_warnings(node, request, is_follow_up=False)
    if not (request.on_success or request.on_failure):
        return warnings
    for follow_up in _follow_ups(request):
        warnings += _request_warnings(node, follow_up, is_follow_up=True)
    return [*dict.fromkeys(warnings)][:WARNINGS_MAX]


def _follow_ups(job: Any) -> list[Any]:
    """Returns all jobs that may follow a request or a stored definition."""
    found = [job]
    for each in found:
        for name in (*FOLLOW_UPS, "undo"):
            if (follow_up := getattr(each, name, None)) is not None:
                found.append(follow_up)
    return found[1 : FOLLOW_UPS_MAX + 1]


def _request_warnings(node: NodeParts, request: Any, *, is_follow_up: bool) -> list[str]:
    task = request.name
    if request.contract or not task or request.command is not None or task in BUILT_IN_TASKS:
        return []
    queue = request.queue or DEFAULT_QUEUE
    if warning := _unknown_task(node, task, queue):
        return [warning]
    warnings = []
    for key, paths in absent_keys(node, request).items():
        if is_follow_up and reads_ended_job(paths):
            warnings += _unreadable_key(node, task, key, with_tenant(queue))
        else:
            warnings.append(_missing_key(task, key, paths))
    return warnings


def schedule_warnings(node: NodeParts, schedule: ScheduleView) -> list[str]:
    if schedule.workflow is None:
        return run_to_end(definition_warnings(node, [schedule]))
    jobs: list[Definition] = [*schedule.workflow.steps, *_follow_ups(schedule)]
    return run_to_end(definition_warnings(node, jobs))


def definition_warnings(node: NodeParts, definitions: Iterable[Definition]) -> Yielding[list[str]]:
    """Returns the distinct warnings for jobs that the cluster will create later."""
    warnings: dict[str, None] = {}
    for definition in definitions:
        yield
        if isinstance(definition, StepPlan) and not definition.has_job:
            continue
        for each in (definition, *_follow_ups(definition)):
            warnings |= dict.fromkeys(_definition_warnings(node, each))
            if len(warnings) >= WARNINGS_MAX:
                return [*warnings]
    return [*warnings]


def _definition_warnings(node: NodeParts, job: Definition) -> list[str]:
    spec = job.spec
    if spec.contract or spec.name in BUILT_IN_TASKS:
        return []
    if warning := _unknown_task(node, spec.name, without_tenant(spec.queue)):
        return [warning]
    given = {key.name for key in job.needs.keys.keys} if job.needs and job.needs.keys else ()
    warnings = []
    for name, paths, _ in declared_argument_keys(node, spec.name, spec.queue):
        if name in given:
            continue
        if _is_known_later(job, paths):
            warnings += _unreadable_key(node, spec.name, without_tenant(name), spec.queue)
        else:
            warnings.append(_missing_key(spec.name, without_tenant(name), paths))
    return warnings


def _is_known_later(job: Definition, paths: Paths) -> bool:
    if isinstance(job, StepPlan):
        return bool(paths and job.inputs)
    return isinstance(job, Callback) and reads_ended_job(paths)


def _unreadable_key(node: NodeParts, task: str, key: str, stored_queue: str) -> list[str]:
    is_plain = node.data_keys.cipher_for_request(stored_queue) is None
    if is_plain and readable_keys(node.raft.state, JobSpec(task, stored_queue)):
        return []
    return [
        f"task {task}: the job lacks the limit key {key}, because the cluster cannot read a key "
        "from an encrypted item or output. Send the key in `keys`, or submit the jobs from a task."
    ]


def change_warnings(node: NodeParts, old: JobView, changes: JobChanges) -> list[str]:
    """Returns the warnings for a job that gets another payload."""
    if changes.payload is None:
        return []
    task = old.spec.name
    names = {key.name for key in changed_keys(old.keys, changes.keys)}
    warnings = []
    for name, paths, _ in declared_argument_keys(node, task, changes.queue or old.spec.queue):
        if name not in names:
            warnings.append(_missing_key(task, without_tenant(name), paths))
        elif not paths:
            warnings.append(
                f"task {task}: the limit key {without_tenant(name)} keeps its old value, because a "
                "function computes it. Declare the key with quorate.Argument."
            )
    return warnings


def batch_warnings(node: NodeParts, requests: Iterable[Any]) -> Yielding[list[str]]:
    """Returns the distinct warnings for the jobs of a batch."""
    if not (node.raft.state.tables.applications.by_name or has_declarations(node)):
        return []
    seen: set[tuple[object, ...]] = set()
    warnings: dict[str, None] = {}
    for position, request in enumerate(requests, 1):
        if position % JOBS_AT_ONCE == 0:
            yield
        if isinstance(request, ProblemError) or request.contract:
            continue
        kind = _kind(request)
        if request.on_success or request.on_failure:
            kind += tuple(map(_kind, _follow_ups(request)))
        if kind not in seen and len(warnings) < WARNINGS_MAX:
            seen.add(kind)
            warnings |= dict.fromkeys(warnings_of(node, request))
            yield
    return [*warnings]


def payload_warnings(
    node: NodeParts, requests: Iterable[Any] | CompactBatch
) -> Yielding[list[str]]:
    """Returns the distinct warnings about fields that the current release lacks."""
    if not node.raft.state.tables.applications.by_name:
        return []
    if isinstance(requests, CompactBatch):
        if not (yield from _has_dropped_field(node, requests)):
            return []
        requests = requests.as_requests()
    patterns = {}  # by task and queue
    warnings: dict[str, None] = {}
    for position, request in enumerate(requests, 1):
        if position % JOBS_AT_ONCE == 0:
            yield
        if isinstance(request, ProblemError) or request.contract or request.payload is UNSET:
            continue
        lane = request.name, request.queue
        if lane not in patterns:
            patterns[lane] = _dropped_fields(node, request)
            yield
        if pattern := patterns[lane]:
            for name in dict.fromkeys(pattern.findall(bytes(request.payload))):
                warnings[_dropped_field(str(request.name), name.decode())] = None
    return [*warnings][:WARNINGS_MAX]


def _has_dropped_field(node: NodeParts, batch: CompactBatch) -> Yielding[bool]:
    if pattern := _dropped_fields(node, batch.head):
        for text in batch.joined_payloads(JOBS_AT_ONCE):
            if pattern.search(text):
                return True
            yield
    return False


def _dropped_fields(node: NodeParts, request: Any) -> re.Pattern[bytes] | None:
    if request.contract or not request.name:
        return None
    queue = with_tenant(request.queue or DEFAULT_QUEUE)
    return dropped_fields(node, request.name, queue) if PRINCIPAL.get().sees(queue) else None


def _dropped_field(task: str, name: str) -> str:
    return (
        f"task {task}: the current release does not declare the field {name}, so the job may fail "
        "or ignore it. Leave the field out, or promote a release that declares it."
    )


def _kind(request: Any) -> tuple[object, ...]:
    return request.name, request.queue, *(request.keys or ())


def _missing_key(task: str, key: str, paths: Paths) -> str:
    effect = f"task {task}: the job lacks the limit key {key}, so that key's limits do not apply."
    if paths:
        place = ".".join(["payload", *paths[0]])
        return f"{effect} Send a string or number as {place}, or send the key in `keys`."
    return (
        f"{effect} The task computes the key with a function, which the cluster cannot run. Send "
        "the key in `keys`, or declare it with quorate.Argument."
    )


def _unknown_task(node: NodeParts, task: str, queue: str) -> str:
    """Returns a warning, or "" if the task is known or the caller sees no application's tasks."""
    state = node.raft.state
    if not state.tables.applications.by_name or task in DRILL_TASKS:
        return ""
    tenant, _ = tenant_and_queue(node, queue)
    if find_declaration(node, tenant, task) or is_or_was_served(state, with_tenant(queue), task):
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
