"""Lists the jobs of a map step's items, in the order of the items."""

import asyncio
from collections.abc import Iterable

from cluster.actors.history.cluster_reads import HistoryRead, read_history
from cluster.actors.node_parts import NodeParts
from cluster.history.record_types import HistoryQuery
from cluster.machine.reducers.workflows.step_readiness import ITEMS_MAX, why_outputs_are_lost
from cluster.machine.stored.jobs.lifecycle import COMPLETED
from cluster.machine.stored.workflows.job_tags import STEP_TAG, results_tag
from cluster.machine.stored.workflows.rows import RUNNING, Workflow
from cluster.machine.stored.workflows.tables.item_results import (
    BLOCK_ITEMS,
    ItemResult,
    ResultPage,
    read_block,
)
from cluster.machine.views import JobFilter, JobView
from cluster.services.access.principals import PRINCIPAL
from cluster.services.base import pagination
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import JobsQuery, PageQuery
from cluster.services.jobs import lookup_and_listing
from quorate.wire import jobs as job_wire
from quorate.wire.base import Page

PAGE_BYTES = 1 << 20  # A page ends with the result that exceeds this.
JOBS_PER_READ = 200
SAMPLED_JOBS = 8  # Their size tells how many more jobs fit a page.


def find_map_step(flow: Workflow, step_id: str) -> int | None:
    return next((n for n, p in enumerate(flow.plans) if p.id == step_id and p.is_group), None)


def was_rerun(flow: Workflow, index: int) -> ProblemError:
    return ProblemError(
        "conflict",
        f"Step {flow.plans[index].id} of workflow {flow.id} was rerun, so these item results no "
        "longer exist. Rerun the step that reads them.",
    )


def cursor_after(result: ItemResult, reruns: int) -> str:
    return pagination.make_cursor(b"r%d %d" % (reruns, result[0] + 1))


def _position(text: bytes) -> tuple[int, int]:
    reruns, start = map(int, text.split())
    return reruns, start


def first_item(flow: Workflow, index: int, query: PageQuery) -> int:
    """Returns the index of the item at which a page starts."""
    if not query.cursor:
        return 0
    reruns, start = pagination.parse_cursor(query.cursor, b"r", _position)
    if reruns != flow.reruns.get(index, 0):
        raise was_rerun(flow, index)
    return start


async def read_items(
    node: NodeParts, flow: Workflow, index: int, query: PageQuery
) -> tuple[list[ItemResult], bool]:
    """Returns the results of one page, and whether more may follow."""
    start = first_item(flow, index, query)
    stored = node.raft.state.tables.workflows.results.blocks(flow.id, flow.plans[index].id)
    blocks = [stored[n] for n in sorted(stored) if n >= start // BLOCK_ITEMS]
    results: list[ItemResult] = []
    size = 0
    for block in blocks:
        pages, end = _next_pages(block, start, PAGE_BYTES - size)
        is_in_memory = all(isinstance(each.data, bytes) for each in pages)
        for result in (
            read_block(pages) if is_in_memory else await asyncio.to_thread(read_block, pages)
        ):
            if len(results) == query.limit or size > PAGE_BYTES:
                return results, True
            if start <= result[0] < end:
                results.append(result)
                size += len(result[2])
        if end < ITEMS_MAX:
            return results, True
    return results, False


def _next_pages(block: list[ResultPage], start: int, room: int) -> tuple[list[ResultPage], int]:
    """Returns the stored pages that have about `room` bytes of the results from item `start` on.
    Also returns the index of the first item that they lack, or ITEMS_MAX if they lack none."""
    first_index = block[0].block_number * BLOCK_ITEMS
    by_next_index = {}
    for page in block:
        if offsets := [offset for offset in page.offsets if first_index + offset >= start]:
            by_next_index[first_index + min(offsets)] = page
    pages: list[ResultPage] = []
    for index in sorted(by_next_index):
        if room < 0:
            return pages, index
        pages.append(by_next_index[index])
        room -= len(pages[-1].data)
    return pages, ITEMS_MAX


def _step_of(node: NodeParts, job_filter: JobFilter) -> tuple[Workflow, int] | None:
    """Returns the map step whose results a listing asks for. A listing of all statuses counts only
    while a later step may be the caller, so that people can browse what is left of old runs."""
    table, match = node.raft.state.tables.workflows, STEP_TAG.match(job_filter.tag)
    if match is None or (flow := table.by_id.get(int(match[1]))) is None:
        return None
    index = find_map_step(flow, match[2])
    if index is None or index not in table.graphs[flow.id].outcome_needed:
        return None
    plan, status = flow.plans[index], job_filter.status
    if job_filter.tag != results_tag(flow, plan) or not PRINCIPAL.get().sees(plan.spec.queue):
        return None
    is_read = status == "completed" or (not status and flow.state == RUNNING)
    return (flow, index) if is_read else None


def _incomplete(flow: Workflow, step_id: str) -> ProblemError:
    return ProblemError(
        "conflict",
        f"The job history does not have exactly one result for each completed item of step "
        f"{step_id}. Run `quorate workflows rerun {flow.id} --from {step_id}`. A step that "
        "receives the results as a list or a stream does not depend on the history.",
    )


async def jobs_in_item_order(
    node: NodeParts, job_filter: JobFilter, query: JobsQuery
) -> Page[job_wire.JobView] | None:
    """Returns a page of the jobs that completed a step's items. Returns None if the listing asks
    for something else, or if the workflow has not recorded these jobs."""
    found, tag = _step_of(node, job_filter), job_filter.tag
    if found is None or job_filter != JobFilter("completed", tag=tag):
        return None
    flow, index = found
    step_id, reruns = flow.plans[index].id, flow.reruns.get(index, 0)
    if not (flow.steps[index].keeps_items and flow.steps[index].completed):
        return None
    await node.raft.between_entries()
    results, has_more = await read_items(node, flow, index, query)
    jobs = await read_completed(node, tag, [job_id for _, job_id, _ in results], query.preview)
    if jobs is None:
        raise _incomplete(flow, step_id)
    count = lookup_and_listing.count_fitting_page(jobs)
    has_more = has_more or count < len(results)
    cursor = cursor_after(results[count - 1], reruns) if has_more else None
    return Page([lookup_and_listing.describe_job(node, job) for job in jobs[:count]], cursor)


async def read_completed(
    node: NodeParts, tag: str, job_ids: Iterable[int], preview: int = 0
) -> list[JobView] | None:
    """Reads as many of these jobs from the history as fit a page. Returns None if one is lost."""
    ids = [*job_ids]
    jobs: list[JobView] = []
    size = 0
    count = SAMPLED_JOBS
    while size <= pagination.PAGE_BYTES_MAX and (part := ids[len(jobs) :][:count]):
        if (found := await _read_from_last(node, tag, part, preview)) is None:
            return None
        for job in found:
            size += lookup_and_listing.view_bytes(job)
            if size <= pagination.PAGE_BYTES_MAX or not jobs:
                jobs.append(job)
        count = (pagination.PAGE_BYTES_MAX - size) * len(jobs) // max(size, 1) + 1
    return jobs


async def _read_from_last(
    node: NodeParts, tag: str, job_ids: list[int], preview: int
) -> list[JobView] | None:
    """Like `read_completed`, but it reads all the jobs, because the history lists the newest
    first. It keeps only a page of them in memory."""
    ids = [*job_ids]
    rows: dict[int, JobView] = {}
    while missing := {each for each in ids if each not in rows}:  # Retried items have later ids.
        read = HistoryRead(
            "list",
            query=HistoryQuery("completed", tag=tag),
            before=max(missing) + 1,
            limit=len(missing),
            bytes_max=pagination.PAGE_BYTES_MAX,
        )
        for row in (await read_history(node, read)).rows:
            if row.job_id in missing:
                rows[row.job_id] = lookup_and_listing.finished_view(row)
                lookup_and_listing.cut_to_preview(node, [rows[row.job_id]], preview)
        if max(missing) not in rows:
            return None
        size = sum(map(lookup_and_listing.view_bytes, rows.values()))
        while size > pagination.PAGE_BYTES_MAX and len(ids) > 1:  # A later page has the last items.
            if (dropped := rows.pop(ids.pop(), None)) is not None:
                size -= lookup_and_listing.view_bytes(dropped)
    return [rows[each] for each in ids]


async def require_all_items(node: NodeParts, job_filter: JobFilter) -> None:
    """Raises ProblemError if the history had too few or too many results for a listing that has
    reached its end."""
    if (found := _step_of(node, job_filter)) is None:
        return
    flow, index = found
    plan, step = flow.plans[index], flow.steps[index]
    least = step.completed
    if step.marked and step.state == COMPLETED and not least:
        raise ProblemError("conflict", why_outputs_are_lost(node.raft.state, flow, index))
    if (
        not least
        <= len(await completed_ids(node, job_filter.tag, plan.spec.name))
        <= step.completed
    ):
        raise _incomplete(flow, plan.id)


async def completed_ids(node: NodeParts, tag: str, task: str) -> list[int]:
    """Returns the ids of a task's completed jobs with this tag in the history, newest first."""
    await node.raft.between_entries()
    query = HistoryQuery("completed", name=task, tag=tag)
    ids: list[int] = []
    while True:
        read = HistoryRead("list", query=query, before=ids[-1] if ids else 0, limit=JOBS_PER_READ)
        if not (rows := (await read_history(node, read)).rows):
            return ids
        ids += [row.job_id for row in rows]
