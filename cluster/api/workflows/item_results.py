"""Reads the results of a map step's items: from the workflow, or as the jobs with the step's tag.

Either way, a reader gets one result for each completed item, or an error.
"""

from __future__ import annotations

import asyncio
from typing import Annotated

from msgspec import Meta

from cluster.actors.history.cluster_reads import HistoryRead, read_history
from cluster.actors.services_for_api import Services
from cluster.api.access.principals import PRINCIPAL
from cluster.api.access.role_permissions import READ_QUEUE
from cluster.api.endpoint_framework import ApiRequest, Routes
from cluster.api.errors import ProblemError
from cluster.api.jobs import lookup_and_listing as listing
from cluster.api.jobs.name_validation import validation_error
from cluster.api.shared_query_types import JobsQuery, PageQuery
from cluster.api.workflows.workflow_routes import find_workflow
from cluster.history.record_types import HistoryQuery
from cluster.machine.jobs.lifecycle import COMPLETED
from cluster.machine.views import JobFilter, JobView
from cluster.machine.workflows.item_results import BLOCK_ITEMS, ItemResult, read_block
from cluster.machine.workflows.job_tags import STEP_TAG, results_tag
from cluster.machine.workflows.step_readiness import why_outputs_are_lost
from cluster.machine.workflows.table import RUNNING, Workflow
from quorate.wire import jobs as job_wire
from quorate.wire import workflows as wire
from quorate.wire.base import Page

routes = Routes("workflows")

PAGE_BYTES = 1 << 20  # A page ends with the result that exceeds this.
JOBS_PER_READ = 200


class ResultsQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    step: Annotated[str, Meta(description="The id of a step with `each`.")] = ""
    reruns: Annotated[
        Annotated[int, Meta(ge=0)] | None,
        Meta(description="Answers 409 unless the step was rerun exactly this often."),
    ] = None


@routes.add(
    "GET",
    "/v1/workflows/{workflow_id}/results",
    "List the results of a step's completed items, in item order",
    need=READ_QUEUE,
    problems=("conflict",),
)
async def list_results(call: ApiRequest[None, ResultsQuery]) -> Page[wire.ItemResult]:
    """A workflow keeps these results if a later step receives them or fans out over them."""
    services, query = call.services, call.query
    await services.raft.between_entries()
    state = services.raft.state
    flow = state.tables.workflows.by_id[find_workflow(services, call.path("workflow_id")).id]
    if (index := _map_step(flow, query.step)) is None:
        raise validation_error(
            "/step", f"Workflow {flow.id} has no step {query.step[:100]!r} with `each`."
        )
    if query.reruns not in (None, flow.reruns.get(index, 0)):
        raise _was_rerun(flow, index)
    if index not in state.tables.workflows.graphs[flow.id].items_needed:
        raise ProblemError(
            "conflict",
            f"No step receives the item results of step {query.step}, so the workflow does not "
            f"keep them. List the jobs with the tag {results_tag(flow, flow.plans[index])}.",
        )
    if why := why_outputs_are_lost(state, flow, index):
        raise ProblemError("conflict", why)
    reruns = flow.reruns.get(index, 0)
    results, has_more = await _read(services, flow, index, query)
    items = [wire.ItemResult(n, str(job_id), output) for n, job_id, output in results]
    return Page(items, _cursor_after(results[-1], reruns) if has_more else None)


def _map_step(flow: Workflow, step_id: str) -> int | None:
    return next((n for n, p in enumerate(flow.plans) if p.id == step_id and p.is_group), None)


def _was_rerun(flow: Workflow, index: int) -> ProblemError:
    return ProblemError(
        "conflict",
        f"Step {flow.plans[index].id} of workflow {flow.id} was rerun, so these item results no "
        "longer exist. Rerun the step that reads them.",
    )


def _cursor_after(result: ItemResult, reruns: int) -> str:
    return listing.make_cursor(b"r%d %d" % (reruns, result[0] + 1))


def _position(text: bytes) -> tuple[int, int]:
    reruns, start = map(int, text.split())
    return reruns, start


async def _read(
    services: Services, flow: Workflow, index: int, query: PageQuery
) -> tuple[list[ItemResult], bool]:
    """Returns the results of one page, and whether more may follow."""
    start = 0
    if query.cursor:
        reruns, start = listing.parse_cursor(query.cursor, b"r", _position)
        if reruns != flow.reruns.get(index, 0):
            raise _was_rerun(flow, index)
    stored = services.raft.state.tables.workflows.results.blocks(flow.id, flow.plans[index].id)
    blocks = [stored[n] for n in sorted(stored) if n >= start // BLOCK_ITEMS]
    results, size = list[ItemResult](), 0
    for block in blocks:
        pages = [
            each for each in block if each.block_number * BLOCK_ITEMS + max(each.offsets) >= start
        ]
        is_in_memory = all(isinstance(each.data, bytes) for each in pages)
        for result in (
            read_block(pages) if is_in_memory else await asyncio.to_thread(read_block, pages)
        ):
            if len(results) == query.limit or size > PAGE_BYTES:
                return results, True
            if result[0] >= start:
                results.append(result)
                size += len(result[2])
    return results, False


# -- the jobs with the tag of a step's summary ---------------------------------------------------


def _step_of(services: Services, job_filter: JobFilter) -> tuple[Workflow, int] | None:
    """Returns the map step whose results a listing asks for. A listing of all statuses counts only
    while a later step may be the caller, so that people can browse what is left of old runs."""
    table, match = services.raft.state.tables.workflows, STEP_TAG.match(job_filter.tag)
    if match is None or (flow := table.by_id.get(int(match[1]))) is None:
        return None
    index = _map_step(flow, match[2])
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
    services: Services, job_filter: JobFilter, query: JobsQuery
) -> Page[job_wire.JobView] | None:
    """Returns a page of the jobs that completed a step's items. Returns None if the listing asks
    for something else, or if the workflow has not recorded these jobs."""
    found, tag = _step_of(services, job_filter), job_filter.tag
    if found is None or job_filter != JobFilter("completed", tag=tag):
        return None
    flow, index = found
    step_id, reruns = flow.plans[index].id, flow.reruns.get(index, 0)
    if not (flow.steps[index].keeps_items and flow.steps[index].completed):
        return None
    await services.raft.between_entries()
    results, has_more = await _read(services, flow, index, query)
    ids = [job_id for _, job_id, _ in results]
    rows: dict[int, JobView] = {}
    while missing := [each for each in ids if each not in rows]:  # Retried items have later ids.
        read = HistoryRead(
            "list",
            query=HistoryQuery("completed", tag=tag),
            before=max(missing) + 1,
            limit=len(missing),
            bytes_max=listing.PAGE_BYTES_MAX,
        )
        for row in (await read_history(services, read)).rows:
            if row.job_id in missing:
                rows[row.job_id] = listing.finished_view(row)
                listing.cut_to_preview(services, [rows[row.job_id]], query.preview)
        if max(missing) not in rows:
            raise _incomplete(flow, step_id)
        size = sum(map(listing.view_bytes, rows.values()))
        while size > listing.PAGE_BYTES_MAX and len(ids) > 1:  # A later page has the last items.
            has_more = True
            if (dropped := rows.pop(ids.pop(), None)) is not None:
                size -= listing.view_bytes(dropped)
    jobs = [rows[each] for each in ids]
    count = listing.count_fitting_page(jobs)
    cursor = _cursor_after(results[count - 1], reruns) if has_more or count < len(jobs) else None
    return Page([listing.job_response(services, job) for job in jobs[:count]], cursor)


async def require_all_items(services: Services, job_filter: JobFilter) -> None:
    """Raises ProblemError if the history had too few or too many results for a listing that has
    reached its end."""
    if (found := _step_of(services, job_filter)) is None:
        return
    flow, index = found
    plan, step = flow.plans[index], flow.steps[index]
    least = step.completed
    if step.marked and step.state == COMPLETED and not least:
        raise ProblemError("conflict", why_outputs_are_lost(services.raft.state, flow, index))
    if not least <= await count_results(services, job_filter.tag, plan.spec.name) <= step.completed:
        raise _incomplete(flow, plan.id)


async def count_results(services: Services, tag: str, task: str) -> int:
    """Counts a task's completed jobs with this tag in the history."""
    await services.raft.between_entries()
    query, before, count = HistoryQuery("completed", name=task, tag=tag), 0, 0
    while True:
        read = HistoryRead("list", query=query, before=before, limit=JOBS_PER_READ)
        if not (rows := (await read_history(services, read)).rows):
            return count
        count, before = count + len(rows), rows[-1].job_id
