"""Fills a node with very many objects of every kind, which can make cheap requests expensive."""

from collections.abc import Callable

from cluster.machine.commands import Command, JobGroup, PutSchedule, SubmitJobs
from cluster.machine.stored.alerts.commands import SetAlert
from cluster.machine.stored.alerts.rows import Alert
from cluster.machine.stored.hooks.commands import SendEvent
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import AMOUNT_SCALE, Wants
from cluster.machine.stored.jobs.rows import JobSpec, KeySet
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.locks.commands import AcquireLock
from cluster.machine.stored.queues.commands import SetControl
from cluster.machine.stored.tenants.commands import SetQuotas
from cluster.machine.stored.tenants.rows import Tenant
from quorate.node import Node

MANY = 100_000  # Objects of each kind that has no lower limit. Each job has its own tag.
QUEUES = 10_000
TENANTS = 1_000
AT_ONCE = 1_000  # Commands per proposal.
FAR_MS = 1 << 42


def name(n: int) -> str:
    """Return the nth name. The names are deliberately not in sorted order."""
    return f"n{n * 7_919 % MANY:05}"


def _tenant(n: int) -> str:
    return f"t{n % TENANTS}"


def _job(n: int) -> Command:
    queue = f"{_tenant(n)}.{name(n % QUEUES)}"
    spec = JobSpec(name(n % QUEUES), queue=queue, tags=(name(n),))
    return SubmitJobs([JobGroup(spec, [b"null"], FAR_MS if n % 2 else 0)])


def _dead(n: int) -> Command:
    """Return the submission of a job that expires immediately."""
    spec = JobSpec("dead", queue="dead", tags=(name(n),))
    return SubmitJobs([JobGroup(spec, [b"null"], expires_at_ms=1)])


def _wants(n: int) -> Wants:
    """Return requirements that no worker meets: an absent host, or too much memory."""
    if n % 2:
        return Wants((("memory", n * AMOUNT_SCALE),))
    return Wants(requires=(("host", name(n)),), prefers=(("zone", name(n)),))


def _schedule(n: int) -> Command:
    spec = JobSpec("t", tags=(name(n),))
    return PutSchedule(name(n), spec, b"null", "0 0 1 1 *", 0, FAR_MS + n)


CROWDS: tuple[tuple[int, Callable[[int], Command]], ...] = (
    (MANY, _job),
    (MANY, _dead),
    (MANY, _schedule),
    (MANY, lambda n: SetLimit("key", "customer", name(n), concurrency=1)),
    (MANY, lambda n: AcquireLock(name(n), "somebody", FAR_MS)),
    (MANY, lambda n: SendEvent(name(n), b"null", FAR_MS)),
    (TENANTS, lambda n: SetQuotas(Tenant(_tenant(n), jobs_max=MANY))),
    (TENANTS, lambda n: SetAlert(name(n), Alert(name(n), "waiting", MANY, "queue", "*"))),
    (QUEUES // 2, lambda n: SetControl("queue", name(n), note="full")),
    (QUEUES // 2, lambda n: SetControl("task", name(n), paused=True)),
)


async def fill(node: Node, share: float = 1.0) -> None:
    for count, command in CROWDS:
        for start in range(0, int(count * share), AT_ONCE):
            numbers = range(start, min(start + AT_ONCE, int(count * share)))
            await node.parts.proposer.propose_all([command(n) for n in numbers])
    for start in range(0, int(QUEUES * share), AT_ONCE):
        numbers = range(start, min(start + AT_ONCE, int(QUEUES * share)))
        jobs = SubmitJobs([JobGroup(JobSpec("placed"), [b"null"] * len(numbers))])
        keys = KeyJobs([KeySet((), _wants(n)) for n in numbers], [*range(1, len(numbers) + 1)])
        await node.parts.submissions.submit_command(jobs, keys)
