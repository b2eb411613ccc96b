"""Takes jobs from ready queues with the real matcher, but without a log or an event loop."""

from collections.abc import Sequence
from types import SimpleNamespace

from cluster.actors.dispatch.available_worker_index import DispatchPools, WorkerShare
from cluster.actors.dispatch.matching import Matcher
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.workers.session import Session
from cluster.machine.state import State
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.tables import Job


def all_shares(matcher: Matcher, jobs_max: int = 1_000) -> list[WorkerShare]:
    """Run passes until no worker can take another job."""
    shares = matcher.run_pass(jobs_max)
    while matcher.has_more_work:
        shares += matcher.run_pass(jobs_max)
    return shares


class Taker:
    def __init__(self, ready: ReadyQueues, state: State) -> None:
        headroom = Headroom(lambda: state, lambda: state.now_ms)
        ready.watch(state, headroom)
        self._pools = DispatchPools()
        self._session = Session(1, None, 0, 0)
        registry = SimpleNamespace(capacity=self._pools, sessions={})
        self._matcher = Matcher(SimpleNamespace(state=state, now_ms=0), registry, ready, headroom)

    def take(
        self, count: int, queues: Sequence[str] = ("*",), tasks: Sequence[str] = ("mail",)
    ) -> list[Job]:
        self._pools.admit(self._session, WorkerSpec("w", 1, tuple(queues), tuple(tasks)))
        self._session.credit = count
        jobs = [job for share in all_shares(self._matcher) for job in share.jobs]
        self._session.credit = 0
        return jobs
