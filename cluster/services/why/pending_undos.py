"""Explains what the undos of a caller or a workflow wait for, and which of them have failed."""

from collections.abc import Callable

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.reducers.durable.outlasting_jobs import unfinished_job
from cluster.machine.state import State
from cluster.machine.stored.durable.tables.loose_ends import UNCOVERED, UNDOING
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.views import JobView
from cluster.services.access.principals import PRINCIPAL
from cluster.services.jobs.failed_undos import FailedUndo, failed_undos_about
from quorate.wire.jobs import Obstacle, Why

JOBS_EXPLAINED_MAX = 5


def with_pending_undos(node: NodeParts, why: Why, explain_job: Callable[[JobView], Why]) -> Why:
    """Puts the undos of the job or workflow that `why` explains in front of that explanation."""
    state = node.raft.state
    job_id = int(why.job_id)
    failed = sorted({*failed_undos_about(state, job_id)})[:JOBS_EXPLAINED_MAX]
    obstacles = [_failure(state, each, job_id) for each in failed]
    for row in state.tables.loose_ends.of_owner(job_id):
        job = unfinished_job(state, row)
        view = None if job is None else views.job(state, job.id)
        if view is not None:
            obstacles.append(_obstacle(view, row.kind == UNDOING, explain_job))
        elif row.kind == UNCOVERED:
            text = (
                f"job {row.job_id} was ended while it waited, and has completed work that no undo "
                f"covers: see `quorate jobs steps {row.job_id}`"
            )
            obstacles.append(Obstacle("undo", text, "yours"))
        if len(obstacles) >= JOBS_EXPLAINED_MAX:
            break
    if not obstacles:
        return why
    text = "; ".join([*(each.detail for each in obstacles), why.explanation])
    return replace(why, explanation=text, obstacles=[*obstacles, *why.obstacles])


def _failure(state: State, undo: FailedUndo, explained_id: int) -> Obstacle:
    """Names no step, because every role may read this."""
    if undo.job_id == undo.owner_id:
        subject = "the undo of one of its steps"
    elif undo.job_id == explained_id:
        owner = "workflow" if undo.owner_id in state.tables.workflows.by_id else "job"
        subject = f"it is the undo of a step of {owner} {undo.owner_id}, and"
    else:
        subject = f"the undo of one of its steps, job {undo.job_id},"
    text = (
        f"{subject} has failed, so that step's effect remains: run "
        f"`quorate jobs retry {undo.job_id}`"
    )
    return Obstacle("undo_failed", text, "yours")


def _obstacle(view: JobView, is_undo: bool, explain_job: Callable[[JobView], Why]) -> Obstacle:
    label = f"job {view.id}"
    details = ""
    is_visible = PRINCIPAL.get().sees(view.spec.queue)
    if is_visible:
        label += f" ({view.spec.name})"
    if is_visible:
        details = f" [{explain_job(view).explanation}]"
    status = lifecycle.STATUS[view.state]
    if is_undo:
        return Obstacle("undo", f"its undo, {label}, is {status}{details}")
    return Obstacle("undo", f"its undos wait for the end of {label}, which is {status}{details}")
