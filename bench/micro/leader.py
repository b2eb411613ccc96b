"""Microbenchmarks of the leader's dispatcher and proposer, with a log that commits immediately.

There is no disk, follower or socket, so a commit costs only its `apply`.
"""

import asyncio
import tempfile
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any, cast

from bench.micro import replay
from bench.micro.timing import Step, Work
from cluster.actors.dispatch.assignment_wire_format import AssignedJobs
from cluster.actors.dispatch.dispatcher import Dispatcher
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.proposals.proposer import Proposer
from cluster.actors.supervisor import Supervisor
from cluster.actors.workers.connection_types import WorkerSink
from cluster.actors.workers.live_progress_and_logs import LiveJobOutput
from cluster.actors.workers.registry import WorkerRegistry
from cluster.clock import Clock, SystemClock
from cluster.consensus import ConsensusConfig
from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.stored.jobs.commands import KeyColumns
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.raft_state import RaftState
from quorate.testing.node_without_raft import SingleNodeConsensus
from quorate.wire.frames import encode
from quorate.wire.frames.from_node import Jobs

GRACE_MS = 2_000
SMALL = 10  # Jobs per submission in the small-submission step.

Story = Callable[["Leader", int], Coroutine[Any, Any, Callable[[], Coroutine[Any, Any, None]]]]


def steps(jobs: int, folder: Path) -> list[Step]:
    return [
        Step("submit, proposed and applied, 1,000 at a time", jobs, _telling(_submit, jobs)),
        Step("assign: chosen, proposed, applied, framed", jobs, _telling(_assign, jobs)),
        Step("the same, of a queue with limits", jobs, _telling(_assign_limited, jobs)),
        Step("complete, proposed and applied, 1,000 at a time", jobs, _telling(_complete, jobs)),
        Step(
            "assign and complete, each with a key of its own",
            jobs // 10,
            _telling(_keyed, jobs // 10),
        ),
        Step(
            "the same, with a limit of one for each key", jobs // 10, _telling(_limited, jobs // 10)
        ),
        Step(f"submit and assign, {SMALL} at a time", jobs // 10, _telling(_trickle, jobs // 10)),
        Step("submit and assign, one at a time", jobs // 20, _telling(_single, jobs // 20)),
    ]


class CountingSink:
    """A worker connection that encodes and counts jobs, and lets a caller wait for a count."""

    def __init__(self) -> None:
        self.taken = 0
        self._wanted = 0
        self._enough = asyncio.Event()

    def send_jobs(self, jobs: AssignedJobs) -> None:
        like, rest = jobs.columns()
        for each in like:
            encode(each)
            self.taken += len(each.job_ids)
        if rest:
            encode(Jobs(rest))
            self.taken += len(rest)
        if self.taken >= self._wanted:
            self._enough.set()

    async def wait_for(self, count: int) -> None:
        self._wanted = count
        if self.taken < count:
            self._enough.clear()
            await self._enough.wait()


class Leader:
    """The parts of a leader node. Create it inside a running event loop."""

    def __init__(self, clock: Clock | None = None) -> None:
        config = ConsensusConfig("me", "me", (), Path(tempfile.gettempdir()))
        self.clock = clock = clock or SystemClock()
        self.raft = RaftState(
            config, clock, "me", cast(Any, SingleNodeConsensus), level=HIGHEST_LEVEL
        )
        self.ready = ReadyQueues()
        self.raft.on_effects(lambda effects, _: self.ready.feed(effects))
        self.proposer = Proposer(self.raft)
        live = LiveJobOutput(self.raft, self.proposer)
        self.registry = WorkerRegistry(self.raft, self.proposer, clock, live, GRACE_MS)
        self.dispatcher = Dispatcher(self.raft, self.proposer, self.registry, self.ready)
        self.duties = Supervisor([self.dispatcher], lambda actor: None)
        self.sink = CountingSink()
        self.worker_id = 0

    async def lead(self) -> None:
        opened = asyncio.Event()
        self.raft.on_leadership(lambda leads: opened.set())
        await self.raft.consensus.start()
        await opened.wait()
        self.duties.start()
        sink = cast(WorkerSink, self.sink)
        self.worker_id, _ = await self.registry.register(replay.WORKER, 0, [], sink)

    async def submit(self, count: int) -> None:
        await self.proposer.propose(SubmitJobs([JobGroup(replay.SPEC, [replay.PAYLOAD] * count)]))

    async def submit_all(self, jobs: int) -> None:
        for _ in range(jobs // replay.BATCH):
            await self.submit(replay.BATCH)

    async def submit_keyed(self, jobs: int) -> None:
        for start in range(0, jobs, replay.BATCH):
            count = min(replay.BATCH, jobs - start)
            group = JobGroup(replay.SPEC, [replay.PAYLOAD] * count)
            keyed = KeyColumns(("customer",), [[f"c{start + n}" for n in range(count)]])
            self.proposer.propose_together([(SubmitJobs([group]), None), (keyed, None)])
            await self.proposer.propose(SubmitJobs([]))

    async def run_all(self, jobs: int) -> None:
        """Assign and complete all jobs."""
        await self.assign_all(jobs)
        await self.complete_all(jobs)

    async def complete_all(self, jobs: int) -> None:
        for first in range(1, jobs + 1, replay.BATCH):
            ids = [*range(first, min(first + replay.BATCH, jobs + 1))]
            await self.registry.complete(self.worker_id, ids, [1] * len(ids), None, None)
        assert self.raft.state.totals.completed == jobs

    async def assign_all(self, jobs: int) -> None:
        self.registry.grant(self.worker_id, jobs)
        await self.sink.wait_for(jobs)


def _telling(story: Story, jobs: int) -> Callable[[], Work]:
    """Turn a scenario into a step. `story` sets up on its own loop, and returns the timed part."""

    def prepare() -> Work:
        runner = asyncio.Runner()

        async def begin() -> Callable[[], Coroutine[Any, Any, None]]:
            leader = Leader()
            await leader.lead()
            return await story(leader, jobs)

        timed = runner.run(begin())

        def work() -> None:
            # `runner.run` would add its signal handling, whose cost differs between Pythons.
            runner.get_loop().run_until_complete(timed())
            runner.close()

        return work

    return prepare


async def _submit(leader: Leader, jobs: int) -> Callable[[], Coroutine[Any, Any, None]]:
    return lambda: leader.submit_all(jobs)


async def _assign(leader: Leader, jobs: int) -> Callable[[], Coroutine[Any, Any, None]]:
    await leader.submit_all(jobs)
    return lambda: leader.assign_all(jobs)


async def _assign_limited(leader: Leader, jobs: int) -> Callable[[], Coroutine[Any, Any, None]]:
    """Assign under concurrency and rate limits that are never reached."""
    queue, most = replay.SPEC.queue, 1_000_000
    await leader.proposer.propose(SetLimit("queue", queue, "", most, rate_of(most, 1_000, most)))
    return await _assign(leader, jobs)


async def _complete(leader: Leader, jobs: int) -> Callable[[], Coroutine[Any, Any, None]]:
    await leader.submit_all(jobs)
    await leader.assign_all(jobs)
    return lambda: leader.complete_all(jobs)


async def _keyed(leader: Leader, jobs: int) -> Callable[[], Coroutine[Any, Any, None]]:
    await leader.submit_keyed(jobs)
    return lambda: leader.run_all(jobs)


async def _limited(leader: Leader, jobs: int) -> Callable[[], Coroutine[Any, Any, None]]:
    await leader.proposer.propose(SetLimit("key", "customer", "", 1))
    return await _keyed(leader, jobs)


def _in_steps(count: int) -> Story:
    async def story(leader: Leader, jobs: int) -> Callable[[], Coroutine[Any, Any, None]]:
        leader.registry.grant(leader.worker_id, jobs)

        async def timed() -> None:
            for done in range(0, jobs, count):
                await leader.submit(count)
                await leader.sink.wait_for(done + count)

        return timed

    return story


_trickle, _single = _in_steps(SMALL), _in_steps(1)
