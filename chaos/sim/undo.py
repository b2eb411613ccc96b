"""Simulates bulk cancellations and their undo, with leaders killed midway, and checks the jobs.

Only pending jobs are cancelled, so in the end each job must run as if it had never been cancelled.
"""

import asyncio

from chaos.sim.checkers import Checker
from chaos.sim.client import RETRY, SimClient
from cluster.machine.base.command_results import CreatedId, PerJobCodes, Rejected, UndoResult
from cluster.machine.commands import CancelJobs, JobGroup
from cluster.machine.effects import Effects
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.undo.commands import BeginUndo, Undo
lazy from chaos.sim.snapshot_storage import SimNode
lazy from chaos.sim.world import World

PART_JOBS = 8  # Jobs per command. A real command has thousands.
PARTS = 5


class UndoClient(SimClient):
    """Submits many jobs, cancels them in parts once or twice, and then undoes the cancellations in
    random order."""

    async def _work(self) -> None:
        while not self.stopped:
            await asyncio.sleep(self.world.rng.expovariate(self.world.load))
            self._jobs = []
            await self._submit()
            undos = [await self._cancel_all() for _ in range(self.world.rng.randint(1, 2))]
            self.world.rng.shuffle(undos)
            for undo_id in undos:
                await self._take_back(undo_id)

    def _group(self, key: str, count: int) -> JobGroup:
        rng, now_ms = self.world.rng, self.world.latest_now_ms()
        payloads = [f"{key}/{n}".encode() for n in range(PART_JOBS * PARTS)]
        spec = JobSpec("work", "default", 5, 4, RETRY, 2_000)
        return JobGroup(spec, payloads, rng.choice((0, now_ms + rng.randint(50, 4_000))))

    async def _leading(self) -> SimNode:
        while (leader := self.world.leader()) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        return leader

    async def _cancel_all(self) -> int:
        opened = await self.insist(BeginUndo("cancel jobs", self.name))
        assert isinstance(opened, CreatedId), opened
        self.world.undone.update(dict.fromkeys(self._jobs, True))
        dies_at = self.world.rng.randrange(0, len(self._jobs) + 1, PART_JOBS)
        for start in range(0, len(self._jobs), PART_JOBS):
            if start == dies_at and not self.world.peaceful:
                self.world.nemesis.kill_leader_soon("a part was cancelled")
            part = self._jobs[start : start + PART_JOBS]
            result = await self.insist(CancelJobs(part, self.name, opened.number, True))
            assert isinstance(result, PerJobCodes), result
        return opened.number

    async def _take_back(self, undo_id: int) -> None:
        """Undo a cancellation page by page, as the API does."""
        dies_at = self.world.rng.randrange(PARTS)
        if await self._is_too_late(undo_id):
            return
        entry = (await self._leading()).raft.state.tables.undo_log.entries[undo_id]
        for page in range(entry.pages):
            if page == dies_at and not self.world.peaceful:
                self.world.nemesis.kill_leader_soon("a part was taken back")
            result = await self.insist(Undo(undo_id, page))
            if result is Rejected.UNKNOWN:  # A retry, after the first response was lost.
                continue
            if not isinstance(result, UndoResult) or any(result.codes):
                self.world.fail(f"page {page} of undo {undo_id} was answered {result!r}")
        await self._is_too_late(undo_id)

    async def _is_too_late(self, undo_id: int) -> bool:
        """Whether the undo entry has expired, because a leader's clock jumped by an hour."""
        known = (await self._leading()).raft.state.tables.undo_log.entries
        if undo_id in known or not self.world.hours_jumped:
            return False
        self.world.undone.update(dict.fromkeys(self._jobs, False))
        return True


class UndoChecker(Checker):
    """Checks that a job whose cancellation was undone does not end as cancelled."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._ended: dict[int, int] = {}

    def on_entry(self, node: SimNode, effects: Effects, index: int) -> None:
        self._ended.update((each.job.id, each.job.state) for each in effects.jobs_finished)

    def at_end(self) -> None:
        for job_id, is_possible in self._world.undone.items():
            if is_possible and self._ended.get(job_id) == lifecycle.CANCELLED:
                self._world.fail(f"job {job_id} stays cancelled after that was undone")
