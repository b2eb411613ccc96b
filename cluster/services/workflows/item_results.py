"""Reads the results of a map step's items from their workflow, or from the job history.

Either way, a reader gets one result for each completed item, or an error.
"""

from typing import Annotated

from msgspec import UNSET, Meta

from cluster.actors.node_parts import NodeParts
from cluster.machine.reducers.workflows.step_readiness import why_outputs_are_lost
from cluster.machine.stored.workflows.job_tags import results_tag
from cluster.machine.stored.workflows.rows import Workflow
from cluster.machine.stored.workflows.tables.item_results import (
    BLOCK_ITEMS,
    ItemResult,
    types_by_index,
)
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import validation_error
from cluster.services.base.parameters import PageQuery
from cluster.services.jobs.items_of_map_steps import (
    completed_ids,
    cursor_after,
    find_map_step,
    first_item,
    read_completed,
    read_items,
    was_rerun,
)
from cluster.services.jobs.rendering import NULL, output_json
from cluster.services.workflows.management import find_workflow
from quorate.wire import workflows as wire
from quorate.wire.base import Page


class ResultsQuery(PageQuery, forbid_unknown_fields=True, frozen=True):
    step: Annotated[str, Meta(description="The id of a step with `each`.")] = ""
    reruns: Annotated[
        Annotated[int, Meta(ge=0)] | None,
        Meta(description="Answers 409 unless the step was rerun exactly this often."),
    ] = None


async def list_results(
    node: NodeParts, workflow_id: str, query: ResultsQuery
) -> Page[wire.ItemResult]:
    await node.raft.between_entries()
    state = node.raft.state
    flow = state.tables.workflows.by_id[find_workflow(node, workflow_id).id]
    if (index := find_map_step(flow, query.step)) is None:
        raise validation_error(
            "/step", f"Workflow {flow.id} has no step {query.step[:100]!r} with `each`."
        )
    if query.reruns not in (None, flow.reruns.get(index, 0)):
        raise was_rerun(flow, index)
    if index not in state.tables.workflows.graphs[flow.id].items_needed:
        return await _from_history(node, flow, index, query)
    if why := why_outputs_are_lost(state, flow, index):
        raise ProblemError("conflict", why)
    reruns = flow.reruns.get(index, 0)
    blocks = state.tables.workflows.results.blocks(flow.id, flow.plans[index].id)
    results, has_more = await read_items(node, flow, index, query)
    numbers = {n // BLOCK_ITEMS for n, _, _ in results}
    types = types_by_index(page for number in numbers for page in blocks.get(number, ()))
    items = [
        wire.ItemResult(n, str(job_id), output, types.get(n) or UNSET)
        for n, job_id, output in results
    ]
    return Page(items, cursor_after(results[-1], reruns) if has_more else None)


async def _from_history(
    node: NodeParts, flow: Workflow, index: int, query: PageQuery
) -> Page[wire.ItemResult]:
    """Returns a page of results that no step receives, and that the workflow does not keep."""
    step = flow.steps[index]
    if not step.completed:
        if why := why_outputs_are_lost(node.raft.state, flow, index):
            raise ProblemError("conflict", why)
        return Page([], None)
    reruns = flow.reruns.get(index, 0)
    tag = results_tag(flow, flow.plans[index])
    read = read_items if step.keeps_items else _items_by_job_id
    results, has_more = await read(node, flow, index, query)
    jobs = await read_completed(node, tag, [job_id for _, job_id, _ in results])
    if jobs is None:
        raise _lost(flow, index)
    items = [
        wire.ItemResult(n, str(job.id), output_json(job.output), job.output_types or UNSET)
        for (n, _, _), job in zip(results, jobs, strict=False)
    ]
    has_more = has_more or len(jobs) < len(results)
    return Page(items, cursor_after(results[len(jobs) - 1], reruns) if has_more else None)


async def _items_by_job_id(
    node: NodeParts, flow: Workflow, index: int, query: PageQuery
) -> tuple[list[ItemResult], bool]:
    """Replaces `read_items` for a step that an earlier release started without recording its jobs.
    Their ids are in item order, unless a retry has given an item a new job."""
    plan = flow.plans[index]
    step = flow.steps[index]
    tag = results_tag(flow, plan)
    if not step.total == step.completed == step.created_jobs:
        raise ProblemError(
            "conflict",
            f"Workflow {flow.id} has not recorded the order of the items of step {plan.id}. List "
            f"the jobs with the tag {tag}, or rerun the step.",
        )
    start = first_item(flow, index, query)
    ids = sorted(await completed_ids(node, tag, plan.spec.name))
    if len(ids) != step.total:
        raise _lost(flow, index)
    end = min(start + query.limit, len(ids))
    return [(n, ids[n], NULL) for n in range(start, end)], end < len(ids)


def _lost(flow: Workflow, index: int) -> ProblemError:
    step_id = flow.plans[index].id
    return ProblemError(
        "unknown_job",
        f"The job history no longer has all item results of step {step_id}. To compute them "
        f"again, run `quorate workflows rerun {flow.id} --from {step_id}`.",
    )
