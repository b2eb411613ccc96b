"""Shows a task's declared options, and pauses or limits all its jobs.

A tenant pauses and limits its own jobs. A key without a tenant does so for everybody's jobs, or for
those of one tenant: `red.charge`, unless some task has that whole name.
"""

from functools import partial

from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.tenant_row_quotas import prefix_owner
from cluster.machine.reducers import pagination as pages
from cluster.machine.reducers.cells import directory
from cluster.machine.stored.limits.commands import SetBreaker
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.tasks.commands import DeleteDeclaration
from cluster.machine.stored.tasks.tables import row_name
from cluster.machine.stored.tenants.task_names import TENANT_SEPARATOR, qualified_task_name
from cluster.machine.views import JobFilter
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.tenant_name_prefixes import task_name_for_caller, with_tenant
from cluster.services.base.name_validation import validation_error
from cluster.services.base.named_writes import refuse_overwrite, write_lock
from cluster.services.base.pagination import NamesQuery, page_by_name
from cluster.services.base.times import time_field
from cluster.services.jobs.lookup_and_listing import matching_specs
from cluster.services.limits.declared_limits import declared_limit_views
from cluster.services.limits.settings import (
    breaker_and_adaptive_settings,
    breaker_fields,
    has_limit,
    limit_command,
    set_limit,
)
from cluster.services.limits.shard_limits import require_explicit_cell
from cluster.services.queues import limit_fields, pause_note, set_control
from cluster.services.schedules.task_defaults_sync import sync_schedules_now
from cluster.services.tasks.declarations import declared_views, effective_queue
from quorate.wire import tasks as wire
from quorate.wire.base import Page
from quorate.wire.limits import BreakerRequest
from quorate.wire.parsing.job_fields import LABEL_CHARACTERS_MAX
from quorate.wire.queues import QueuePauseRequest, TaskChange


class TasksQuery(NamesQuery, forbid_unknown_fields=True, frozen=True):
    """`limited`: leave out the tasks that are neither paused nor limited."""

    limited: bool = False


def _stored_task_name(node: NodeParts, name: str) -> str:
    """Returns the name under which the pauses and limits of a task are stored. The
    name includes the tenant, if there is one.
    """
    principal = PRINCIPAL.get()
    state = node.raft.state
    tenant, task = principal.tenant, name
    if not tenant:
        tenant, _, task = name.partition(".")
        if not task or tenant not in directory.tenants(state) or views.has_task(state, name):
            return name
    if len(name := qualified_task_name(tenant, task)) > LABEL_CHARACTERS_MAX:
        message = f"with its tenant this name has more than {LABEL_CHARACTERS_MAX} characters"
        raise validation_error("/name", message)
    return name


def _render_task(node: NodeParts, name: str) -> wire.TaskNameView:
    state = node.raft.state
    setting, limit = (
        views.control(state, "task", name),
        views.limit(state, LimitSubject("task", name)),
    )
    tenant, _, task = name.rpartition(TENANT_SEPARATOR)
    since = time_field(setting.paused_ms)
    concurrency, rate, burst = limit_fields(limit)
    breaker, probe_seconds, opened_at = breaker_fields(node, limit)
    return wire.TaskNameView(
        name=task_name_for_caller(name),
        paused=bool(setting.paused_ms),
        paused_at=since,
        note=setting.note or None,
        concurrency=concurrency,
        rate=rate,
        burst=burst,
        breaker=breaker,
        probe_seconds=probe_seconds,
        breaker_opened_at=opened_at,
        default_queue=effective_queue(node, tenant, task),
        declared=declared_views(node, tenant, task),
        adaptive=limit.is_adaptive,
        current_concurrency=views.adaptive_concurrency(state, limit.subject),
        unlimited=[*limit.unlimited],
        declared_limits=declared_limit_views(node, limit.subject),
        for_all_tenants=_shared_limits(node, task) if tenant else None,
        task=task,
    )


def _shared_limits(node: NodeParts, task: str) -> wire.SharedTaskLimits | None:
    state = node.raft.state
    is_paused = bool(views.control(state, "task", task).paused_ms)
    concurrency, rate, _ = limit_fields(views.limit(state, LimitSubject("task", task)))
    if not (is_paused or concurrency or rate):
        return None
    return wire.SharedTaskLimits(is_paused, concurrency, rate)


async def _limited_for_all(node: NodeParts, tenant: str) -> list[str]:
    """Returns the stored names of the tenant's tasks that are paused or limited for all tenants.
    Without unfinished jobs of the tenant, a task is left out, because it may be another's."""
    tables = node.raft.state.tables
    names = []
    for task in {*tables.controls.tasks, *tables.limits.tasks}:
        if TENANT_SEPARATOR in task or _shared_limits(node, task) is None:
            continue
        job_filter = JobFilter(name=task)
        specs = await matching_specs(node, job_filter)
        if any(views.live_counts(node.raft.state, job_filter, PRINCIPAL.get().sees, specs)):
            names.append(qualified_task_name(tenant, task))
    return names


async def _current_tasks(node: NodeParts, tenant: str) -> list[str]:
    """Returns the stored names of the tasks in the applications' current versions. A tenant gets
    those of its own applications, and of the shared applications that have one of its queues."""
    tables = node.raft.state.tables
    slicer = TimeSlicer(node.clock)
    names: list[str] = []
    for application in list(tables.applications.rows()):
        await slicer.step()
        if (version := tables.versions.find(application.current)) is None:
            continue
        own_names = (application.name, *version.served, *version.outline.queues)
        if tenant and tenant not in map(prefix_owner, own_names):
            continue
        owner = tenant or node.data_keys.owner_of(application.name)
        prefix = "" if owner == NO_TENANT else qualified_task_name(owner, "")
        names += (prefix + task for task in version.outline.tasks)
    return names


async def list_tasks(node: NodeParts, query: TasksQuery) -> Page[wire.TaskNameView]:
    tenant = PRINCIPAL.get().tenant
    prefixes = (qualified_task_name(tenant, ""),) if tenant else ("",)
    also = await _limited_for_all(node, tenant) if tenant else []
    if not query.limited:
        also += await _current_tasks(node, tenant)
    find = partial(
        pages.known_tasks,
        node.raft.state,
        beginnings=prefixes,
        only_limited=query.limited,
        also=also,
    )
    answer = partial(_render_task, node)
    return Page(*await page_by_name(node, query, find, str, answer, lambda name: answer(name).name))


def get_task(node: NodeParts, name: str) -> wire.TaskNameView:
    return _render_task(node, _stored_task_name(node, name))


async def forget_task_options(node: NodeParts, name: str) -> None:
    tenant, _, task = _stored_task_name(node, name).rpartition(TENANT_SEPARATOR)
    await propose(node, DeleteDeclaration(row_name(tenant, task)))
    await sync_schedules_now(node, (task,))


async def change_task(
    node: NodeParts,
    name: str,
    request: wire.NameChange,
    *,
    has_cell: bool,
    may_only_create: bool,
) -> wire.TaskNameView:
    stored_name = _stored_task_name(node, name)
    subject = LimitSubject("task", stored_name)
    require_explicit_cell(node, subject, request, has_cell=has_cell)
    settings = breaker_and_adaptive_settings(request)
    async with write_lock(node, "task", with_tenant(name)):
        if has_limit(node, subject):
            refuse_overwrite(may_only_create, f"a limit for the task {name!r}")
        limit_command(node, subject, request, **settings)  # validates before any change
        await set_control(node, "task", stored_name, request)
        await set_limit(node, subject, request, **settings)
    return _render_task(node, stored_name)


async def pause_task(node: NodeParts, name: str, request: QueuePauseRequest) -> wire.TaskNameView:
    name = _stored_task_name(node, name)
    await set_control(node, "task", name, TaskChange(paused=True, note=pause_note(request)))
    return _render_task(node, name)


async def resume_task(node: NodeParts, name: str) -> wire.TaskNameView:
    name = _stored_task_name(node, name)
    await set_control(node, "task", name, TaskChange(paused=False))
    return _render_task(node, name)


async def set_task_breaker(
    node: NodeParts, name: str, request: BreakerRequest
) -> wire.TaskNameView:
    name = _stored_task_name(node, name)
    await propose(node, SetBreaker("task", name, "", request.open, request.note))
    return _render_task(node, name)
