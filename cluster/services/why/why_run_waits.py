"""Explains a workflow run by the jobs of its unfinished steps."""

from collections.abc import Callable

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.job_tags import results_tag
from cluster.machine.stored.workflows.rows import RUNNING, Workflow
from cluster.machine.views import JobFilter, JobView
from cluster.services.access.principals import PRINCIPAL
from cluster.services.jobs.lookup_and_listing import list_jobs_page
from cluster.services.jobs.stopped_jobs import stopped_item
from quorate.wire.jobs import Obstacle, Why

STEPS_EXPLAINED_MAX = 10


def visible_run(node: NodeParts, run_id: int) -> Workflow | None:
    """Returns the run, if there is one and the caller may use the queues of all its steps."""
    flow = node.raft.state.tables.workflows.by_id.get(run_id)
    sees = PRINCIPAL.get().sees
    return flow if flow and all(sees(plan.spec.queue) for plan in flow.plans) else None


async def explain_run(
    node: NodeParts, flow: Workflow, explain_job: Callable[[JobView], Why]
) -> Why:
    pairs = zip(flow.plans, flow.steps, strict=True)
    begun = [(plan, step) for plan, step in pairs if step.state == RUNNING]
    stopped = node.raft.state.tables.functions.declarations.diverged
    begun.sort(key=lambda pair: pair[1].job_id not in stopped)
    texts, obstacles = list[str](), list[Obstacle]()
    for plan, step in begun[:STEPS_EXPLAINED_MAX]:
        job = views.job(node.raft.state, step.job_id)
        if plan.is_group:  # One waiting item stands for all.
            waiting = JobFilter("pending", tag=results_tag(flow, plan))
            items, _ = await list_jobs_page(node, waiting, 0, 1)
            job = stopped_item(node.raft.state, waiting.tag) or next(iter(items), None)
        if job is not None:
            why = explain_job(job)
            texts.append(f"step {plan.id} (job {job.id}) is {why.status}: {why.explanation}")
            obstacles += why.obstacles
    texts.append(f"`quorate workflows show {flow.id}` lists its steps")
    text = f"it is a run of the workflow {flow.name}; {'; '.join(texts)}"
    return Why(str(flow.id), lifecycle.STATUS[flow.state], text, obstacles)
