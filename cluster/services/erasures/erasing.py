"""Carries out an erasure, and lists past erasures.

A tenant's keys see only that tenant's erasures, so they do not see an erasure that a key without a
tenant has made with `--tenant`.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

from cluster.actors.history.cluster_reads import UNSEARCHED
from cluster.actors.node_parts import NodeParts
from cluster.actors.payloads.tenant_key_cache import NO_TENANT
from cluster.actors.proposals.audit_context import SIGNER
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.reducers.broker.records import records_of
from cluster.machine.reducers.cells import directory
from cluster.machine.reducers.erasures.views import erasures
from cluster.machine.reducers.tenants.views import is_tenant
from cluster.machine.stored.erasures.commands import EraseWork, RequestScrub
from cluster.machine.stored.erasures.rows import Erasure
from cluster.machine.stored.jobs import lifecycle
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.proposing import propose
from cluster.services.base.errors import ProblemError
from cluster.services.base.job_ids import job_id_of
from cluster.services.base.pagination import items_fitting_page
from cluster.services.base.parameters import PageQuery
from cluster.services.base.times import time_field
from cluster.services.erasures import large_files, related_work
from cluster.services.erasures.decision import decide
from cluster.services.erasures.selection import Selection, Work
from cluster.services.jobs.bulk_parts import BulkParts
from cluster.services.jobs.lookup_and_listing import decode_cursor, encode_cursor
from quorate.wire.base import Page
from quorate.wire.erasures import (
    EraseAnswer,
    EraseFilter,
    EraseRequest,
    ErasureView,
    NotErased,
)

WORK_PER_COMMAND = 1_000
SILENT = (
    "it does not answer, and may have jobs that the leader has dropped for space; start the node "
    "or remove it, and erase again"
)
CELERY_RESULT = "celery-task-meta-"  # Celery's name for a result ends with this and the task's id.


async def list_erasures(node: NodeParts, query: PageQuery) -> Page[ErasureView]:
    limit = query.limit
    rows = [*islice(visible_erasures(node, decode_cursor(query.cursor)), limit + 1)]
    items = await items_fitting_page(node, map(_view, rows[:limit]))
    return Page(items, encode_cursor(items[-1].number) if len(items) < len(rows) else None)


def visible_erasures(node: NodeParts, after: int) -> Iterator[Erasure]:
    rows = erasures(node.raft.state).after(after)
    if not (tenant := PRINCIPAL.get().tenant):
        return rows
    own = [row for row in rows if row.tenant == tenant]
    deletion = max((row.number for row in own if row.deletes_tenant), default=0)
    return (row for row in own if row.number > deletion)


def _view(row: Erasure) -> ErasureView:
    return ErasureView(
        number=row.number,
        at=time_field(row.at_ms),
        deleted_tenant=row.tenant if row.deletes_tenant else None,
        jobs=[*map(str, row.job_ids)],
        workflows=[*map(str, row.workflow_ids)],
        pending_files=[*map(large_files.address_of, row.files)],
        shared_files=[*map(large_files.address_of, row.shared_files)],
    )


async def erase(node: NodeParts, request: EraseRequest, kind: str) -> EraseAnswer:
    unsearched = set[str]()
    token = UNSEARCHED.set(unsearched)
    try:
        return await _search_and_erase(node, request, kind, unsearched)
    finally:
        UNSEARCHED.reset(token)


async def _search_and_erase(
    node: NodeParts, request: EraseRequest, kind: str, unsearched: set[str]
) -> EraseAnswer:
    named = {str(each): job_id_of(each) for each in request.ids or ()}
    selection = Selection(node, {}, None)
    if request.filter is not None:
        selection = await _matches(node, request.filter, kind)
    elif kind == "workflow":
        await selection.add_workflows(filter(None, named.values()))
    else:
        await selection.add_jobs(filter(None, named.values()))
    await selection.add_children()
    missing = {text: each for text, each in named.items() if each not in selection.work}
    named_ids = {*filter(None, named.values())}
    search = related_work.DescendantSearch(node, named_ids, only_workflows=kind == "workflow")
    if request.descendants:
        await search.add_to(selection)
    erased, left = await decide(node, selection)
    descendants = [] if request.descendants else await search.listed(selection)
    not_found = await _not_found(node, missing, kind)
    descendants += await search.outside_tenant(selection, {named[e.id] or 0 for e in not_found})
    if not request.keep_descendants:
        listed_ids = {each.id for each in left}
        left += (each for each in descendants if each.id not in listed_ids)
    left += await related_work.matching_schedules(node, selection)
    left += not_found
    left += await _assign_files(node, erased)
    if request.filter is not None:
        left += _omitted_cells(node)
    left += (NotErased(each, "member", "not_searched", SILENT) for each in sorted(unsearched))
    files = {each for work in erased for each in work.files}
    number = None
    request_number = None
    if not request.dry_run:
        # The parts have a fixed size, because each command reads all undo data.
        pace = BulkParts(node, WORK_PER_COMMAND)
        for start in range(0, len(erased), WORK_PER_COMMAND):
            command = await _command(node, erased[start : start + WORK_PER_COMMAND])
            number = (await propose(node, command)).number
            await pace.after_part()
        request_number = (await propose(node, RequestScrub())).number
        in_use = {each.id: each for each in await large_files.still_in_use(node, sorted(files))}
        left = [*(each for each in left if each.id not in in_use), *in_use.values()]
    return EraseAnswer(
        complete=not left,
        jobs=[str(each.id) for each in reversed(erased) if each.kind == "job"],
        workflows=[str(each.id) for each in reversed(erased) if each.kind == "workflow"],
        files=sorted(files - {each.id for each in left}),
        left=left,
        erasure=number,
        dry_run=request.dry_run,
        related=descendants if request.keep_descendants else [],
        request=request_number,
    )


async def _matches(node: NodeParts, wanted: EraseFilter, kind: str) -> Selection:
    """Selects within one tenant, because `user=42` is another person in each tenant."""
    own = PRINCIPAL.get().tenant
    tenant = wanted.tenant or own or NO_TENANT
    if tenant != (own or NO_TENANT) and (own or not is_tenant(node.raft.state, tenant)):
        detail = f"this API key sees no tenant {tenant} here; check the name, the key and the cell"
        raise ProblemError("conflict", detail)
    selection = Selection(node, wanted.metadata, tenant)
    await selection.add_matches(only_workflows=kind == "workflow")
    if not (own or wanted.tenant) and selection.matching_tenants - {NO_TENANT}:
        names = ", ".join(sorted(selection.matching_tenants))
        raise ProblemError(
            "conflict",
            f"nothing was erased, because the filter matches work of these tenants: {names}; "
            "name the person's tenant with --tenant (`tenant` in the SDK and the filter)",
        )
    return selection


async def _not_found(node: NodeParts, ids: dict[str, int | None], kind: str) -> list[NotErased]:
    """Reports the ids that no earlier erasure explains, so that a repeated request succeeds."""
    if not ids:
        return []
    unknown = set(ids.values())
    slicer = TimeSlicer(node.clock)
    for row in [*visible_erasures(node, 0)]:
        unknown.difference_update(row.job_ids if kind == "job" else row.workflow_ids)
        await slicer.step()
    other = "workflow" if kind == "job" else "job"
    detail = f"no {kind} with this id is kept; for a {other}, run `quorate {other}s erase`"
    return [NotErased(text, kind, "not_found", detail) for text in ids if ids[text] in unknown]


def _omitted_cells(node: NodeParts) -> list[NotErased]:
    """Returns the other cells, unless the caller's key has chosen this cell."""
    if PRINCIPAL.get().tenant or PRINCIPAL.get().is_pinned:
        return []
    state = node.raft.state
    others = {row.name for row in directory.cells(state).active()} - {directory.own_cell(state)}
    detail = "a request covers one cell; pass `--cell all`, or append `@NAME` to the API key"
    return [NotErased(name, "cell", "not_searched", detail) for name in sorted(others)]


async def _assign_files(node: NodeParts, erased: Sequence[Work]) -> list[NotErased]:
    """Leaves each file only with the work that is erased last, so that no worker takes the file for
    shared between two commands. Returns the files that stay. A foreign file is recorded too, so
    that it is pending until the user reports its deletion."""
    last_users = {address: work for work in erased for address in work.files}
    erased_ids = {work.id for work in erased}
    slicer = TimeSlicer(node.clock)
    left = []
    for work in erased:
        work.files.clear()
    for address, work in last_users.items():
        obstacle = await large_files.obstacle_of(node, address, erased_ids)
        if obstacle is None or obstacle.reason == "foreign":
            work.files.append(address)
        if obstacle is not None:
            left.append(obstacle)
        await slicer.step()
    return left


async def _command(node: NodeParts, part: Sequence[Work]) -> EraseWork:
    return EraseWork(
        job_ids=[each.id for each in part if each.kind == "job"],
        workflow_ids=[each.id for each in part if each.kind == "workflow"],
        parent_ids=sorted({each.parent_id for each in part} - {0}),
        cache_keys={each.id: each.cache_key for each in part if each.cache_key},
        broker_records=await _celery_results(node, part),
        files=tuple(large_files.recorded(address) for each in part for address in each.files),
        tenant=PRINCIPAL.get().tenant,
        by=SIGNER.get(),
        unique_keys=await _keys_to_keep(node, part),
    )


async def _keys_to_keep(node: NodeParts, part: Sequence[Work]) -> dict[int, str]:
    """Returns the unique keys that the end of this work may have freed, by the holder's id. Other
    keys stay out of the log, because a key may be personal data too."""
    state = node.raft.state
    uniques, flows = state.tables.uniques, state.tables.workflows.by_id
    records = [(each.unique_key, uniques.get(each.unique_key)) for each in part if each.unique_key]
    if evicted := {each.id for each in part if each.kind == "workflow" and each.id not in flows}:
        slicer = TimeSlicer(node.clock)
        for items in uniques.items_in_parts():  # Only the key's record has the key of such a run.
            records += [(key, record) for key, record in items if record.job_id in evicted]
            await slicer.step()
    ids, dead_ends = {each.id for each in part}, (lifecycle.FAILED, lifecycle.CANCELLED)
    return {
        record.job_id: key
        for key, record in records
        if record is not None and record.job_id in ids and record.end in dead_ends
    }


async def _celery_results(node: NodeParts, part: Sequence[Work]) -> list[str]:
    """Returns the names of these jobs' records in Celery's result backend."""
    owner_of = node.data_keys.owner_of
    tasks = {(owner_of(each.queue), each.celery_task_id) for each in part if each.celery_task_id}
    if not tasks:
        return []
    slicer = TimeSlicer(node.clock)
    names = []
    for name in [*records_of(node.raft.state).by_name]:
        if (name.partition(".")[0] or NO_TENANT, name.partition(CELERY_RESULT)[2]) in tasks:
            names.append(name)
        await slicer.step()
    return names
