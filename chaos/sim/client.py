"""Simulated clients that submit jobs with idempotency keys, and cancel and retry jobs.

They repeat unanswered requests. The checkers compare the cluster with what it acknowledged to them.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.machine.base.command_results import PerJobCodes, Result, Submitted
from cluster.machine.commands import (
    CancelJobs,
    Command,
    JobGroup,
    RetryJobs,
    SubmitJobs,
)
from cluster.machine.stored.jobs.rows import JobSpec, RetrySpec
lazy from chaos.sim.snapshot_storage import SimNode
lazy from chaos.sim.world import World

CALL_TIMEOUT_S = 6.0
REQUEST_TTL_MS = 30 * 86_400_000
LOST_ANSWER_PROBABILITY = 0.02
QUEUES, TASKS = ("default", "mail"), ("work", "send")
RETRY = RetrySpec("exponential", 100, 2_000)
TIMEOUT_MS = 2_000


class Unanswered(Exception):
    """The request got no response, so its outcome is unknown."""


class SimClient:
    """A client that sends random requests until it is stopped."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.stopped = False
        self.task = world.loop.create_task(self._work(), name=name)
        self._requests = 0
        self._jobs: list[int] = []

    # -- calls -----------------------------------------------------------------------------------

    async def _call[T](self, node: SimNode, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """One request to one node. Raises Unanswered or what the registry and proposer raise."""
        world = self.world
        await asyncio.sleep(world.wire_s())
        if not node.alive or not world.reachable(node):
            raise Unanswered
        task = node.process.spawn(work())
        task.add_done_callback(_retrieve_exception)  # The caller may have stopped waiting.
        crashed, on_kill = world.loop.create_future(), node.process.on_kill
        on_kill[notify := partial(crashed.set_result, None)] = None
        await asyncio.wait([task, crashed], timeout=CALL_TIMEOUT_S, return_when="FIRST_COMPLETED")
        on_kill.pop(notify, None)
        if not task.done() or task.cancelled():
            raise Unanswered
        error = task.exception()
        await asyncio.sleep(world.wire_s())
        if not node.alive or world.rng.random() < LOST_ANSWER_PROBABILITY:
            raise Unanswered
        if error is not None:
            raise error
        return task.result()

    async def insist(self, command: Command) -> Result:
        """Propose a command until there is a response. The command must be safe to repeat."""
        while True:
            node = self._leader()
            try:
                return await self._call(node, partial(propose, node, command))
            except NotLeader, OutcomeUnknown, Overloaded, Unanswered:
                await asyncio.sleep(self.world.rng.uniform(0.02, 0.3))

    def _leader(self) -> SimNode:
        """Return the leader according to a random node, which may be wrong."""
        world = self.world
        asked = world.rng.choice(list(world.nodes.values()))
        leader_id = asked.raft.leader_id if asked.alive else None
        return world.nodes.get(leader_id or "", asked)

    # -- work ------------------------------------------------------------------------------------

    async def _work(self) -> None:
        rng = self.world.rng
        while not self.stopped:
            await asyncio.sleep(rng.expovariate(self.world.load))
            kind = rng.random()
            if kind < 0.6 or not self._jobs:
                await self._submit()
            elif kind < 0.8:
                await self._cancel()
            elif kind < 0.9:
                await self._revive()
            else:
                await self._wait()

    async def _submit(self) -> None:
        world, rng = self.world, self.world.rng
        self._requests += 1
        key = f"{self.name}-{self._requests}"
        count = 1 if rng.random() < 0.5 else rng.randint(2, 12)
        command = SubmitJobs([self._group(key, count)], key, self._requests, REQUEST_TTL_MS)
        world.requested(key, count)
        result = await self.insist(command)
        if not isinstance(result, Submitted):
            world.fail(f"{self.name}: submission {key} was answered {result!r}")
            return
        ids = result.ids or list(range(result.first, result.first + result.count))
        world.acknowledged(key, ids)
        self._jobs = (self._jobs + ids)[-60:]

    def _group(self, key: str, count: int) -> JobGroup:
        rng, now_ms = self.world.rng, self.world.latest_now_ms()
        spec = JobSpec(
            rng.choice(TASKS), rng.choice(QUEUES), rng.choice((1, 5, 5, 9)),
            rng.choice((0, 2, 4)), RETRY, TIMEOUT_MS,
        )  # fmt: skip
        payloads = [f"{key}/{position}".encode() for position in range(count)]
        kind = rng.random()
        if kind < 0.3:
            return JobGroup(spec, payloads, now_ms + rng.randint(50, 8_000))
        if kind < 0.4:
            return JobGroup(spec, payloads, 0, now_ms + rng.randint(500, 5_000))
        if kind < 0.5:
            return JobGroup(spec, payloads, 0, 0, now_ms + rng.randint(500, 8_000))
        if kind < 0.6:
            unique = [f"u{rng.randint(0, 30)}" for _ in payloads]
            return JobGroup(spec, payloads, 0, 0, 0, unique, rng.randint(0, 2), 1_000)
        return JobGroup(spec, payloads)

    async def _cancel(self) -> None:
        ids = self.world.rng.sample(self._jobs, min(len(self._jobs), 3))
        result = await self.insist(CancelJobs(ids, self.name))
        assert isinstance(result, PerJobCodes), result
        for job_id, code in zip(ids, result.codes, strict=True):
            if code == 0:
                self.world.cancelled(job_id)

    async def _revive(self) -> None:
        ids = self.world.rng.sample(self._jobs, min(len(self._jobs), 5))
        delay_ms = self.world.rng.choice((0, 0, 1_500))
        run_at_ms = self.world.latest_now_ms() + delay_ms if delay_ms else 0
        await self.insist(RetryJobs(ids, run_at_ms))

    async def _wait(self) -> None:
        job_id = self.world.rng.choice(self._jobs)
        node = self.world.rng.choice(list(self.world.nodes.values()))
        try:
            await self._call(node, partial(self.world.wait_for_job, node, job_id, 2.0))
        except Unanswered:
            return


def _retrieve_exception(task: asyncio.Task[Any]) -> None:
    if not task.cancelled():
        task.exception()


async def propose(node: SimNode, command: Command) -> Result:
    if isinstance(command, SubmitJobs):
        return await node.parts.submissions.submit_command(command)
    return await node.proposer.propose(command)
