"""Tests that a full node starts new jobs only as fast as its failed jobs leave the memory."""

import asyncio
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from cluster.actors.dispatch.missing_step_timeout import MissingStepMonitor
from cluster.actors.dispatch.queues import lanes
from cluster.actors.storage import account, space_duties
from cluster.actors.storage.account import StorageAccount
from cluster.actors.storage.space_duties import RETRIES_DIVISOR, TRICKLE_SECONDS, GrowthThrottle
from cluster.actors.storage.state_sizes import measure_state
from cluster.actors.time_slicing import TimeSlicer
from cluster.machine.commands import CancelJobs, FailJobs, JobFailure
from cluster.machine.reducers.jobs.storage.memory_per_queue import JOB_BYTES
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.vitals import Vitals
from tests.actors.actor_rig import SPEC, FakeSink, Rig, virtual

WINDOW, RETRIES, SLOTS = 10, 20, 4


@pytest.fixture(autouse=True)
def small_window(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(space_duties, "NEW_JOBS_WINDOW", WINDOW)


class FullRig(Rig):
    def __init__(self) -> None:
        super().__init__()
        vitals = Vitals()
        self.memory, self.account = vitals.memory, StorageAccount(self.raft, vitals, self.clock)
        self.memory.limit = RETRIES * RETRIES_DIVISOR * JOB_BYTES
        self.throttle = GrowthThrottle(
            self.raft, self.proposer, self.ready, self.dispatcher.wake, vitals, self.account
        )
        self.seen = 0  # the jobs in the worker's sink that it has answered

    async def fill(self, share: float) -> None:
        self.memory.note(round(share * self.memory.limit))
        await asyncio.sleep(1.5)

    async def start(self, *queues: str) -> tuple[int, FakeSink]:
        await self.lead([self.dispatcher, self.throttle])
        await self.fill(0.92)
        return await self.worker(0, replace(SPEC, queues=queues))

    async def work(self, worker_id: int, sink: FakeSink, retry_in_ms: int) -> int:
        """Fail each job twice, until no more jobs come. Return the most that were to be retried."""
        most, tables = 0, self.raft.state.tables
        self.registry.grant(worker_id, SLOTS)
        for _ in range(500):
            await asyncio.sleep(0.3)
            jobs, self.seen = sink.jobs[self.seen :], len(sink.jobs)
            if not jobs:
                break
            retry_at_ms = self.raft.now_ms + retry_in_ms
            failures = [
                JobFailure(job.job_id, job.attempt, "E", "", retry_at_ms * (job.attempt == 1))
                for job in jobs
            ]
            await self.proposer.propose(FailJobs(worker_id, failures))
            most = max(most, sum([job.failures for job in tables.jobs.values()]))
            self.registry.grant(worker_id, len(jobs))
        return most


@virtual
async def test_retries_go_before_the_backlog() -> None:
    rig = FullRig()
    worker_id, sink = await rig.start("default")
    await rig.submit(60)
    await asyncio.sleep(1)
    assert await rig.work(worker_id, sink, retry_in_ms=0) <= WINDOW + SLOTS
    assert [job.job_id for job in sink.jobs if job.attempt == 1] == [*range(1, 61)]
    assert len(rig.raft.state.tables.dead) == 60


@pytest.mark.parametrize("share", [0.5, 0.8])
@virtual
async def test_only_the_queue_whose_jobs_fail_stops_until_there_is_memory(share: float) -> None:
    rig = FullRig()
    worker_id, sink = await rig.start("default", "other")
    await rig.submit(50)
    await asyncio.sleep(1)
    await rig.submit(10)
    started = await rig.work(worker_id, sink, retry_in_ms=3_600_000)
    assert RETRIES <= started <= RETRIES + WINDOW + SLOTS
    assert "start no new jobs" in rig.account.warnings()[0].text
    assert rig.ready.oldest()().keys() == {"default"}
    assert rig.ready.jobs_ahead(rig.raft.state.tables.jobs[60]) == 59 - started
    other = await rig.submit(1, JobSpec("work", "other"))
    await rig.proposer.propose(CancelJobs([59]))
    await asyncio.sleep(1)
    assert sink.ids()[started:] == [other]
    await rig.fill(share)
    await rig.work(worker_id, sink, retry_in_ms=3_600_000)
    assert sink.ids()[started + 1 :] == [*range(started + 1, 59), 60]
    assert not rig.account.warnings()


@virtual
async def test_no_lane_is_scanned_while_a_snapshot_would_copy_its_rows() -> None:
    rig, counts = FullRig(), []
    await rig.lead([rig.dispatcher, rig.throttle])
    await rig.submit(50)
    for share, has_fork in ((0.92, True), (0.92, False), (0.5, True), (0.5, False)):
        rig.account.fork_brake.has_fork = has_fork
        await rig.fill(share)
        counts.append(len([*rig.ready.lanes()]))
    assert counts == [1, 2, 2, 1]


@virtual
async def test_a_deposed_leader_holds_no_jobs() -> None:
    rig = FullRig()
    await rig.start("default")
    await rig.submit(50)
    await asyncio.sleep(1)
    assert sorted(map(len, rig.ready.lanes())) == [WINDOW, 50 - WINDOW]
    await rig.resign()
    assert [*map(len, rig.ready.lanes())] == [50]


@virtual
async def test_the_allowance_of_items_follows_the_free_memory() -> None:
    rig, found = FullRig(), []
    rig.memory.limit = 100_000 * JOB_BYTES
    await rig.lead([rig.throttle])
    for share in (0.25, 0.3, 0.75, 0.87, 0.92):
        await rig.fill(share)
        allowance = rig.raft.state.item_allowance
        assert allowance is not None
        found.append((allowance.items, allowance.is_full))
    assert found == [(42_500, False), (42_500, False), (5_000, False), (0, False), (0, True)]
    rig.memory.limit = 0
    await rig.fill(0)
    assert rig.raft.state.item_allowance is None


@pytest.mark.parametrize(("share", "starts"), [(0.92, True), (0.99, False)])
@virtual
async def test_a_stopped_queue_starts_a_few_jobs_while_they_fit(share: float, starts: bool) -> None:
    """The jobs that wait for their retry may be sensors, which wait for the new jobs."""
    rig = FullRig()
    worker_id, sink = await rig.start("default")
    await rig.submit(100)
    await asyncio.sleep(1)
    await rig.work(worker_id, sink, retry_in_ms=3_600_000)
    await rig.fill(share)
    before = len(sink.jobs)
    await asyncio.sleep(3 * TRICKLE_SECONDS + 1)
    assert len(sink.jobs) - before == 3 * starts


@virtual
async def test_reserved_memory_alone_fails_no_fan_out() -> None:
    rig = FullRig()
    rig.account.update_charge = lambda: None  # type: ignore[method-assign]
    rig.memory.charged = round(0.7 * rig.memory.limit)
    await rig.lead([rig.throttle])
    await rig.fill(0.25)
    allowance = rig.raft.state.item_allowance
    assert rig.memory.is_exhausted and allowance is not None
    assert (allowance.items, allowance.is_full) == (0, False)
    await rig.fill(0.3)  # Failed items must not take what is reserved for other work.
    assert rig.raft.state.item_allowance.is_full


@virtual
async def test_a_full_node_renews_the_allowance_while_undo_jobs_wait() -> None:
    rig = FullRig()
    await rig.lead([rig.throttle])
    await rig.fill(0.99)
    for _ in range(2):
        waiting = rig.raft.state.item_allowance
        waiting.holds_undos = True
        await asyncio.sleep(TRICKLE_SECONDS + 1)
        assert rig.raft.state.item_allowance is not waiting
        assert rig.raft.state.item_allowance.is_full


@pytest.mark.parametrize(("share", "measurements"), [(0.5, 1), (0.85, 2)])
@virtual
async def test_a_node_that_counts_on_freed_memory_measures_its_state_often(
    monkeypatch: pytest.MonkeyPatch, share: float, measurements: int
) -> None:
    """New rows in freed memory do not raise the use, so only a measurement reveals them."""
    rig, times = FullRig(), []
    await rig.lead([rig.dispatcher])
    monkeypatch.setattr(TimeSlicer, "worked_ms", 200)
    monkeypatch.setattr(rig.account, "_update_reusable", lambda may_rise: None)
    monkeypatch.setattr(rig.account, "_raft_figure", lambda name: 0)
    monkeypatch.setattr(account, "measure_state", lambda s: times.append(s) or measure_state(s))
    rig.memory.limit = 1 << 30
    rig.memory.reusable = rig.memory.limit // 2
    rig.memory.note(round(share * rig.memory.limit))
    await rig.account.measure()
    await rig.submit(1)
    await asyncio.sleep(3)
    await rig.account.receive(None)
    assert len(times) == measurements


@virtual
async def test_the_periodic_scan_of_workflows_waits_for_a_snapshot_that_lacks_memory() -> None:
    rig, read = FullRig(), set[int]()
    settings, brake = Mock(deploy_wait_seconds=60), rig.account.fork_brake
    monitor = MissingStepMonitor(rig.raft, rig.proposer, rig.clock, settings, Mock())

    def note(flow: Mock, index: int) -> None:
        brake.is_on |= not read  # The snapshot begins during the scan.
        read.add(flow.id)

    monitor._mismatch = note
    await rig.lead([monitor])
    flow = SubmitWorkflow("flow", (StepPlan("a", JobSpec("a"), (b"1",)),))
    await rig.proposer.propose_all([flow] * 100)
    await asyncio.sleep(120)
    assert 0 < len(read) < 100
    brake.is_on = False
    await asyncio.sleep(1)
    assert len(read) == 100


@virtual
async def test_holding_a_backlog_reads_only_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    read = set[int]()
    monkeypatch.setattr(lanes, "ENTRIES_READ_MAX", 5)
    monkeypatch.setattr(lanes, "_started_ms_of", lambda entry: read.add(entry.id))
    rig = FullRig()
    worker_id, sink = await rig.start("default")
    await rig.fill(0.5)
    for _ in range(40):
        await rig.submit(1)
    await rig.fill(0.92)
    await rig.fill(0.5)
    assert read == {*range(36, 41)}
    await rig.work(worker_id, sink, retry_in_ms=0)
    assert [job.job_id for job in sink.jobs if job.attempt == 1] == [*range(1, 41)]
