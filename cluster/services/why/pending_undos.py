"""Explains what the undos of a caller or a workflow wait for."""

from collections.abc import Callable

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.durable.loose_ends import UNCOVERED, UNDOING
from cluster.machine.durable.outlasting_jobs import awaited_job
from cluster.machine.jobs import lifecycle
from cluster.machine.views import JobView
from cluster.services.access.principals import PRINCIPAL
from quorate.wire.jobs import Obstacle, Why

JOBS_EXPLAINED_MAX = 5


def with_pending_undos(node: NodeParts, why: Why, explain_job: Callable[[JobView], Why]) -> Why:
    """Puts the undos of the job or workflow that `why` explains in front of that explanation."""
    state = node.raft.state
    obstacles = list[Obstacle]()
    for row in state.tables.loose_ends.of_owner(int(why.job_id)):
        job = awaited_job(state, row)
        view = None if job is None else views.job(state, job.id)
        if view is not None:
            obstacles.append(_obstacle(view, row.kind == UNDOING, explain_job))
        elif row.kind == UNCOVERED:
            text = (
                f"job {row.job_id} was ended while it waited, and has completed work that no undo "
                f"covers: see `quorate jobs steps {row.job_id}`"
            )
            obstacles.append(Obstacle("undo", text, "yours"))
        if len(obstacles) == JOBS_EXPLAINED_MAX:
            break
    if not obstacles:
        return why
    text = "; ".join([*(each.detail for each in obstacles), why.explanation])
    return replace(why, explanation=text, obstacles=[*obstacles, *why.obstacles])


def _obstacle(view: JobView, is_undo: bool, explain_job: Callable[[JobView], Why]) -> Obstacle:
    label = f"job {view.id}"
    details = ""
    is_visible = PRINCIPAL.get().sees(view.spec.queue)
    if is_visible:
        label += f" ({view.spec.name})"
    if view.state == lifecycle.FAILED:
        text = f"its undo, {label}, has failed: run `quorate jobs retry {view.id}`"
        return Obstacle("undo", text, "yours")
    if is_visible:
        details = f" [{explain_job(view).explanation}]"
    status = lifecycle.STATUS[view.state]
    if is_undo:
        return Obstacle("undo", f"its undo, {label}, is {status}{details}")
    return Obstacle("undo", f"its undos wait for the end of {label}, which is {status}{details}")
