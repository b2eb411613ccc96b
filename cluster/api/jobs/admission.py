"""Whether a queue takes more jobs from who asks: decided here for every request that creates some,
be it one job, a batch or a run of a schedule."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from cluster.actors.services import Services
from cluster.api.access.principals import WHO
from cluster.api.access.queues import queue_problem
from cluster.api.access.tenants import shown
from cluster.api.access.usage import JobsQuota, jobs_quota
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
        if (problem := _problem(services, queue, count)) is not None:
            problems[queue] = problem
        if not number % QUEUES_AT_ONCE:
            yield
    return problems


def admit(services: Services, wanted: Mapping[str, int]) -> None:
    """Raises the problem of the first queue that does not take its jobs."""
    for problem in at_once(refusals(services, wanted)).values():
        raise problem


def quotas_of(services: Services, wanted: Mapping[str, int], jobs: int) -> list[JobsQuota]:
    """The bounds that hold also for requests which come at the same time: those that people have
    set for queues, and that of the tenant, for all of its `jobs`. They are in one order for
    everybody, so that no two wait for each other."""
    own = jobs_quota(services, jobs) if WHO.get().tenant else None
    quotas = [] if own is None else [own]
    controls = services.raft.state.tables.controls.queues
    for queue in sorted(controls.keys() & wanted.keys()) if controls else ():
        if bound := controls[queue].jobs_max:
            room = partial(_room, services, queue, wanted[queue], bound)
            quotas.append(JobsQuota(f"queue {queue}", wanted[queue], room))
    return quotas


@asynccontextmanager
async def room_in(services: Services, quotas: Iterable[JobsQuota]) -> AsyncIterator[None]:
    """For who is about to make jobs wait. Raises ProblemError if there is no room for them."""
    async with AsyncExitStack() as rooms:
        for quota in quotas:
            await rooms.enter_async_context(services.under_way.booked(*quota))
        yield


def _room(services: Services, queue: str, count: int, maximum: int) -> int:
    pending = views.pending_in_queue(services.raft.state, queue)
    if pending + count > maximum:
        raise _full(queue, pending, count, maximum)
    return maximum - pending


def _problem(services: Services, queue: str, count: int) -> ProblemError | None:
    """The key is for other queues, there is no memory, or the queue is full."""
    if (problem := queue_problem(queue)) is not None:
        return problem
    overload = services.proposer.overload
    if overload.stage == STAGE_MAX:
        text = "the cluster has too much to do, and takes no new jobs for a while"
        raise ProblemError("too_busy", text, retry_after_s=overload.retry_after_s)
    state, maximum = services.raft.state, services.settings.queue_jobs_max
    pending = views.pending_in_queue(state, queue)
    if services.vitals.memory.is_warned and (reason := _shortage(services, queue, pending + count)):
        return ProblemError("memory_full", f"{reason}; nothing was applied")
    if maximum == QUEUE_JOBS_MAX:
        maximum = min(maximum, services.vitals.queue_jobs_max)
    bound = views.control(state, "queue", queue).jobs_max
    maximum = min(maximum, bound) if bound else maximum
    return None if pending + count <= maximum else _full(queue, pending, count, maximum)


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
