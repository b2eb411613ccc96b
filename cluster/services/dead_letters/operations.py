"""Lists, groups, replays and purges dead letters."""

from collections.abc import AsyncIterator

import msgspec
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine import views
from cluster.machine.base.command_results import Rejected
from cluster.machine.commands import PurgeDead
from cluster.machine.reducers.dead_letters.retry_and_purge import renews_all_keys
from cluster.machine.reducers.journals.steps_kept_on_retry import calls_without_seeds
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.views import JobFilter
from cluster.services.access.payload_redaction import require_readable_payloads
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.queue_scope import require_queue_filter
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.job_ids import unknown_job
from cluster.services.base.list_search import SearchText, matches
from cluster.services.base.name_validation import validation_error
from cluster.services.base.pagination import make_cursor, parse_cursor
from cluster.services.base.times import time_field
from cluster.services.dead_letters import grouping_by_cause
from cluster.services.dead_letters.grouping_by_cause import DeadLettersQuery, dead_letter_filter
from cluster.services.jobs.admission import reserve_job_quota
from cluster.services.jobs.bulk_selection import (
    BulkSelection,
    limited_selection,
    per_job_results,
    visible_by_ids,
)
from cluster.services.jobs.json_patch import TESTS
from cluster.services.jobs.lookup_and_listing import (
    PageBuilder,
    count_fitting_page,
    decode_cursor,
    describe_job,
    encode_cursor,
)
from cluster.services.jobs.replay_payload_patch import (
    compare_payloads,
    edit_examples,
    fits_patch,
    require_fit,
)
from cluster.services.jobs.selection_bounds import Bounds
from cluster.services.jobs.single_jobs import retry_command
from cluster.services.jobs.submission import propose_in_parts
from cluster.services.repairs.job_plans import Options
from cluster.services.repairs.job_repairs import JobRepairs
from cluster.services.repairs.job_selection import repair_results, repairable_by_ids
from cluster.services.repairs.preview import confirm_of
from cluster.services.undo.records import UndoHandle, open_undo
from quorate.wire import jobs as wire
from quorate.wire.base import Page
from quorate.wire.bulk_operations import IDS_MAX, ItemResult
from quorate.wire.dead_letters import (
    DeadAnswer,
    DeadFilterRequest,
    FailureGroup,
    FailureGroups,
    PurgeRequest,
    ReplayRequest,
)


class GroupsQuery(DeadLettersQuery, forbid_unknown_fields=True, frozen=True):
    """Lists the largest groups first. `search` reads their task, error type and message."""

    search: SearchText = ""


async def list_dead(node: NodeParts, query: DeadLettersQuery) -> Page[wire.JobView]:
    page, has_more = PageBuilder(node, query.limit, query.preview), False
    async for view in _dead_letters(node, query, decode_cursor(query.cursor)):
        if has_more := not page.room:
            break
        page.add(view)
    page_jobs = page.jobs[: count_fitting_page(page.jobs)]
    has_more = has_more or len(page_jobs) < len(page.jobs)
    views.add_gate_facts(node.raft.state, page_jobs)
    items = [describe_job(node, view) for view in page_jobs]
    return Page(items, encode_cursor(page_jobs[-1].id) if has_more else None)


async def _dead_letters(
    node: NodeParts, query: DeadLettersQuery, before_id: int
) -> AsyncIterator[views.JobView]:
    """Yields the matching dead letters, and reads each only when it is asked for."""
    if dead_letter_filter(query) == DeadFilterRequest() and not PRINCIPAL.get().queues:
        for letter in views.dead_jobs(node.raft.state, JobFilter(), before_id, query.limit + 1):
            yield letter
        return
    async for failure in grouping_by_cause.matching_failures(
        node, dead_letter_filter(query), before_id
    ):
        view = views.job(node.raft.state, failure.id)
        if view is not None and view.state == lifecycle.FAILED:
            yield view


async def group_dead(node: NodeParts, query: GroupsQuery) -> FailureGroups:
    require_queue_filter(with_tenant(query.queue))
    dead_filter = dead_letter_filter(query)
    groups = await node.singletons.of(grouping_by_cause.ScanCache).find(
        node,
        ("groups", msgspec.json.encode(dead_filter, order="sorted")),
        lambda slicer: grouping_by_cause.dead_letter_groups(node, dead_filter, slicer),
        may_be_old=query.consistency == "stale",
    )
    if query.search:
        groups = [
            each
            for each in groups
            if matches(query.search, f"{each.name} {each.error_type}: {each.message}")
        ]
    start = parse_cursor(query.cursor, b"g", int) if query.cursor else 0
    end = start + query.limit
    items = [
        FailureGroup(
            group=each.id,
            name=each.name,
            error_type=each.error_type,
            message=each.message,
            example=each.example,
            newest_job_id=str(each.newest_id),
            queues=[*map(without_tenant, each.queues)],
            count=each.count,
            first_at=time_field(each.first_ms),
            last_at=time_field(each.last_ms),
            tenant=each.tenant or None,
        )
        for each in groups[start:end]
    ]
    next_cursor = make_cursor(b"g%d" % end) if end < len(groups) else None
    return FailureGroups(items, sum(each.count for each in groups), len(groups), next_cursor)


def get_dead(node: NodeParts, job_id: int) -> wire.JobView:
    view = views.job(node.raft.state, job_id)
    if view is None or view.state != lifecycle.FAILED or not PRINCIPAL.get().sees(view.spec.queue):
        raise unknown_job(job_id)
    return describe_job(node, view)


def _is_unfit(node: NodeParts, request: ReplayRequest | PurgeRequest, job_id: int) -> bool:
    """Returns whether the request leaves out this job, because its patch does not fit."""
    if not (isinstance(request, ReplayRequest) and request.skip_unfit and request.payload_patch):
        return False
    view = views.job(node.raft.state, job_id)
    return view is not None and not fits_patch(node, view, request.payload_patch)


def _has_failed_since_count(node: NodeParts, job_id: int, bounds: Bounds) -> bool:
    """Somebody else has replayed such a job, perhaps with another payload."""
    view = views.job(node.raft.state, job_id) if bounds.at_ms else None
    return view is not None and bounds.is_too_late(view.finished_ms)


async def _select_by_ids(
    node: NodeParts, request: ReplayRequest | PurgeRequest, bounds: Bounds
) -> BulkSelection:
    if isinstance(request, ReplayRequest):
        selection = await repairable_by_ids(node, request.ids or [])
    else:
        selection = visible_by_ids(node, request.ids or [])
    spared = {*bounds.excluded}
    slicer = TimeSlicer(node.clock)
    for job_id in selection.valid_ids():
        await slicer.step()
        if _has_failed_since_count(node, job_id, bounds) or _is_unfit(node, request, job_id):
            spared.add(job_id)
    return selection.without(frozenset(spared))


async def _select_dead_letters(
    node: NodeParts, request: ReplayRequest | PurgeRequest, bounds: Bounds
) -> BulkSelection:
    if request.ids is not None:
        return await _select_by_ids(node, request, bounds)
    job_ids: list[int] = []
    dead_filter = request.filter or DeadFilterRequest()
    before_id = decode_cursor(request.cursor or "") or bounds.below_id
    async for failure in grouping_by_cause.matching_failures(node, dead_filter, before_id):
        if failure.id in bounds.excluded or bounds.is_too_late(failure.finished_ms):
            continue
        if _is_unfit(node, request, failure.id):
            continue
        job_ids.append(failure.id)
        if len(job_ids) > IDS_MAX and not bounds.counts_all:
            break
    bounds.require_within_count(len(job_ids))
    return limited_selection(job_ids)


def _covered(
    node: NodeParts,
    request: ReplayRequest | PurgeRequest,
    selection: BulkSelection,
    bounds: Bounds,
) -> str:
    dead_filter = DeadFilterRequest() if request.all else request.filter
    job_ids = selection.valid_ids()
    if dead_filter is not None and dead_filter.group and job_ids:
        # A group's id is a hash. Its error may hold personal data, so only its task is added.
        view = views.job(node.raft.state, job_ids[0])
        if view is not None:
            dead_filter = replace(dead_filter, name=view.spec.name)
    return selection.describe(dead_filter, bounds)


def _bulk_answer(
    selection: BulkSelection, items: list[ItemResult], undo: UndoHandle | None
) -> DeadAnswer:
    undo_id = None if undo is None else undo.response_id([int(not each.ok) for each in items])
    next_cursor = encode_cursor(selection.valid_ids()[-1]) if selection.more else None
    count = sum(item.ok for item in items)
    return DeadAnswer(count, selection.more, items, undo_id, next_cursor)


def _check_patch_options(request: ReplayRequest) -> None:
    if request.skip_unfit and not request.payload_patch:
        raise validation_error("/skip_unfit", "this needs payload_patch")
    if request.payload_compare and not (request.dry_run and request.payload_patch):
        raise validation_error("/payload_compare", "this needs dry_run and payload_patch")
    if any(each.op not in TESTS for each in request.payload_compare):
        raise validation_error("/payload_compare", "only test and test_if_present can compare")


async def replay(node: NodeParts, request: ReplayRequest) -> DeadAnswer:
    _check_patch_options(request)
    bounds = Bounds.of(node, request)
    if request.payload_patch:
        require_readable_payloads("/payload_patch")
        bounds = bounds._replace(counts_all=bounds.counts_all or not request.cursor)
    selection = await _select_dead_letters(node, request, bounds)
    if request.payload_patch:
        await require_fit(node, selection.later_ids, request.payload_patch)
    job_ids = selection.valid_ids()
    options = Options(
        retry_command(node, job_ids, request),
        merge=request.payload_patch or request.payload_merge,
        from_step=request.from_step,
        failed_steps=request.failed_steps,
        keep_steps=request.keep_steps,
    )
    repairs = JobRepairs(node, options, confirm_of(request), hidden=selection.hidden)
    await repairs.decide()
    state = node.raft.state
    renewed = {i for i, plan in repairs.plans.items() if renews_all_keys(state, i, plan.command)}
    repeating = set[int]()
    if options.has_new_payload and not request.keep_steps and request.from_step is None:
        repeating = _with_results(node, job_ids) - renewed
    unrecorded = {i for i in repeating if calls_without_seeds(state.tables.functions.by_job[i])}
    undo = None
    if not request.dry_run:
        async with reserve_job_quota(node, len(job_ids)):
            covered = _covered(node, request, selection, bounds)
            undo = await open_undo(node, "replay dead letters", len(job_ids), request.undo, covered)
            await repairs.apply(undo.id)
    status = "failed" if request.dry_run else "pending"
    answer = _bulk_answer(selection, await repair_results(node, selection, repairs, status), undo)
    replayed = {each.job_id for each in repairs.accepted()}
    if request.dry_run:
        all_ids = [*job_ids, *selection.later_ids]
        answer = replace(answer, counted=await bounds.counted(node, all_ids))
        differing_ids: list[int] = []
        if tests := request.payload_compare:
            counts, differing_ids = await compare_payloads(node, all_ids, tests)
            answer = replace(answer, differing=counts)
        if options.merge and PRINCIPAL.get().sees_payloads:
            examples = edit_examples(node, sorted(replayed), options.merge, differing_ids)
            answer = replace(answer, examples=examples)
    return replace(
        answer,
        repeating=len(repeating & replayed),
        unrecorded_keys=len(unrecorded & replayed),
        new_keys=len(renewed & replayed),
        preview=(await repairs.preview()).answer(),
    )


def _with_results(node: NodeParts, job_ids: list[int]) -> set[int]:
    """Returns the durable functions among these jobs that have completed a step or call."""
    rows = filter(None, map(node.raft.state.tables.functions.find, job_ids))
    return {row.job_id for row in rows if any(each.is_result for each in row.records)}


async def purge(node: NodeParts, request: PurgeRequest) -> DeadAnswer:
    bounds = Bounds.of(node, request)
    selection = await _select_dead_letters(node, request, bounds)
    job_ids = selection.valid_ids()
    if request.dry_run:
        dead = node.raft.state.tables.dead
        codes = [0 if job_id in dead else int(Rejected.NOT_DEAD) for job_id in job_ids]
        items = await per_job_results(node, selection, codes, "failed")
        found_ids = [job_id for job_id, code in zip(job_ids, codes, strict=True) if not code]
        counted = await bounds.counted(node, [*found_ids, *selection.later_ids])
        return replace(_bulk_answer(selection, items, None), counted=counted)
    covered = _covered(node, request, selection, bounds)
    undo = await open_undo(node, "purge dead letters", len(job_ids), request.undo, covered)
    codes = await propose_in_parts(node, lambda part: PurgeDead(part, undo.id), job_ids)
    return _bulk_answer(selection, await per_job_results(node, selection, codes, "failed"), undo)
