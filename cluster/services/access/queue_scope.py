"""Confines a queue-scoped key to its own queues, as if no other queues existed.

A route's `RequiredPermission` in `role_permissions` decides whether such a key may use the route at
all.
"""

from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.machine import views
from cluster.machine.commands import (
    Command,
    ResumeSchedule,
    RetryJobs,
    StartBackfill,
    TriggerSchedule,
)
from cluster.machine.reducers.workflows.graph_replacement import new_plans
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import Callback
from cluster.machine.stored.jobs.tables.links import CALLBACKS
from cluster.machine.stored.schedules.commands import CancelBackfill
from cluster.machine.stored.workflows.commands import (
    MarkStep,
    RerunSteps,
    RerunWithGraph,
    RetryWorkflow,
)
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.machine.views import JobFilter
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant
from cluster.services.base.errors import ProblemError

ANY = "*"


def queue_access_error(queue: str) -> ProblemError | None:
    """Returns the error to raise if the caller may not use this queue, and otherwise None."""
    principal = PRINCIPAL.get()
    if principal.sees(queue):
        return None
    detail = f"this key is not for queue {queue!r:.250}, but for {_listed(principal.queues)}"
    likely_queues = [name for name in principal.queues if name.partition(".")[2] in (queue, ANY)]
    if likely_queues and not principal.tenant and "." not in queue:
        tenant = min(likely_queues).partition(".")[0]
        detail += (
            f". The key belongs to no tenant, so it must name queues in full. Write "
            f"{f'{tenant}.{queue}'!r:.250}, or use a key made with `--tenant {tenant}`"
        )
    return ProblemError("forbidden", detail)


def require_queue_access(queue: str) -> None:
    """Raises ProblemError if the caller may not use this queue."""
    problem = queue_access_error(queue)
    if problem is not None:
        raise problem


def require_queue_filter(queue: str) -> None:
    """Checks the queue filter of a list like `require_queue_access`. An empty filter is always
    allowed."""
    if queue:
        require_queue_access(queue)


def restrict_to_visible(job_filter: JobFilter) -> JobFilter:
    """Narrows the filter to the caller's queues, so that the search skips other queues. Raises
    ProblemError if the filter names a forbidden queue."""
    require_queue_filter(job_filter.queue)
    visible = PRINCIPAL.get().visible_queues
    return (
        job_filter if visible is None or job_filter.queue else replace(job_filter, queues=visible)
    )


def served_queues(queues: Sequence[str]) -> tuple[str, ...]:
    """Returns the queues that a worker serves, with `*` replaced by the queues of its key. Raises
    ProblemError for a forbidden queue."""
    principal = PRINCIPAL.get()
    if principal.queues and ANY in queues:
        if principal.beginnings:
            raise ProblemError(
                "forbidden",
                "this API key is not for all queues, so the worker cannot serve `*`: name the "
                "queues that the worker serves",
            )
        return tuple(sorted(principal.queues))
    stored_names = tuple(map(with_tenant, queues))
    for queue in stored_names:
        require_queue_access(queue)
    return stored_names


def require_this_cell(node: NodeParts, queues: Sequence[str]) -> None:
    """Raises ProblemError if a queue lives in another cell, so that a worker would get no jobs."""
    if node.cells is not None:
        for problem in filter(None, map(node.cells.problem_with, queues)):
            raise problem


def is_any_elsewhere(node: NodeParts, names: Iterable[str]) -> bool:
    """Returns whether a name from a request belongs to a tenant of another cell. A fast path must
    leave such a request to the router."""
    cells = node.cells
    return cells is not None and any(cells.problem_with(with_tenant(name)) for name in names)


def may_see_worker(node: NodeParts, worker_id: int) -> bool:
    """Returns whether the worker exists and serves only queues that the caller may use."""
    view = views.worker(node.raft.state, worker_id)
    return view is not None and all(map(PRINCIPAL.get().sees, view.spec.queues))


def hide_invisible_ids(node: NodeParts, job_ids: Sequence[int | None]) -> list[int | None]:
    """Replaces the ids of live jobs and dead letters that the caller may not see with None."""
    principal, state = PRINCIPAL.get(), node.raft.state
    if not principal.queues:
        return list(job_ids)

    def is_visible(job_id: int) -> bool:
        queue = views.queue_of(state, job_id)
        return queue is None or principal.sees(queue)

    return [i if i is not None and is_visible(i) else None for i in job_ids]


def require_schedule_access(node: NodeParts, schedule_id: str) -> None:
    """Raises ProblemError if the schedule, or a step of its workflow, is in a queue that the caller
    may not use."""
    view = views.schedule(node.raft.state, schedule_id)
    if view is None:
        return
    steps = () if view.workflow is None else view.workflow.steps
    if not all(map(PRINCIPAL.get().sees, {view.spec.queue, *(step.spec.queue for step in steps)})):
        raise ProblemError(
            "forbidden",
            f"schedule {schedule_id!r:.130} uses a queue that this key is not for: choose another "
            "id, or use a key for all its queues",
        )


def _listed(queues: frozenset[str]) -> str:
    return ", ".join(sorted(queues))


# -- follow up queue scope -------------------------------------------------------------------------
# Prevents a queue-scoped key from starting follow-up jobs in other queues.
#
# A schedule, dead letter or workflow in the key's own queues may have follow-up jobs that a key
# with more rights put into other queues. Running it again would start those jobs too.


def follow_up_queues(work: object) -> Iterator[str]:
    """Yields the queues of all follow-up jobs, at any depth, of a job, a schedule or a workflow
    step."""
    for field in ("on_success", "on_failure", "undo"):
        follow_up: Callback | None = getattr(work, field, None)
        if follow_up is not None:
            yield follow_up.spec.queue
            yield from follow_up_queues(follow_up)


def require_follow_ups(state: State, command: Command) -> None:
    """Raises ProblemError if the command starts work with a follow-up job in a queue that the
    request's key is not for."""
    principal = PRINCIPAL.get()
    for work in _started_by(state, command) if principal.queues else ():
        if isinstance(work, StepPlan) and not principal.sees(work.spec.queue):
            raise ProblemError(
                "forbidden",
                "The workflow has a step in a queue that this key is not for. Use a key that "
                "includes the queues of all its steps.",
            )
        if not all(map(principal.sees, follow_up_queues(work))):
            raise ProblemError(
                "forbidden",
                "This would start a follow-up job in a queue that this key is not for. Use a key "
                "that includes the queues of `on_success`, `on_failure` and `undo`.",
            )


def _started_by(state: State, command: Command) -> Iterator[object]:
    tables = state.tables
    if isinstance(command, TriggerSchedule | StartBackfill | ResumeSchedule | CancelBackfill):
        yield tables.schedule_links.find(command.schedule_id)
        if (workflow := tables.schedule_workflows.find(command.schedule_id)) is not None:
            yield from workflow.steps
    elif isinstance(command, RetryJobs) and len(tables.callbacks):
        for job_id in command.job_ids:
            watchers = tables.watched.of(job_id)
            yield from (tables.callbacks.get(w.id) for w in watchers if w.kind == CALLBACKS)
    elif isinstance(command, RetryWorkflow | MarkStep):
        flow = tables.workflows.by_id.get(command.workflow_id)
        yield from flow.plans if flow is not None else ()
    elif isinstance(command, RerunSteps):
        for flow in map(tables.workflows.by_id.get, command.workflow_ids):
            yield from flow.plans if flow is not None else ()
            if flow is not None and isinstance(command, RerunWithGraph):
                yield from new_plans(state, flow, command)
