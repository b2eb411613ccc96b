"""Cancels or retries the jobs that ids or a filter select, or returns their status.

A request with a filter handles a limited number of jobs and reports whether more match, so that it
does not block the node for long.
"""

from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from cluster.actors.chore_scheduler import next_slice
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.audit_context import single_audit_entry
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.commands import CancelJobs
from cluster.machine.reducers.durable.cleanup_on_cancel import (
    cancel_awaits_report,
    is_cleaning_up,
    would_clean_up,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE
from cluster.machine.views import JobFilter
from cluster.services.access.queue_scope import restrict_to_visible
from cluster.services.base.errors import (
    NotInLocalHistoryError,
    ProblemError,
)
from cluster.services.base.job_ids import unknown_job
from cluster.services.base.pagination import PAGE_BYTES_MAX
from cluster.services.base.parameters import PeerStatuses, ReadQuery
from cluster.services.jobs.admission import reserve_job_quota
from cluster.services.jobs.bulk_selection import (
    BulkSelection,
    by_ids,
    failed_item,
    limited_selection,
    per_job_results,
    visible_by_ids,
)
from cluster.services.jobs.lookup_and_listing import (
    DEAD_STATUSES,
    JobFinder,
    build_job_filter,
    dead_ids,
    describe_job,
    list_jobs_page,
    live_ids,
    matching_specs,
    view_bytes,
)
from cluster.services.jobs.selection_bounds import Bounds
from cluster.services.jobs.selection_summary import count_dependents
from cluster.services.jobs.single_jobs import cancel_command_type, retry_command
from cluster.services.jobs.submission import PART_JOBS, propose_in_parts
from cluster.services.repairs.job_plans import Options
from cluster.services.repairs.job_repairs import JobRepairs
from cluster.services.repairs.job_selection import repair_results, repairable_by_ids
from cluster.services.repairs.preview import confirm_of
from cluster.services.undo.records import open_undo
from quorate.wire.bulk_operations import (
    IDS_MAX,
    BulkAnswer,
    BulkCancelRequest,
    BulkRequest,
    BulkRetryRequest,
    Counted,
    ItemResult,
    StatusAnswer,
    StatusRequest,
)
from quorate.wire.jobs import JobChangesRequest, JobView

JOBS_PER_LOOKUP = 250  # jobs per lookup for a filter; each lookup reads three sources


async def select_jobs(
    node: NodeParts,
    request: BulkRequest,
    by_filter: Callable[[NodeParts, JobFilter], Awaitable[BulkSelection]],
) -> BulkSelection:
    if request.filter is None:
        return visible_by_ids(node, request.ids or [])
    return await by_filter(node, build_job_filter(request.filter, node.clock.now_ms()))


async def count_cancellable(
    node: NodeParts, selection: BulkSelection, bounds: Bounds, *, clean_up: bool = True
) -> Counted:
    job_ids = []
    irreversible = 0
    slicer = TimeSlicer(node.clock)
    for job_id in dict.fromkeys([*selection.valid_ids(), *selection.later_ids]):
        await slicer.step()
        state = node.raft.state
        if job_id in state.tables.jobs:
            job_ids.append(job_id)
            if clean_up and (would_clean_up(state, job_id) or cancel_awaits_report(state, job_id)):
                irreversible += 1
    counted = await bounds.counted(node, job_ids)
    dependents = await count_dependents(node, job_ids)
    return replace(counted, irreversible=irreversible, dependents=dependents)


async def _dry_run(node: NodeParts, selection: BulkSelection, counted: Counted) -> BulkAnswer:
    """Lists the unfinished jobs that a cancellation would end."""
    items, slicer = list[ItemResult](), TimeSlicer(node.clock)
    for job_id in selection.valid_ids():
        await slicer.step()
        view = views.job(node.raft.state, job_id)
        if view is not None and view.state != lifecycle.FAILED:
            items.append(ItemResult(str(job_id), True, lifecycle.STATUS[view.state]))
    return BulkAnswer(items, selection.more, counted=counted)


async def cancel_in_parts(node: NodeParts, command: CancelJobs, job_ids: list[int]) -> list[int]:
    """Cancels jobs over several log entries and returns one result code per job. Pending jobs may
    start between the entries."""
    return await propose_in_parts(node, lambda part: replace(command, job_ids=part), job_ids)


async def _cancel_as_counted(
    node: NodeParts, command: CancelJobs, job_ids: list[int], bounds: Bounds
) -> list[int]:
    """Like `cancel_in_parts`, but stops only the attempts that were running at the count."""
    running = set[int]()
    slicer = TimeSlicer(node.clock)
    for job_id in job_ids:
        await slicer.step()
        job = node.raft.state.tables.jobs.get(job_id)
        if job and job.state == lifecycle.RUNNING and not bounds.is_too_late(job.started_ms):
            running.add(job_id)
    waiting = [job_id for job_id in dict.fromkeys(job_ids) if job_id not in running]
    with single_audit_entry(len(job_ids) if running and waiting else 0) as record_audit:
        # Waiting jobs go first. Otherwise they would start in the slots that become free.
        found = await cancel_in_parts(node, replace(command, only_pending=True), waiting)
        record_audit(found)
        try:
            found += await cancel_in_parts(node, command, [*running])
        except NotLeader, Overloaded, ProblemError:
            if not waiting:
                raise
            raise OutcomeUnknown from None  # The waiting jobs are cancelled already.
    codes = dict(zip([*waiting, *running], found, strict=True))
    return [codes[job_id] for job_id in job_ids]


async def cancel_jobs(node: NodeParts, request: BulkCancelRequest) -> BulkAnswer:
    command_type = cancel_command_type(clean_up=request.clean_up)
    bounds = Bounds.of(node, request)
    by_filter = partial(live_by_filter, bounds=bounds, with_cancelled=not request.clean_up)
    selection = (await select_jobs(node, request, by_filter)).without(bounds.excluded)
    if request.dry_run:
        counted = await count_cancellable(node, selection, bounds, clean_up=request.clean_up)
        return await _dry_run(node, selection, counted)
    job_ids = selection.valid_ids()
    covered = selection.describe(request.filter, bounds)
    undo = await open_undo(node, "cancel jobs", len(job_ids), request.undo, covered)
    is_pending = request.filter is not None and request.filter.status == "pending"
    command = command_type([], "cancelled by a client", undo.id, is_pending)
    if request.filter is None and request.counted is not None:
        codes = await _cancel_as_counted(node, command, job_ids, bounds)
    else:
        codes = await cancel_in_parts(node, command, job_ids)
    items = await per_job_results(node, selection, codes, "cancelled")
    return BulkAnswer(items, selection.more, undo.response_id(codes))


async def retry_jobs(node: NodeParts, request: BulkRetryRequest) -> BulkAnswer:
    if request.filter is None:
        selection = await repairable_by_ids(node, request.ids or [])
    else:
        selection = await select_jobs(node, request, dead_by_filter)
    job_ids = selection.valid_ids()
    command = retry_command(node, job_ids, JobChangesRequest())
    options = Options(command, failed_steps=request.failed_steps)
    repairs = JobRepairs(node, options, confirm_of(request), hidden=selection.hidden)
    await repairs.decide()
    if request.dry_run:
        items = [ItemResult(str(each.job_id), True, "failed") for each in repairs.accepted()]
        return BulkAnswer(items, selection.more, preview=(await repairs.preview()).answer())
    async with reserve_job_quota(node, len(job_ids)):
        covered = selection.describe(request.filter)
        undo = await open_undo(node, "retry jobs", len(job_ids), request.undo, covered)
        await repairs.apply(undo.id)
    items = await repair_results(node, selection, repairs, "pending")
    undo_id = undo.response_id([int(not each.ok) for each in items])
    return BulkAnswer(items, selection.more, undo_id, (await repairs.preview()).answer())


async def status_jobs(
    node: NodeParts,
    request: StatusRequest,
    query: ReadQuery,
    ask_peers: PeerStatuses,
    *,
    wants_jobs: bool,
) -> StatusAnswer:
    if request.filter is not None:
        job_filter = build_job_filter(request.filter, node.clock.now_ms())
        items, before_id = list[ItemResult](), 0
        while len(items) < IDS_MAX:
            limit = min(JOBS_PER_LOOKUP, IDS_MAX - len(items))
            found, before_id = await list_jobs_page(node, job_filter, before_id, limit)
            items += [ItemResult(str(v.id), True, lifecycle.STATUS[v.state]) for v in found]
            if not before_id:
                break
            await next_slice()
        return StatusAnswer(items, bool(before_id))
    return await _statuses(node, query, ask_peers, wants_jobs, by_ids(request.ids or []))


async def _statuses(
    node: NodeParts,
    query: ReadQuery,
    ask_peers: PeerStatuses,
    wants_jobs: bool,
    selection: BulkSelection,
) -> StatusAnswer:
    """Returns one status per job, and asks other nodes for jobs missing from the local history."""
    items, slicer = list[ItemResult](), TimeSlicer(node.clock)
    missing: dict[str, list[int]] = {}  # positions in the response, by job id
    jobs: list[JobView] = []
    bytes_per_job = PAGE_BYTES_MAX // max(len(selection.ids), 1)
    finder = JobFinder(node, selection.valid_ids())
    for job_id, text in zip(selection.ids, selection.id_texts, strict=True):
        await slicer.step()
        if job_id is None:
            items.append(failed_item(text, unknown_job(text)))
            continue
        try:
            view = await finder.find_next()
        except ProblemError as problem:
            if isinstance(problem, NotInLocalHistoryError):
                missing.setdefault(str(job_id), []).append(len(items))
            items.append(failed_item(text, problem))
        else:
            items.append(ItemResult(text, True, lifecycle.STATUS[view.state]))
            is_completed = view.state == lifecycle.COMPLETED
            if wants_jobs and is_completed and view_bytes(view) <= bytes_per_job:
                jobs.append(describe_job(node, view))
    if missing and query.consistency != "stale":
        from_peers = await ask_peers(list(missing))
        for id_text, item in from_peers.items():
            for position in missing[id_text]:
                items[position] = msgspec.structs.replace(item, id=items[position].id)
    return StatusAnswer(items, jobs=jobs if wants_jobs else UNSET)


async def live_by_filter(
    node: NodeParts,
    job_filter: JobFilter,
    *,
    bounds: Bounds,
    with_cancelled: bool = False,
    spare_delayed: bool = False,
) -> BulkSelection:
    """Selects the unfinished jobs that match a filter, in parts so as not to block the loop.

    Cancelled functions stay unfinished until a worker has run their clean-up. They are skipped by
    default, because a client that repeats its request would otherwise never get past them.
    A filter by queue selects alert notifications only if it also names their task.
    """
    spare_notifications = job_filter.queue == NOTIFICATION_LANE[0] and not job_filter.name
    job_filter = restrict_to_visible(job_filter)
    last_id = bounds.below_id
    kinds = await matching_specs(node, job_filter)
    ids: list[int] = []
    while len(ids) <= IDS_MAX or bounds.counts_all:
        part = await live_ids(node, job_filter, kinds, last_id, IDS_MAX + 1)
        for start in range(0, len(part), PART_JOBS):
            batch = part[start : start + PART_JOBS]
            state = node.raft.state
            if state.tables.functions.by_job and not with_cancelled:
                batch = [job_id for job_id in batch if not is_cleaning_up(state, job_id)]
            if bounds.excluded:
                batch = [job_id for job_id in batch if job_id not in bounds.excluded]
            if bounds.at_ms and job_filter.status == "running":
                jobs = filter(None, map(state.tables.jobs.get, batch))
                batch = [job.id for job in jobs if not bounds.is_too_late(job.started_ms)]
            if spare_notifications:
                jobs = filter(None, map(state.tables.jobs.get, batch))
                batch = [job.id for job in jobs if job.spec_row.lane != NOTIFICATION_LANE]
            if spare_delayed:
                jobs = filter(None, map(state.tables.jobs.get, batch))
                ready = (job for job in jobs if job.state == lifecycle.READY)
                batch = [job.id for job in ready if job.run_at_ms <= job.created_ms]
            ids += views.still_matching(node.raft.state, batch, job_filter)
            await next_slice()
        if len(part) <= IDS_MAX:
            break
        last_id = part[-1]
    bounds.require_within_count(len(ids))
    return limited_selection(ids)


async def dead_by_filter(node: NodeParts, job_filter: JobFilter) -> BulkSelection:
    """Selects the dead letters that match a filter."""
    job_filter = restrict_to_visible(job_filter)
    if job_filter.status not in DEAD_STATUSES:
        return limited_selection([])
    return limited_selection(await dead_ids(node, job_filter, 0, IDS_MAX + 1))
