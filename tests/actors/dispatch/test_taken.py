"""Tests that assigning jobs straight from blocks behaves like assigning them from rows.

The reference is a leader that creates a row for each job that it takes.
"""

import asyncio
import random
from typing import Any

import pytest
from actor_rig import FakeSink, Rig
from msgspec import to_builtins

from cluster.actors.dispatch.assignment_wire_format import AssignedColumns, AssignedJobs
from cluster.machine.apply import apply
from cluster.machine.commands import Batch, CancelJobs, Command, JobGroup, SubmitJobs
from cluster.machine.reducers.jobs.storage import waiting_job_ranges
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import TakenJobs, concat_jobs
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import ChangeJob, HoldJobs
from cluster.machine.stored.jobs.rows import JobChanges, JobSpec
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.workers.rows import WorkerSpec
from quorate.testing.simulation.virtual_time_loop import run_virtual
from tests import nightly

SPEC = WorkerSpec("w", 400, ("default",), ("work", "play"))


class Sink(FakeSink):
    """Also records the columns, and counts the assignments that needed no rows."""

    def __init__(self) -> None:
        super().__init__()
        self.columns: list[Any] = []
        self.together = 0

    def send_jobs(self, jobs: AssignedJobs) -> None:
        self.together += isinstance(jobs, AssignedColumns)
        self.columns.append(to_builtins(jobs.columns()))
        super().send_jobs(jobs)


class Story:
    """A random scenario that is determined by its seed."""

    def __init__(self, seed: int) -> None:
        self.chance = random.Random(seed)
        self.rig = Rig()
        self.sinks: list[Sink] = []
        self.done: set[tuple[int, int]] = set()

    async def tell(self) -> tuple[Any, int]:
        rig, chance = self.rig, self.chance
        await rig.lead([rig.dispatcher])
        if chance.random() < 0.5:
            await rig.proposer.propose(SetLimit("queue", "default", "", 400))
        for _ in range(chance.choice((1, 1, 2, 3))):
            await self._connect(0)
        for _ in range(120):
            await self._step(chance.randrange(16))
            await asyncio.sleep(chance.choice((0, 0, 0.001, 0.01, 0.3)))
        rig.log.release()
        await asyncio.sleep(1)
        sent = [(sink.events, sink.columns) for sink in self.sinks]
        credit = {i: session.credit for i, session in rig.registry.sessions.items()}
        return (rig.log.entries, sent, credit), sum(sink.together for sink in self.sinks)

    async def _connect(self, worker_id: int) -> None:
        self.sinks.append(Sink())
        rig, held = self.rig, self.rig.log.held
        rig.log.release()
        await rig.registry.register(SPEC, worker_id, [], self.sinks[-1])
        rig.log.held = held

    def _propose(self, command: Command) -> None:
        self.rig.proposer.propose(command).add_done_callback(lambda answer: answer.exception())

    def _some(self) -> list[int]:
        """Returns a random run of consecutive job ids."""
        ids = sorted(self.rig.raft.state.tables.jobs)
        at = self.chance.randrange(len(ids) + 1)
        return ids[at : at + self.chance.choice((1, 1, 3, 30))]

    async def _step(self, kind: int) -> None:
        rig, chance = self.rig, self.chance
        worker_id = chance.choice([*rig.registry.sessions])
        match kind:
            case 0 | 1 | 2:
                spec = JobSpec(chance.choice(("work", "play")), priority=chance.choice((5, 5, 1)))
                payloads = [b"%d" % n for n in range(chance.choice((1, 9, 40, 150)))]
                self._propose(SubmitJobs([JobGroup(spec, payloads)]))
            case 3 | 4 | 5:
                rig.registry.grant(worker_id, chance.choice((1, 7, 30, 200)))
            case 6 if some := self._some():
                self._propose(CancelJobs(some))
            case 7 if some := self._some():
                self._propose(ChangeJob(some[0], JobChanges(payload=b"other")))
            case 8 if some := self._some():
                self._propose(HoldJobs(some, rig.raft.now_ms + chance.randrange(50)))
            case 9 if some := self._some():
                assert rig.raft.state.tables.jobs[some[0]].id == some[0]  # creates the job's row
            case 10 | 11:
                rig.log.held = chance.random() < 0.5
                rig.log.commit(len(rig.log.pending))
            case 12 if rig.log.pending:
                rig.log.lose(committed=chance.random() < 0.5)
            case 13 if chance.random() < 0.3:
                await self._connect(worker_id)
            case 14 | 15:
                sink = chance.choice(self.sinks)
                some = [(job.job_id, job.attempt) for job in sink.jobs]
                ended = [each for each in some if each not in self.done][: chance.randrange(90)]
                self.done.update(ended)
                if ended and not rig.log.held:
                    ids, attempts = [[*each] for each in zip(*ended, strict=True)]
                    await rig.registry.complete(worker_id, ids, attempts, None, None)


def play(seed: int) -> tuple[Any, int]:
    found: list[tuple[Any, int]] = []

    async def run() -> None:
        found.append(await Story(seed).tell())

    run_virtual(run())
    return found[0]


def test_dispatch_from_blocks_matches_dispatch_from_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cluster.epoch_opening.token_hex", lambda size: "00" * size)
    together, seeds = 0, nightly.size(20, 60)
    for seed in range(seeds):
        told, count = play(seed)
        together += count
        with monkeypatch.context() as patch:
            patch.setattr(waiting_job_ranges, "taken_of", lambda runs, _: [*TakenJobs(runs)])
            assert play(seed)[0] == told, seed
    assert together > seeds


def test_slices_of_taken_jobs_keep_their_order() -> None:
    rig_ids = [range(1, 9), range(20, 31), range(40, 41)]
    jobs: Any = TakenJobs([waiting_job_ranges.BlockRun(None, ids) for ids in rig_ids])  # type: ignore[arg-type]
    every = [job_id for ids in rig_ids for job_id in ids]
    assert len(jobs) == len(every)
    for start in range(len(every) + 1):
        for stop in range(start, len(every) + 1):
            assert jobs[start:stop].ids() == every[start:stop]
    assert [*concat_jobs(jobs[:3], (), jobs[3:]).ids()] == every  # type: ignore[attr-defined]


def test_a_block_keeps_removed_rows_only_for_taken_jobs() -> None:
    state = State()
    submit = SubmitJobs([JobGroup(JobSpec("work"), [b"null"] * 40)])
    apply(state, Batch(1, 1_000, [submit]))
    (block,) = state.tables.jobs.blocks.values()
    taken = waiting_job_ranges.BlockSpan(block).take(10, block.end)
    assert isinstance(taken, TakenJobs)
    apply(state, Batch(1, 1_001, [CancelJobs([5, 30])]))
    assert [*block.left] == [5]
    rows = taken.rows(state)
    assert [job.id for job in rows] == [*range(1, 11)]
    assert {job.id for job in rows if job.state != lifecycle.READY} == {5}
