"""/v1/undo: lists the bulk operations that can be undone, and undoes them."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import islice
from typing import Any

from cluster.actors.proposals.audit_context import one_entry
from cluster.actors.services_for_api import Services
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.role_permissions import READ_QUEUE, SUBMIT_QUEUE
from cluster.api.access.tenant_name_prefixes import without_tenant
from cluster.api.endpoint_framework import Call, Query, ReadQuery, Routes
from cluster.api.errors import ProblemError, refusal
from cluster.api.http.forwarding import SESSION
from cluster.api.job_rendering import time_field
from cluster.api.jobs.admission import reserve_job_quota
from cluster.api.jobs.finished_job_peer_lookup import NotInLocalHistoryError, statuses
from cluster.api.jobs.lookup_and_listing import find_job
from cluster.api.jobs.write_route_helpers import (
    BULK_TIMEOUT_S,
    COST_PER_S,
    propose,
    throttle_bulk,
)
from cluster.api.undo.begin_undoable_operation import NEEDS, is_own
from cluster.machine.command_results import Rejected
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.storage.operations import restore_cost
from cluster.machine.undo.before_image import BeforeImage, ids_in
from cluster.machine.undo.deleted_schedules import schedule_of
from cluster.machine.undo.job_restoration import can_foresee, predict_unrestorable
from cluster.machine.undo.log import Undo, UndoEntry, UndoLog, UndoPage
from quorate.wire.base import Items
from quorate.wire.bulk_operations import ItemResult
from quorate.wire.undo import TakeBackAnswer, TakeBackRequest, UndoableView, UndoId

JOBS_AT_ONCE = 10_000
PART_JOBS = 500
NAMED_MAX = 1_000
LISTED_MAX = 500
PREDICTED_MAX = 2_000

LEFT: dict[int, tuple[str, str]] = {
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
    Rejected.TENANT_DELETED: ("tenant_deleted", "its tenant has been deleted since"),
    Rejected.CALLED: (
        "gone_on",
        "a durable function had called it: the function calls it again if it was "
        "restored too, and otherwise has continued without it",
    ),
}
REPLAYED = (
    "gone_on",
    "other jobs have waited for it since its replay, so it will still run unless cancelled",
)

routes = Routes("undo", {"undo_id": UndoId})


def _log(services: Services) -> UndoLog:
    return services.raft.state.tables.undo_log


def _view(log: UndoLog, entry: UndoEntry) -> UndoableView:
    pages = log.pages.get(entry.id, {}).values() if entry.action == "delete schedule" else ()
    names = (without_tenant(schedule_of(page.data).id) for page in pages if page.kind == "schedule")
    return UndoableView(
        str(entry.id), time_field(entry.at_ms), entry.action, entry.by, entry.jobs, entry.undone,
        entry.lost, entry.left, next(names, None),
    )  # fmt: skip


def _find(call: Call[Any, Any]) -> UndoEntry:
    """Returns the requested undo record. Raises ProblemError, and treats a record that the caller
    may not see as unknown."""
    entry = _log(call.services).entries.get(int(call.path("undo_id")))
    if entry is None or not is_own(entry):
        raise refusal(Rejected.UNKNOWN, about=_log(call.services))
    if not PRINCIPAL.get().may(NEEDS.get(entry.action, SUBMIT_QUEUE)):
        raise ProblemError(
            "forbidden",
            f"this API key may not {entry.action}, so it may not undo that operation either",
        )
    return entry


@routes.add(
    "GET", "/v1/undo", "List the operations that can be undone, newest first", need=READ_QUEUE
)
async def list_undo(call: Call[None, ReadQuery]) -> Items[UndoableView]:
    own = [entry for entry in _log(call.services).entries.values() if entry.jobs and is_own(entry)]
    log = _log(call.services)
    return Items([_view(log, entry) for entry in own[: -LISTED_MAX - 1 : -1]])


@routes.add(
    "POST",
    "/v1/undo/{undo_id}",
    "Undo a bulk operation",
    need=SUBMIT_QUEUE,
    problems=("unknown_undo",),
    forward_timeout_s=BULK_TIMEOUT_S,
)
async def undo(call: Call[TakeBackRequest, Query]) -> TakeBackAnswer:
    """Restores everything that has not changed since the operation. Follow-up jobs that the
    operation triggered are cancelled unless they have started. If the request is interrupted, send
    it again."""
    services, entry, log = call.services, _find(call), _log(call.services)
    pages = log.open_pages(entry.id)
    if call.body.dry_run:
        return await _dry_run(services, entry, pages)
    with one_entry(entry.jobs, services.raft.feature_level) as report_count:
        for some in _group_pages(pages):
            began_ms = services.clock.monotonic_ms()
            durations_s = await asyncio.gather(*(_take_back(call, page) for page in some))
            report_count((0,))
            if entry.jobs > PART_JOBS:
                await throttle_bulk(services, sum(durations_s), began_ms)
    undone = log.entries[entry.id].undone if entry.id in log.entries else 0
    pages = log.open_pages(entry.id)
    # Some jobs depend on jobs that were just restored.
    if any(page.tried < undone for page in pages):
        return TakeBackAnswer(undone, more=True)
    return _answer(services, entry.id, undone, pages)


async def _dry_run(services: Services, entry: UndoEntry, pages: list[UndoPage]) -> TakeBackAnswer:
    """Predicts the result for a dry run. Checking a job costs half as much as undoing it, so only
    the first PREDICTED_MAX jobs are checked."""
    count, named = sum(page.jobs for page in pages if page.kind != "followed"), dict[int, int]()
    scanned = 0
    for page in pages if can_foresee(pages) else ():
        scanned += page.jobs
        if scanned > PREDICTED_MAX:
            break
        await asyncio.sleep(0)
        await services.raft.between_entries()
        if _is_in_undo_log(services, page):
            codes = predict_unrestorable(services.raft.state, page)
            count -= len(codes) if page.kind != "followed" else 0
            named |= codes
    return TakeBackAnswer(count, entry.lost, _items(services, named))


def _is_in_undo_log(services: Services, page: UndoPage) -> bool:
    """Returns whether this part (page) of an undo record still exists. A concurrent request may
    have undone it.
    """
    return _log(services).pages.get(page.undo_id, {}).get(page.number) is page


def _group_pages(pages: list[UndoPage]) -> Iterator[list[UndoPage]]:
    """Groups the pages of one request so that small pages share a log entry. The first page goes
    alone, because it writes the audit entry for all of them."""
    yield pages[:1]
    some, jobs, total = list[UndoPage](), 0, 0
    for page in pages[1:]:
        if some and jobs + page.jobs > PART_JOBS:
            yield some
            some, jobs = [], 0
        if total >= JOBS_AT_ONCE:
            break
        some.append(page)
        jobs, total = jobs + page.jobs, total + page.jobs
    if some:
        yield some


def _answer(
    services: Services, undo_id: int, undone: int, waiting: list[UndoPage]
) -> TakeBackAnswer:
    """Builds the response. `waiting` holds the pages that another try may still restore."""
    log, stopping = _log(services), services.raft.state.tables.stopping.by_job
    over = [page for page in log.pages.get(undo_id, {}).values() if page.kind == "left"]
    count, named = sum(page.jobs for page in (*over, *waiting)), dict[int, int]()
    for page in waiting:
        if len(named) < NAMED_MAX and page.kind == "cancelled":
            for job_id in page.before_image().letters.jobs.ids:
                is_stopping = job_id in stopping
                named[job_id] = Rejected.IN_USE if is_stopping else Rejected.JOB_OVER
        elif len(named) < NAMED_MAX and page.kind == "replayed":
            named |= dict.fromkeys(ids_in(page.data), int(Rejected.FINISHED))
    for page in over:
        if len(named) < NAMED_MAX:
            named |= page.codes()
    return TakeBackAnswer(undone, count, _items(services, named))


def _items(services: Services, named: dict[int, int]) -> list[ItemResult]:
    live, items = services.raft.state.tables.jobs, list[ItemResult]()
    for job_id, code in islice(named.items(), NAMED_MAX):
        why = REPLAYED if code == Rejected.UNDONE and job_id in live else LEFT[code]
        items.append(ItemResult(str(job_id), False, None, *why))
    return items


async def _take_back(call: Call[TakeBackRequest, Query], page: UndoPage) -> float:
    """Restores the jobs in one part (page) of an undo record. Returns the minimum seconds that this
    should take under full load, so that the caller can throttle.
    """
    services, is_cancelled = call.services, page.kind == "cancelled"
    if not _is_in_undo_log(services, page):
        return 0.0
    before_image = page.before_image() if is_cancelled else None
    completed = await _completed(call, before_image) if before_image else []
    turn_s = restore_cost(services.raft.state, page.jobs, before_image) / COST_PER_S
    async with reserve_job_quota(services, page.jobs if is_cancelled else 0):
        try:
            await propose(services, Undo(page.undo_id, page.number, completed))
        except ProblemError as problem:
            if problem.code != "unknown_undo":  # A concurrent request undid it first.
                raise
    return turn_s


async def _completed(call: Call[TakeBackRequest, Query], before_image: BeforeImage) -> list[int]:
    """Returns the dependencies of these jobs that have completed since. Only the history has them,
    and a node that joined recently must ask its peers."""
    services = call.services
    live, completed, missing = services.raft.state.tables.jobs, list[int](), list[str]()
    for job_id in sorted({i for row in before_image.waits for i in row.open if i not in live}):
        try:
            view = await find_job(services, job_id)
        except NotInLocalHistoryError:
            missing.append(str(job_id))
        except ProblemError:
            continue
        else:
            completed += [job_id] if view.state == lifecycle.COMPLETED else []
    if missing:
        found = await statuses(call.request, services, call.request.app[SESSION], missing)
        completed += [int(i) for i, item in found.items() if item.status == "completed"]
    return completed
