"""Reads the results of a map step's items from their workflow.

Either way, a reader gets one result for each completed item, or an error.
"""

from typing import Annotated

from msgspec import Meta

from cluster.actors.node_parts import NodeParts
from cluster.machine.workflows.job_tags import results_tag
from cluster.machine.workflows.step_readiness import why_outputs_are_lost
from cluster.services.base.errors import ProblemError
from cluster.services.base.name_validation import validation_error
from cluster.services.base.parameters import PageQuery
from cluster.services.jobs.items_of_map_steps import (
    cursor_after,
    find_map_step,
    read_items,
    was_rerun,
)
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
        raise ProblemError(
            "conflict",
            f"No step receives the item results of step {query.step}, so the workflow does not "
            f"keep them. List the jobs with the tag {results_tag(flow, flow.plans[index])}.",
        )
    if why := why_outputs_are_lost(state, flow, index):
        raise ProblemError("conflict", why)
    reruns = flow.reruns.get(index, 0)
    results, has_more = await read_items(node, flow, index, query)
    items = [wire.ItemResult(n, str(job_id), output) for n, job_id, output in results]
    return Page(items, cursor_after(results[-1], reruns) if has_more else None)
