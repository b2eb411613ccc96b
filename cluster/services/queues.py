"""Shows, pauses, limits and purges queues.

A queue exists from its first job on, and keeps its settings when it is empty. Running jobs continue
when their queue is paused.
"""

import asyncio
from typing import Annotated

from msgspec import UNSET, Meta, UnsetType

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.commands import CancelJobs
from cluster.machine.reducers import pagination as pages
from cluster.machine.stored.limits.rows import Limit, LimitSubject
from cluster.machine.stored.limits.tables.limits import rate_text
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.queues.rows import ALL_QUEUES, ControlKind
from cluster.machine.views import JobFilter
from cluster.policy.queue_windows import closed_until_ms
from cluster.projections import queue_activity
from cluster.projections.queue_activity import QueueActivity
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.access.queue_scope import require_queue_access
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.list_search import SearchText, searched
from cluster.services.base.name_validation import validation_error
from cluster.services.base.pagination import CURSOR_CHARACTERS_MAX, make_cursor, parse_cursor
from cluster.services.base.parameters import PageQuery
from cluster.services.base.time_windows import window_answer, windows_of
from cluster.services.base.times import time_field
from cluster.services.bulk.cancel_retry_status import (
    cancel_in_parts,
    count_cancellable,
    live_by_filter,
)
from cluster.services.jobs.selection_bounds import Bounds
from cluster.services.limits.settings import ExtraLimitSettings, limit_command, set_limit
from cluster.services.limits.shard_limits import require_explicit_cell
from cluster.services.undo.records import open_undo
from quorate.wire import queues as wire
from quorate.wire.base import Page
from quorate.wire.bulk_operations import JobFilterRequest
from quorate.wire.parsing.cron.errors import TimingError
lazy from quorate.wire.parsing.cron.zones import load_zone

INLINE_LINES_MAX = 1_000


class QueuesQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    """`cursor` is the `next_cursor` of the previous page."""

    cursor: Annotated[str, Meta(max_length=CURSOR_CHARACTERS_MAX)] = ""
    search: SearchText = ""


def _queue_view(node: NodeParts, view: QueueActivity, due_ms: int | None) -> wire.QueueView:
    setting = views.control(node.raft.state, "queue", view.name)
    limit = views.limit(node.raft.state, LimitSubject("queue", view.name))
    oldest_wait_ms = max(node.clock.now_ms() - due_ms, 0) if due_ms is not None else None
    concurrency, rate, burst = limit_fields(limit)
    return wire.QueueView(
        name=without_tenant(view.name),
        scheduled=view.scheduled,
        ready=view.ready,
        retrying=view.retrying,
        running=view.running,
        oldest_ready_seconds=oldest_wait_ms / 1000 if oldest_wait_ms is not None else None,
        paused=bool(setting.paused_ms),
        paused_at=time_field(setting.paused_ms),
        note=setting.note or None,
        jobs_max=setting.jobs_max or None,
        concurrency=concurrency,
        rate=rate,
        burst=burst,
        fair_by=without_tenant(limit.fair_by) or None,
        weight=limit.weight or None,
        aging_seconds=limit.aging_ms / 1000 or None,
        by_deadline=limit.by_deadline,
        sticky_by=without_tenant(limit.sticky_by) or None,
        sleeping=view.sleeping,
        all_paused=ALL_QUEUES in node.raft.state.tables.controls.paused_queues,
        windows=[*map(window_answer, setting.windows)] or None,
        timezone=setting.timezone or None,
        opens_at=time_field(closed_until_ms(setting, node.clock.now_ms())),
    )


def limit_fields(limit: Limit) -> tuple[int | None, str | None, int | None]:
    return limit.concurrency or None, rate_text(limit.rate), limit.rate.burst or None


async def _queue_views(node: NodeParts, names: list[str]) -> list[wire.QueueView]:
    """Builds the API form of queues. With many keys, a thread finds the oldest ready jobs."""
    found = queue_activity.queues(node.raft.state, node.clock.now_ms(), names)
    lines, oldest = node.ready.oldest_of(names)
    due_ms = await asyncio.to_thread(oldest) if lines > INLINE_LINES_MAX else oldest()
    return [_queue_view(node, view, due_ms.get(view.name)) for view in found]


def _stored_name(name: str) -> str:
    """Adds the tenant's prefix. Raises ProblemError if the caller may not use the queue."""
    if name == ALL_QUEUES and PRINCIPAL.get().prefix:
        raise ProblemError(
            "validation",
            "a tenant's key cannot address all queues at once: a tenant pauses its queues one by "
            "one, by their names",
        )
    name = with_tenant(name)
    require_queue_access(name)
    return name


async def list_queues(node: NodeParts, query: QueuesQuery) -> Page[wire.QueueView]:
    limit = query.limit
    cursor = query.cursor
    after = parse_cursor(cursor, b"n", bytes.decode) if cursor else ""
    visible = PRINCIPAL.get().visible_names()
    find = searched(
        lambda start, count: pages.known_queues(node.raft.state, start, count, *visible),
        query.search,
        str,
        without_tenant,
    )
    names = await TimeSlicer(node.clock).run(find(after, limit + 1))
    next_cursor = make_cursor(b"n" + names[limit - 1].encode()) if len(names) > limit else None
    return Page(await _queue_views(node, names[:limit]), next_cursor)


async def get_queue(node: NodeParts, name: str) -> wire.QueueView:
    return await _current_view(node, _stored_name(name))


async def _current_view(node: NodeParts, name: str) -> wire.QueueView:
    """Returns the API form of one queue. An unused queue is shown as empty."""
    (answer,) = await _queue_views(node, [name])
    return answer


async def change_queue(
    node: NodeParts, name: str, request: wire.QueueChange, *, has_cell: bool
) -> wire.QueueView:
    name = _stored_name(name)
    jobs_max = request.jobs_max
    extra_settings = _extra_settings(request)
    limits = jobs_max, request.concurrency, request.rate, request.burst
    windows = _windows_command(node, name, request)
    has_limits = extra_settings or windows or any(each is not UNSET for each in limits)
    if name == ALL_QUEUES and has_limits:
        raise ProblemError(
            "validation",
            "all queues together can only be paused: set limits on one queue at a time",
        )
    new_jobs_max = None if jobs_max is UNSET else jobs_max or 0
    subject = LimitSubject("queue", name)
    require_explicit_cell(node, subject, request, has_cell=has_cell)
    limit_command(node, subject, request, **extra_settings)  # validates before any change
    if windows is not None:  # first, because the same request may resume the queue
        await propose(node, windows)
    await set_control(node, "queue", name, request, new_jobs_max)
    await set_limit(node, subject, request, **extra_settings)
    return await _current_view(node, name)


def _windows_command(node: NodeParts, name: str, change: wire.QueueChange) -> SetControl | None:
    """Returns the command that changes the queue's time windows, if any. Raises ProblemError."""
    if change.windows is UNSET and change.timezone is UNSET:
        return None
    windows = None if change.windows is UNSET else windows_of(change.windows)
    if change.timezone is UNSET:
        return SetControl("queue", name, windows=windows)
    has_windows = name in node.raft.state.tables.controls.windowed if windows is None else windows
    if change.timezone and not has_windows:
        raise validation_error("/timezone", "a time zone belongs to windows: give `windows` too")
    try:
        load_zone(timezone := change.timezone or "UTC")
    except TimingError as error:
        raise validation_error("/timezone", str(error)) from None
    return SetControl("queue", name, windows=windows, timezone=timezone)


async def pause_queue(
    node: NodeParts, name: str, request: wire.QueuePauseRequest
) -> wire.QueueView:
    name = _stored_name(name)
    change = wire.TaskChange(paused=True, note=pause_note(request))
    await set_control(node, "queue", name, change)
    return await _current_view(node, name)


async def resume_queue(node: NodeParts, name: str) -> wire.QueueView:
    name = _stored_name(name)
    await set_control(node, "queue", name, wire.TaskChange(paused=False))
    return await _current_view(node, name)


async def purge_queue(
    node: NodeParts, name: str, request: wire.PurgeQueueRequest
) -> wire.PurgedQueue:
    job_filter = JobFilter("pending", _stored_name(name))
    if job_filter.queue == ALL_QUEUES:
        raise ProblemError(
            "validation",
            "all queues cannot be purged at once: purge the queues one by one, by their names",
        )
    bounds = Bounds.of(node, request)
    selection = await live_by_filter(
        node, job_filter, bounds=bounds, spare_delayed=request.spare_delayed
    )
    if request.dry_run:
        counted = await count_cancellable(node, selection, bounds)
        return wire.PurgedQueue(0, selection.more, counted=counted)
    job_ids = selection.valid_ids()
    covered = selection.describe(JobFilterRequest("pending", name), bounds)
    undo = await open_undo(node, "purge queue", len(job_ids), request.undo, covered)
    command = CancelJobs([], "its queue was purged", undo.id, only_pending=True)
    codes = await cancel_in_parts(node, command, job_ids)
    cancelled = codes.count(0)
    refused = len(codes) - cancelled
    return wire.PurgedQueue(cancelled, selection.more, undo.response_id(codes), refused)


def _extra_settings(change: wire.QueueChange) -> ExtraLimitSettings:
    """Returns the fairness and ordering settings that the request changes."""
    settings = ExtraLimitSettings()
    if change.fair_by is not UNSET:
        settings["fair_by"] = with_tenant(change.fair_by or "")
    if change.weight is not UNSET:
        settings["weight"] = change.weight or 0
    if change.aging_seconds is not UNSET:
        settings["aging_ms"] = int((change.aging_seconds or 0) * 1000)
    if change.by_deadline is not UNSET:
        settings["by_deadline"] = change.by_deadline
    if change.sticky_by is not UNSET:
        settings["sticky_by"] = with_tenant(change.sticky_by or "")
    return settings


def pause_note(request: wire.QueuePauseRequest) -> str | UnsetType:
    return UNSET if request.note is None else request.note


async def set_control(
    node: NodeParts,
    kind: ControlKind,
    name: str,
    change: wire.TaskChange,
    jobs_max: int | None = None,
) -> None:
    if change.paused is UNSET and change.note is UNSET and jobs_max is None:
        return
    command = SetControl(
        kind,
        name,
        None if change.paused is UNSET else change.paused,
        None if change.note is UNSET else change.note or "",
        jobs_max,
    )
    await propose(node, command)
