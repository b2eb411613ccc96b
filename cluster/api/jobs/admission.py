"""Whether a queue takes more jobs from who asks: decided here for every request that creates some,
be it one job, a batch or a run of a schedule."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from functools import partial

from cluster.actors.proposals.under_way import Quota
from cluster.actors.services import Services
from cluster.api.access.principals import WHO
from cluster.api.access.queues import queue_problem
from cluster.api.access.tenants import shown
from cluster.api.access.usage import jobs_quota
from cluster.api.errors import ProblemError
from cluster.machine import views
from cluster.machine.base.steps import Steps, at_once
from cluster.machine.commands import JobGroup
from cluster.settings import Settings
from cluster.vitals.vitals import LAST_SHARE
from quorate.wire.overload import STAGE_MAX

QUEUE_JOBS_MAX = Settings().queue_jobs_max  # unless it is set
QUEUES_AT_ONCE = 64  # a batch may name thousands


def wanted_by(groups: Iterable[JobGroup]) -> dict[str, int]:
    """How many jobs each queue shall take."""
    wanted: dict[str, int] = {}
    for group in groups:
        queue = group.spec.queue
        wanted[queue] = wanted.get(queue, 0) + len(group.payloads)
    return wanted


def refusals(services: Services, wanted: Mapping[str, int]) -> Steps[dict[str, ProblemError]]:
    """Why queues do not take so many jobs more; those that do are not named."""
    problems: dict[str, ProblemError] = {}
    for number, (queue, count) in enumerate(wanted.items(), 1):
        if (problem := problem_with(services, queue, count)) is not None:
            problems[queue] = problem
        if not number % QUEUES_AT_ONCE:
            yield
    return problems


def admit(services: Services, wanted: Mapping[str, int]) -> None:
    """Raises the problem of the first queue that does not take its jobs."""
    for problem in at_once(refusals(services, wanted)).values():
        raise problem


def quotas_of(services: Services, jobs: int, wanted: Mapping[str, int]) -> list[Quota]:
    """The bounds that hold also for requests which come at the same time: those that people have
    set, for the tenant's `jobs` and for the queues in `wanted`. The bound that every queue has by
    itself guards the memory, where a few more do no harm, so nobody pays for booking it."""
    who, controls = WHO.get(), services.raft.state.tables.controls.queues
    own = jobs_quota(services, who, jobs) if who.tenant and jobs else None
    quotas = [] if own is None else [own]
    bounded: Iterable[str] = wanted
    if services.settings.queue_jobs_max == QUEUE_JOBS_MAX:
        named = controls.keys() & wanted.keys() if controls else ()
        bounded = [queue for queue in named if controls[queue].jobs_max] if named else ()
    for queue in bounded:
        count = wanted[queue]
        quotas.append(Quota(f"queue {queue}", count, partial(_room, services, queue, count)))
    return quotas


def room_for_jobs(
    services: Services, jobs: int, wanted: Mapping[str, int] | None = None
) -> AbstractAsyncContextManager[None]:
    """For who is about to give the tenant so many more pending `jobs`. Raises ProblemError if there
    is no room. `wanted` counts those that are submitted or moved to each queue. What comes back, by
    a retry, an undo or a rollback, was accepted once, and no queue refuses it."""
    return services.under_way.booked(quotas_of(services, jobs, wanted or {}))


def _room(services: Services, queue: str, count: int) -> int:
    pending, maximum = views.pending_in_queue(services.raft.state, queue), _maximum(services, queue)
    if pending + count > maximum:
        raise _full(queue, pending, count, maximum)
    return maximum - pending


def problem_with(services: Services, queue: str, count: int) -> ProblemError | None:
    """The key is for other queues, there is no memory, or the queue is full."""
    if (problem := queue_problem(queue)) is not None:
        return problem
    overload = services.proposer.overload
    if overload.stage == STAGE_MAX:
        text = "the cluster has too much to do, and takes no new jobs for a while"
        raise ProblemError("too_busy", text, retry_after_s=overload.retry_after_s)
    pending, maximum = views.pending_in_queue(services.raft.state, queue), _maximum(services, queue)
    if services.vitals.memory.is_warned and (reason := _shortage(services, queue, pending + count)):
        return ProblemError("memory_full", f"{reason}; nothing was applied")
    return None if pending + count <= maximum else _full(queue, pending, count, maximum)


def _maximum(services: Services, queue: str) -> int:
    maximum = services.settings.queue_jobs_max
    if maximum == QUEUE_JOBS_MAX:
        maximum = min(maximum, services.vitals.queue_jobs_max)
    bound = views.control(services.raft.state, "queue", queue).jobs_max
    return min(maximum, bound) if bound else maximum


def _full(queue: str, pending: int, count: int, maximum: int) -> ProblemError:
    return ProblemError(
        "queue_full",
        f"queue {queue!r} has {pending} pending jobs; with {count} more it would exceed its "
        f"maximum of {maximum}",
    )


def _shortage(services: Services, queue: str, jobs: int) -> str | None:
    """Why the leader has no memory for so many jobs of a queue, if so. The last of it is kept for
    queues that have taken little."""
    vitals, state = services.vitals, services.raft.state
    services.backlogs.refresh(state, services.clock)
    if not vitals.memory.is_out or (reason := vitals.refusal(views.job_count(state))) is None:
        return None
    if vitals.memory.share >= LAST_SHARE:
        return f"{reason} on the leader"
    if services.backlogs.is_large(queue, jobs):
        return f"{reason} on the leader, and queue {shown(queue)!r} has a large part of them"
    return None
