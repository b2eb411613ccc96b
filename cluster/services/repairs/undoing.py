"""Lists the bulk operations that can be undone, and undoes them."""

import asyncio
import math
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace

from cluster.actors.chore_scheduler import next_slice
from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.audit_context import single_audit_entry
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.base.command_results import Rejected
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.undo.deleted_schedules import decode_schedule
from cluster.machine.reducers.undo.job_restoration import is_dry_run_reliable, predict_unrestorable
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.undo.before_image import BeforeImage, ids_in, interrupted_calls
from cluster.machine.stored.undo.commands import Undo
from cluster.machine.stored.undo.rows import UndoEntry, UndoPage
from cluster.machine.stored.undo.tables import UndoLog
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.queue_scope import require_follow_ups
from cluster.services.access.role_permissions import SUBMIT_QUEUE
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import (
    NotInLocalHistoryError,
    ProblemError,
    problem_from_rejection,
)
from cluster.services.base.list_search import SearchText, matches
from cluster.services.base.parameters import PageQuery, PageSize, PeerStatuses
from cluster.services.base.times import time_field
from cluster.services.jobs.admission import reserve_job_quota
from cluster.services.jobs.bulk_parts import BulkParts
from cluster.services.jobs.lookup_and_listing import decode_cursor, encode_cursor, find_job
from cluster.services.repairs.preview import confirm_of
from cluster.services.repairs.undo_plans import UndoPlan
from cluster.services.repairs.workflow_plans import TRIES_MAX
from cluster.services.undo.records import RIGHTS_BY_ACTION, is_visible_to_caller
from quorate.wire.base import Page
from quorate.wire.bulk_operations import ItemResult
from quorate.wire.undo import TakeBackAnswer, TakeBackRequest, UndoableView

JOBS_AT_ONCE = 10_000
PART_JOBS = 500
REPORTED_JOBS_MAX = 1_000
PREDICTED_MAX = 2_000

NOT_RESTORED_REASONS: dict[int, tuple[str, str]] = {
    Rejected.NOT_READY: ("has_begun", "the job has started or finished since"),
    Rejected.STALE_VERSION: ("changed", "the job has been changed since"),
    Rejected.CONFLICT: ("key_taken", "another job has its unique key now"),
    Rejected.ENDED: ("expired", "its start deadline has passed: clone it"),
    Rejected.IN_USE: ("stopping", "its attempt is still being stopped: undo again in a moment"),
    Rejected.FINISHED: ("cancelled", "it was cancelled since: undo that first"),
    Rejected.JOB_OVER: ("dependency", "a job that it waits for has not completed"),
    Rejected.UNDONE: (
        "gone_on",
        "the work that it belongs to has continued without it: retry its workflow, or clone it",
    ),
    Rejected.ERASED: ("erased", "it has been erased since"),
    Rejected.TENANT_DELETED: ("tenant_deleted", "its tenant has been deleted since"),
    Rejected.CALLED: (
        "gone_on",
        "a durable function had called it: the function calls it again if it was "
        "restored too, and otherwise has continued without it",
    ),
}
REPLAYED_REASON = (
    "gone_on",
    "other jobs have waited for it since its replay, so it will still run unless cancelled",
)


class UndosQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    """`search` reads the action, who took it, and the jobs or the schedule that it covered."""

    limit: PageSize = 500
    search: SearchText = ""


async def list_undoable(node: NodeParts, query: UndosQuery) -> Page[UndoableView]:
    """Lists the operations that the caller may see, newest first."""
    log = node.raft.state.tables.undo_log
    before_id = decode_cursor(query.cursor) or math.inf
    older_ids = [undo_id for undo_id in log.entries if undo_id < before_id]
    slicer = TimeSlicer(node.clock)
    items: list[UndoableView] = []
    for undo_id in sorted(older_ids, reverse=True):
        await slicer.step()
        entry = log.entries.get(undo_id)  # It may have expired since the loop began.
        if entry is None or not entry.jobs or not is_visible_to_caller(entry):
            continue
        view = _undo_view(log, entry)
        if not matches(query.search, _searched_text(view)):
            continue
        if await slicer.run(_is_finished_replay(node, entry)):
            continue
        if len(items) == query.limit:
            return Page(items, encode_cursor(int(items[-1].id)))
        items.append(view)
    return Page(items, None)


def _searched_text(view: UndoableView) -> str:
    return " ".join(filter(None, (view.action, view.by, view.covered, view.schedule_id)))


def _is_finished_replay(node: NodeParts, entry: UndoEntry) -> Yielding[bool]:
    """Returns whether an operation has replayed jobs, and all of them have finished since."""
    tables = node.raft.state.tables
    pages = [page for page in tables.undo_log.restorable_pages(entry.id) if page.kind != "followed"]
    for page in reversed(pages):  # The last jobs are the likeliest to wait.
        if page.kind != "replayed" or any(each in tables.jobs for each in ids_in(bytes(page.data))):
            return False
        yield
    return bool(pages)


def _undo_view(log: UndoLog, entry: UndoEntry) -> UndoableView:
    pages = log.pages.get(entry.id, {}).values() if entry.action == "delete schedule" else ()
    names = (
        without_tenant(decode_schedule(bytes(page.data)).id)
        for page in pages
        if page.kind == "schedule"
    )
    return UndoableView(
        id=str(entry.id),
        at=time_field(entry.at_ms),
        action=entry.action,
        by=entry.by,
        jobs=entry.jobs,
        undone=entry.undone,
        lost=entry.lost,
        left=entry.left,
        schedule_id=next(names, None),
        covered=entry.covered,
    )


def _find(node: NodeParts, undo_id: str) -> UndoEntry:
    """Returns the requested undo record. Raises ProblemError, and treats a record that the caller
    may not see as unknown."""
    entry = node.raft.state.tables.undo_log.entries.get(int(undo_id))
    if entry is None or not is_visible_to_caller(entry):
        raise problem_from_rejection(Rejected.UNKNOWN, about=node.raft.state.tables.undo_log)
    if not PRINCIPAL.get().may(RIGHTS_BY_ACTION.get(entry.action, SUBMIT_QUEUE)):
        raise ProblemError(
            "forbidden",
            f"this API key may not {entry.action}, so it may not undo that operation either",
        )
    return entry


async def undo(
    node: NodeParts, undo_id: str, request: TakeBackRequest, ask_peers: PeerStatuses
) -> TakeBackAnswer:
    entry = _find(node, undo_id)
    log = node.raft.state.tables.undo_log
    pages = log.restorable_pages(entry.id)
    plan = UndoPlan(node, confirm_of(request), partial(_completed_dependencies, node, ask_peers))
    preview = await plan.preview(pages)
    if request.dry_run:
        return replace(await _dry_run(node, entry, pages), preview=preview)
    with single_audit_entry(entry.jobs) as report_count:
        parts = BulkParts(node, PART_JOBS)
        for page_group in _group_pages(pages, parts):
            # The commands are made first, so that they are proposed in the order of their pages.
            prepared = [await _prepare(node, plan, page) for page in page_group]
            await asyncio.gather(*(_undo_page(node, plan, each) for each in prepared if each))
            report_count((0,))
            if entry.jobs > PART_JOBS:
                await parts.after_part()
    undone = log.entries[entry.id].undone if entry.id in log.entries else 0
    pages = log.restorable_pages(entry.id)
    # Some jobs depend on jobs that were just restored.
    if any(page.tried < undone for page in pages):
        return TakeBackAnswer(undone, more=True, preview=preview)
    return replace(_answer(node, entry.id, undone, pages), preview=preview)


async def _dry_run(node: NodeParts, entry: UndoEntry, pages: list[UndoPage]) -> TakeBackAnswer:
    """Predicts the result for a dry run. Checking a job costs half as much as undoing it, so only
    the first PREDICTED_MAX jobs are checked."""
    count, codes_by_job = (
        sum(page.jobs for page in pages if page.kind != "followed"),
        dict[int, int](),
    )
    scanned = 0
    for page in pages if is_dry_run_reliable(pages) else ():
        scanned += page.jobs
        if scanned > PREDICTED_MAX:
            break
        await next_slice()
        await node.raft.between_entries()
        if _is_in_undo_log(node, page):
            codes = predict_unrestorable(node.raft.state, page)
            count -= len(codes) if page.kind != "followed" else 0
            codes_by_job |= codes
    return TakeBackAnswer(count, entry.lost, _items(node, codes_by_job))


def _is_in_undo_log(node: NodeParts, page: UndoPage) -> bool:
    """Returns whether this part (page) of an undo record still exists. A concurrent request may
    have undone it.
    """
    return node.raft.state.tables.undo_log.pages.get(page.undo_id, {}).get(page.number) is page


def _group_pages(pages: list[UndoPage], parts: BulkParts) -> Iterator[list[UndoPage]]:
    """Groups the pages of one request so that small pages share a log entry. The first page goes
    alone, because it writes the audit entry for all of them."""
    yield pages[:1]
    page_group, jobs, total = list[UndoPage](), 0, 0
    for page in pages[1:]:
        if page_group and jobs + page.jobs > parts.jobs:
            yield page_group
            page_group, jobs = [], 0
        if total >= JOBS_AT_ONCE:
            break
        page_group.append(page)
        jobs, total = jobs + page.jobs, total + page.jobs
    if page_group:
        yield page_group


def _answer(node: NodeParts, undo_id: int, undone: int, waiting: list[UndoPage]) -> TakeBackAnswer:
    """Builds the response. `waiting` holds the pages that another try may still restore."""
    log, stopping = node.raft.state.tables.undo_log, node.raft.state.tables.stopping.by_job
    unrestorable_pages = [
        page for page in log.pages.get(undo_id, {}).values() if page.kind == "left"
    ]
    count = sum(page.jobs for page in unrestorable_pages)
    if entry := log.entries.get(undo_id):
        # A full log drops pages but keeps the entry's counts. Only the pages count follow-up jobs.
        count = max(count, entry.left) + entry.lost
    count += sum(page.jobs for page in waiting)
    codes_by_job = dict[int, int]()
    for page in waiting:
        if len(codes_by_job) < REPORTED_JOBS_MAX and page.kind == "cancelled":
            for job_id in page.before_image().letters.jobs.ids:
                is_stopping = job_id in stopping
                codes_by_job[job_id] = Rejected.IN_USE if is_stopping else Rejected.JOB_OVER
        elif len(codes_by_job) < REPORTED_JOBS_MAX and page.kind == "replayed":
            codes_by_job |= dict.fromkeys(ids_in(bytes(page.data)), int(Rejected.FINISHED))
    for page in unrestorable_pages:
        if len(codes_by_job) < REPORTED_JOBS_MAX:
            codes_by_job |= page.codes()
    return TakeBackAnswer(undone, count, _items(node, codes_by_job))


def _items(node: NodeParts, codes_by_job: dict[int, int]) -> list[ItemResult]:
    live, items = node.raft.state.tables.jobs, list[ItemResult]()
    for job_id, code in islice(codes_by_job.items(), REPORTED_JOBS_MAX):
        why = (
            REPLAYED_REASON
            if code == Rejected.UNDONE and job_id in live
            else NOT_RESTORED_REASONS[code]
        )
        items.append(ItemResult(str(job_id), False, None, *why))
    return items


class _Part(NamedTuple):
    page: UndoPage
    before_image: BeforeImage | None  # of cancelled jobs
    command: Undo


async def _prepare(node: NodeParts, plan: UndoPlan, page: UndoPage) -> _Part | None:
    if not _is_in_undo_log(node, page):
        return None
    before_image = page.before_image() if page.kind == "cancelled" else None
    return _Part(page, before_image, await plan.command(page, before_image))


async def _undo_page(node: NodeParts, plan: UndoPlan, part: _Part) -> None:
    """Restores the jobs in one part (page) of an undo record."""
    page, before_image, command = part
    is_cancelled = page.kind == "cancelled"
    for _ in range(TRIES_MAX):
        require_follow_ups(node.raft.state, command)
        async with reserve_job_quota(node, page.jobs if is_cancelled else 0):
            result = await node.proposer.propose(command)
        if result is Rejected.STALE_VERSION:
            command = await plan.command(page, before_image)
            continue
        is_gone = result is Rejected.UNKNOWN  # A concurrent request undid it first.
        if isinstance(result, Rejected) and not is_gone:
            raise problem_from_rejection(result, about=command)
        return
    detail = "The jobs kept changing. Repeat the undo to restore the remaining jobs."
    raise ProblemError("conflict", detail)


async def _completed_dependencies(
    node: NodeParts, ask_peers: PeerStatuses, before_image: BeforeImage
) -> list[int]:
    """Returns the dependencies and interrupted calls of these jobs that have completed since. Only
    the history has them, and a node that joined recently must ask its peers."""
    live, completed, missing = node.raft.state.tables.jobs, list[int](), list[str]()
    dependencies = {i for row in before_image.waits for i in row.open}
    calls = {i for row in before_image.functions for i in interrupted_calls(row).values()}
    ended = [i for i in sorted(dependencies | calls) if i not in live]
    completed += sorted(calls.difference(ended, dependencies))  # They may yet complete.
    for job_id in ended:
        try:
            view = await find_job(node, job_id)
        except NotInLocalHistoryError:
            missing.append(str(job_id))
        except ProblemError:
            continue
        else:
            completed += [job_id] if view.state == lifecycle.COMPLETED else []
    if missing:
        found = await ask_peers(missing)
        completed += [int(i) for i, item in found.items() if item.status == "completed"]
    return completed
