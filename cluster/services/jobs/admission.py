"""Admission control: decides whether a queue accepts more jobs from the caller. Single jobs,
batches and schedule runs all use this check."""

from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from functools import partial

from msgspec.structs import replace

from cluster.actors.errors import NoRoom
from cluster.actors.node_parts import NodeParts
from cluster.actors.proposals.quota_reservations import QuotaDemand, QuotaRefusal
from cluster.actors.storage.room_gate import IS_FROM_JOB, NEW_JOBS
from cluster.machine import views
from cluster.machine.base.yielding_generators import Yielding, run_to_end
from cluster.machine.commands import JobGroup, MixedGroup
from cluster.machine.stored.jobs.rows import PRIORITY_MIN
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.queue_scope import queue_access_error
from cluster.services.access.quota_enforcement import jobs_quota
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import ProblemError, problem_from_exception
from cluster.settings import Settings
from quorate.wire.load_shedding import STAGE_MAX

QUEUE_REFUSALS_MAX = 10_000

QUEUE_JOBS_MAX = Settings().queue_jobs_max  # the default value of the setting
QUEUES_AT_ONCE = 64  # Queues checked between yields. A batch may name thousands.


def count_by_queue(groups: Iterable[JobGroup]) -> dict[str, int]:
    """Counts the jobs that the groups would add to each queue."""
    jobs_by_queue: dict[str, int] = {}
    for group in groups:
        queue = group.spec.queue
        jobs_by_queue[queue] = jobs_by_queue.get(queue, 0) + len(group.payloads)
    return jobs_by_queue


def admission_errors(
    node: NodeParts, jobs_by_queue: Mapping[str, int]
) -> Yielding[dict[str, ProblemError]]:
    """Returns an error for each queue that cannot accept its number of jobs in `jobs_by_queue`."""
    problems: dict[str, ProblemError] = {}
    for number, (queue, count) in enumerate(jobs_by_queue.items(), 1):
        if (problem := admission_error(node, queue, count)) is not None:
            if problem.code == "not_ready":
                raise problem  # Clients repeat a request, but not one job of a batch.
            problems[queue] = problem
        if not number % QUEUES_AT_ONCE:
            yield
    return problems


def admit(node: NodeParts, jobs_by_queue: Mapping[str, int]) -> None:
    """Raises the error of the first queue that cannot accept its jobs."""
    for problem in run_to_end(admission_errors(node, jobs_by_queue)).values():
        raise problem


def admit_call(node: NodeParts, queue: str) -> None:
    """Does what `admit` does, for one job that a running function waits for."""
    if problem := queue_access_error(queue) or capacity_error(node, queue, 1, is_awaited=True):
        raise problem


def ahead_of_backlog[Work: JobGroup | StepPlan](
    node: NodeParts, works: list[Work], *, is_awaited: bool = False
) -> list[Work]:
    """Gives the top priority to the groups or steps that a job submits to a full node. Behind the
    backlog, they would fill the reserve before the first of them had run."""
    if (is_awaited or IS_FROM_JOB.get()) and node.room.is_full():
        return [_most_urgent(work) for work in works]
    return works


def _most_urgent[Work: JobGroup | StepPlan](work: Work) -> Work:
    spec = replace(work.spec, priority=PRIORITY_MIN)
    if isinstance(work, MixedGroup):
        return replace(work, spec=spec, priorities=bytes([PRIORITY_MIN]) * len(work.priorities))
    return replace(work, spec=spec)


def quotas_of(node: NodeParts, jobs: int, jobs_by_queue: Mapping[str, int]) -> list[QuotaDemand]:
    """Returns the quotas to reserve, so that concurrent requests cannot exceed them together.

    These are the configured limits on the tenant's `jobs` and on the queues in `jobs_by_queue`. The
    default queue limit is not reserved: it only protects memory, where a small excess is
    harmless.
    """
    principal, controls = PRINCIPAL.get(), node.raft.state.tables.controls.queues
    tenant_quota = jobs_quota(node, principal, jobs) if principal.tenant and jobs else None
    quotas = [] if tenant_quota is None else [tenant_quota]
    limited_queues: Iterable[str] = jobs_by_queue
    if node.settings.queue_jobs_max == QUEUE_JOBS_MAX:
        controlled_queues = controls.keys() & jobs_by_queue.keys() if controls else ()
        limited_queues = (
            [queue for queue in controlled_queues if controls[queue].jobs_max]
            if controlled_queues
            else ()
        )
    for queue in limited_queues:
        count = jobs_by_queue[queue]
        quotas.append(
            QuotaDemand(f"queue {queue}", count, partial(_remaining_capacity, node, queue, count))
        )
    return quotas


def reserve_job_quota(
    node: NodeParts, jobs: int, jobs_by_queue: Mapping[str, int] | None = None
) -> AbstractAsyncContextManager[None]:
    """Returns a context manager that reserves quota for `jobs` more pending jobs of the tenant.
    Entering it raises ProblemError if a quota is exhausted.

    `jobs_by_queue` counts the jobs that are submitted or moved to each queue. It omits jobs that
    return through a retry, undo or rollback, because a queue never rejects a job that it accepted
    before.
    """
    return node.quota_reservations.reserved(quotas_of(node, jobs, jobs_by_queue or {}))


def _remaining_capacity(node: NodeParts, queue: str, count: int) -> int:
    state, maximum = node.raft.state, node.settings.queue_jobs_max
    control = state.tables.controls.queues.get(queue)
    if control and 0 < control.jobs_max < maximum:
        maximum = control.jobs_max
    pending = views.pending_in_queue(state, queue)
    if pending + count > maximum:
        raise _refuse_as_full(node, queue, pending, count, maximum)
    return maximum - pending


def admission_error(node: NodeParts, queue: str, count: int) -> ProblemError | None:
    """Returns an error if the API key may not use the queue, space is short, or the queue is full.
    Raises too_busy at the highest overload stage."""
    return queue_access_error(queue) or capacity_error(node, queue, count)


def capacity_error(
    node: NodeParts, queue: str, count: int, is_awaited: bool = False
) -> ProblemError | None:
    """Does what `admission_error` does, for a caller who may use the queue."""
    if node.cells is not None:
        problem: ProblemError | None = node.cells.problem_with(queue)
        if problem is not None:
            return problem
    overload = node.proposer.overload
    if overload.stage == STAGE_MAX:
        text = "the cluster is overloaded and temporarily rejects new jobs; try again later"
        raise ProblemError("too_busy", text, retry_after_s=overload.retry_after_s)
    state, maximum = node.raft.state, node.settings.queue_jobs_max
    if (control := state.tables.controls.queues.get(queue)) and control.jobs_max:
        maximum = min(maximum, control.jobs_max)
    pending = views.pending_in_queue(state, queue)
    if node.room.is_short and (problem := _room_error(node, queue, count, is_awaited)):
        return problem
    if pending + count <= maximum:
        return None
    return _refuse_as_full(node, queue, pending, count, maximum)


def _refuse_as_full(
    node: NodeParts, queue: str, pending: int, count: int, maximum: int
) -> ProblemError:
    """Records the refusal for the list of problems, and returns its error."""
    refusals = node.queue_refusals
    refusals.pop(queue, None)
    refusals[queue] = QuotaRefusal(maximum, count, node.clock.monotonic_ms())
    if len(refusals) > QUEUE_REFUSALS_MAX:
        del refusals[next(iter(refusals))]
    return ProblemError(
        "queue_full",
        f"queue {queue!r} has {pending} pending jobs; with {count} more it would exceed its "
        f"maximum of {maximum}",
    )


def _room_error(node: NodeParts, queue: str, count: int, is_awaited: bool) -> ProblemError | None:
    """Asks the proposer's gate in advance, so that a batch loses only the jobs of this queue."""
    is_from_job = is_awaited or IS_FROM_JOB.get()
    error = node.room.refusal(NEW_JOBS, {queue: count}, is_from_job=is_from_job)
    if isinstance(error, NoRoom) and error.large_queue:
        text = f"{error}. Queue {without_tenant(queue)!r} has a large part of the jobs"
        return ProblemError(error.code, text)
    return None if error is None else problem_from_exception(error)
