"""Test rig that wires the leader's actors to a replica on a `ScriptedLog`, in virtual time."""

import asyncio
import functools
import random
from collections.abc import Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, cast

from cluster.actors.actor import Actor
from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.actors.dispatch.dispatcher import Dispatcher
from cluster.actors.dispatch.immediate_dispatch import ImmediateDispatch
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.proposals.proposer import ENTRIES_IN_FLIGHT_MAX, IN_FLIGHT_WAIT_S, Proposer
from cluster.actors.proposals.result_waiters import ResultWaiters
from cluster.actors.proposals.submission_merging import SubmissionBatcher
from cluster.actors.supervisor import Supervisor
from cluster.actors.workers.failure_detector import FailureDetector
from cluster.actors.workers.live_progress_and_logs import LiveJobOutput
from cluster.actors.workers.registry import WorkerRegistry
from cluster.consensus import ConsensusConfig, Role
from cluster.machine.base.command_results import Result, Submitted
from cluster.machine.commands import Command, DrainWorker, JobGroup, SubmitJobs
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.raft_state import RaftState
from quorate.testing.simulation.node_clock import SimClock
from quorate.testing.simulation.virtual_time_loop import run_virtual
from quorate.wire.frames.from_node import Assignment
from tests.scripted_node import ScriptedLog

LATENCY_S = 0.001
GRACE_MS, TTL_MS = 1_000, 3_000
SPEC = WorkerSpec("w", 4, ("default",), ("work",))


def virtual(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run an async test on the virtual loop."""

    @functools.wraps(test)
    def run(*arguments: Any, **named: Any) -> None:
        run_virtual(test(*arguments, **named))

    return run


def fail(reason: str) -> None:
    raise AssertionError(reason)


class FakeSink:
    """Keeps what the registry sends, in order."""

    def __init__(self) -> None:
        self.jobs: list[Assignment] = []
        self.events: list[tuple[str, Any]] = []

    def send_jobs(self, jobs: AssignedJobs) -> None:
        self.jobs += jobs.rows()
        self.events.append(("jobs", [(job.job_id, job.attempt) for job in jobs.rows()]))

    def send_cancel(self, attempts: list[tuple[int, int]]) -> None:
        self.events.append(("cancel", attempts))

    def send_woken(self, attempts: list[tuple[int, int]]) -> None:
        """Does nothing, because no durable function waits in these tests."""

    def send_stop(self, attempts: list[tuple[int, int]]) -> None:
        self.events.append(("stop", attempts))

    def send_slots(self, slots: int) -> None: ...

    def send_drain(self) -> None:
        self.events.append(("drain", None))

    def note_activity(self) -> None:
        self.events.append(("heard", None))

    def close_moved(self, leader_http: str | None) -> None:
        self.events.append(("moved", leader_http))

    def kinds(self) -> list[str]:
        return [kind for kind, _ in self.events]

    def ids(self) -> list[int]:
        return [job.job_id for job in self.jobs]


class Rig:
    """The parts of one node, without the API and the disk. Create it inside a running loop."""

    def __init__(
        self,
        level: int = HIGHEST_LEVEL,
        on_fatal: Callable[[str], None] = fail,
        *,
        fast_paths: bool = True,
    ) -> None:
        self.clock = SimClock(asyncio.get_running_loop())
        config = ConsensusConfig(
            "me", "me", (), Path("/nowhere"), on_fatal=on_fatal, fast_paths=fast_paths
        )
        self.raft = RaftState(config, self.clock, "me", cast(Any, self._make_log), level=level)
        self.ready = ReadyQueues()
        self.raft.on_effects(lambda effects, _: self.ready.feed(effects))
        self.raft.before_restored(self.ready.prepare)
        self.proposer = Proposer(self.raft)
        self.live = LiveJobOutput(self.raft, self.proposer)
        self.waiters = ResultWaiters(self.raft)
        self.registry = WorkerRegistry(
            self.raft, self.proposer, self.clock, self.live, GRACE_MS, random.Random(1)
        )
        self.dispatcher = Dispatcher(self.raft, self.proposer, self.registry, self.ready)
        self.immediate = ImmediateDispatch(
            self.raft, self.proposer, self.registry, self.ready, self.dispatcher, is_on=fast_paths
        )
        self.submissions = SubmissionBatcher(self.proposer, self.immediate)
        self.detector = FailureDetector(self.raft, self.proposer, self.registry, self.clock, TTL_MS)
        self.given_up: list[str] = []
        self.duties = Supervisor([], self.given_up.append)

    def _make_log(self, config: ConsensusConfig, machine: RaftState, on_role: Any) -> ScriptedLog:
        self.log = ScriptedLog(config, machine, on_role, LATENCY_S)
        return self.log

    async def lead(self, actors: Sequence[Actor] = ()) -> None:
        """Win an election, open the epoch, start `actors`."""
        self.log.become(Role.LEADER)
        await asyncio.sleep(2 * LATENCY_S)  # the epoch opens with one commit
        assert self.raft.is_leader
        self.duties = Supervisor(actors, self.given_up.append)
        self.duties.start()
        await asyncio.sleep(0)

    async def resign(self) -> None:
        self.log.become(Role.FOLLOWER)
        await self.duties.stopped()

    async def stall(self, command: Command | None = None) -> list[asyncio.Future[Result]]:
        """Stops commits and fills the window of in-flight entries, so later proposals must wait.
        Returns the futures of the stalled proposals."""
        self.log.held = True
        answers = []
        for _ in range(ENTRIES_IN_FLIGHT_MAX):
            answers.append(self.proposer.propose(command or DrainWorker(99)))
            await asyncio.sleep(IN_FLIGHT_WAIT_S)
        assert len(self.log.pending) == ENTRIES_IN_FLIGHT_MAX
        return answers

    async def submit(
        self, count: int = 1, spec: JobSpec | None = None, run_at_ms: int = 0, deadline_ms: int = 0
    ) -> int:
        """Submits `count` jobs and returns the id of the first."""
        payloads = [b"null"] * count
        group = JobGroup(spec or JobSpec("work"), payloads, run_at_ms, deadline_ms=deadline_ms)
        result = await self.proposer.propose(SubmitJobs([group]))
        assert isinstance(result, Submitted)
        return result.first

    async def worker(self, credit: int, spec: WorkerSpec = SPEC) -> tuple[int, FakeSink]:
        """A new worker with free slots."""
        sink = FakeSink()
        worker_id, _ = await self.registry.register(spec, 0, [], sink)
        self.registry.grant(worker_id, credit)
        return worker_id, sink

    def credit(self, worker_id: int) -> int:
        return self.registry.sessions[worker_id].credit
