"""Tests when a worker rests from a task, and which worker a retry prefers."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from itertools import pairwise
from typing import Any

import pytest
from actor_rig import FakeSink, Rig, virtual

from cluster.actors.time.timekeeper import Timekeeper
from cluster.actors.workers.connection_types import AttemptError
from cluster.insight.scaling.slot_demand import count_waiting
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.commands import CancelJobs, JobGroup, SetLimit, SubmitJobs
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import AMOUNT_SCALE, Wants
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.workers.rows import WorkerSpec

LANE = "default", "work"
NEVER_MS = 10**8
MOMENT_S = 0.02


class Member:
    """A worker whose slots the test grants, and whose results the test reports."""

    def __init__(self, rig: Rig, worker_id: int, sink: FakeSink, spec: WorkerSpec) -> None:
        self.rig = rig
        self.id = worker_id
        self.sink = sink
        self.spec = spec

    @property
    def running(self) -> dict[int, int]:
        return self.rig.registry.held_attempts(self.id)

    async def grant(self, credit: int) -> None:
        self.rig.registry.grant(self.id, credit)
        await asyncio.sleep(MOMENT_S)

    async def fail(self, job_ids: Iterable[int] = (), **options: Any) -> None:
        """Fails these jobs, or all running ones, and frees their slots."""
        options = {"retry_after_ms": NEVER_MS} | options
        errors = [
            AttemptError(job_id, self.running[job_id], "OSError", "", **options)
            for job_id in job_ids or self.running
        ]
        await self.rig.registry.fail(self.id, errors)
        await self.grant(len(errors))

    async def complete_one(self) -> None:
        job_id, attempt = next(iter(self.running.items()))
        await self.rig.registry.complete(self.id, [job_id], [attempt], None, None)
        await self.grant(1)

    async def seconds_until_job(self) -> float:
        began_s = asyncio.get_running_loop().time()
        async with asyncio.timeout(100):
            while not self.running:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        return asyncio.get_running_loop().time() - began_s


async def join(rig: Rig, credit: int, **labels: str) -> Member:
    spec = WorkerSpec("w", 8, ("default",), ("work", "other"), labels)
    member = Member(rig, *await rig.worker(credit, spec), spec)
    await asyncio.sleep(MOMENT_S)
    return member


async def submit(rig: Rig, count: int, task: str = "work", keys: KeySet | None = None) -> int:
    """Submits as the API does, so that the fast path can assign the jobs."""
    first = rig.raft.state.next_job_id
    jobs = SubmitJobs([JobGroup(JobSpec(task), [b"null"] * count)])
    await rig.submissions.submit_command(jobs, KeyJobs([keys], [1] * count) if keys else None)
    await asyncio.sleep(MOMENT_S)
    return first


@asynccontextmanager
async def leader(*, fast_paths: bool = True) -> AsyncIterator[Rig]:
    rig = Rig(fast_paths=fast_paths)
    await rig.lead([rig.dispatcher, Timekeeper(rig.raft, rig.proposer, rig.clock)])
    yield rig
    assert not rig.duties.restarts_total
    await rig.resign()


async def broken_and_peer(rig: Rig, jobs: int = 200) -> tuple[Member, Member]:
    """Returns a worker that has just failed five jobs, and a full peer that runs the task."""
    peer = await join(rig, 1)
    await submit(rig, jobs)
    broken = await join(rig, 5)
    await broken.fail()
    return broken, peer


async def keep_completing(peer: Member) -> None:
    for _ in range(150):
        await peer.complete_one()
        await asyncio.sleep(3)


@virtual
async def test_pauses_double_to_a_minute_while_a_peer_completes_the_task() -> None:
    async with leader() as rig:
        broken, peer = await broken_and_peer(rig)
        completing = asyncio.create_task(keep_completing(peer))
        for expected_s in (0.25, 0.5, 1, 2, 4, 8, 16, 32, 60, 60):
            assert await broken.seconds_until_job() == pytest.approx(expected_s + 0.1, abs=0.25)
            assert len(broken.running) == 1
            await broken.fail()
        completing.cancel()


@virtual
async def test_four_failures_cause_no_rest() -> None:
    async with leader() as rig:
        await join(rig, 1)
        await submit(rig, 20)
        worker = await join(rig, 4)
        await worker.fail()
        assert len(worker.running) == 4


@pytest.mark.parametrize(
    "options", [{"retryable": False}, {"postpones": True}, {"shares_call": True}]
)
@virtual
async def test_some_reports_do_not_count(options: dict[str, bool]) -> None:
    async with leader() as rig:
        await join(rig, 1)
        await submit(rig, 20)
        worker = await join(rig, 8)
        await worker.fail(**options)
        assert len(worker.running) == 8


@virtual
async def test_a_repeated_report_counts_once() -> None:
    async with leader() as rig:
        await join(rig, 1)
        await submit(rig, 20)
        worker = await join(rig, 4)
        errors = [AttemptError(*each, "OSError", "") for each in worker.running.items()]
        await worker.fail()
        await rig.registry.fail(worker.id, errors)
        assert not rig.registry.capacity.rests


@virtual
async def test_a_worker_without_a_working_peer_never_rests() -> None:
    async with leader() as rig:
        await submit(rig, 1, "other")
        await join(rig, 1)
        await submit(rig, 200)
        workers = [await join(rig, 5), await join(rig, 5)]
        for worker in workers:
            await worker.fail()
        for worker in workers * 3:
            assert len(worker.running) == 5
            await worker.fail()


@virtual
async def test_a_busy_peer_slows_a_worker_for_twenty_seconds_in_ten_minutes() -> None:
    async with leader() as rig:
        broken, _ = await broken_and_peer(rig)
        pauses_s = []
        while len(broken.running) < 5:
            if broken.running:
                await broken.fail()
            pauses_s.append(await broken.seconds_until_job())
        assert max(pauses_s) < 2.4
        assert sum(pauses_s) == pytest.approx(20, abs=1)
        await broken.complete_one()
        for _ in range(5):
            await broken.fail()
            assert len(broken.running) == 5


@virtual
async def test_evidence_expires_although_its_witness_has_a_free_slot() -> None:
    """The witness lacks the resource that the jobs need, and the first job is no probe."""
    async with leader() as rig:
        resources = (("gpu", AMOUNT_SCALE),)
        gpu = KeySet((), Wants(resources))
        peer = await join(rig, 8, zone="eu", **{"resource.gpu": "1"})
        await submit(rig, 1, keys=gpu)
        await submit(rig, 1, "other", KeySet((), Wants(resources, requires=(("zone", "eu"),))))
        worker = await join(rig, 8, **{"resource.gpu": "1"})
        await submit(rig, 5, keys=gpu)
        for _ in range(4):
            await worker.fail()
        await peer.complete_one()
        await worker.fail(retry_after_ms=1)
        waited_s = 0.0
        for _ in range(2):
            waited_s += await worker.seconds_until_job()
            await worker.fail(retry_after_ms=1)
        assert waited_s < 22


@virtual
async def test_a_retry_of_another_task_waits_only_for_a_peer_that_takes_jobs() -> None:
    async with leader() as rig:
        broken, _ = await broken_and_peer(rig, 6)
        job_id = await submit(rig, 1, "other")
        await broken.fail(retry_after_ms=1)
        assert await broken.seconds_until_job() == pytest.approx(5, abs=1)
        assert [*broken.running] == [job_id]


@virtual
async def test_evidence_expires_while_its_witness_is_busy() -> None:
    async with leader() as rig:
        broken, peer = await broken_and_peer(rig)
        await peer.complete_one()
        paused_s = 0.0
        while len(broken.running) < 5:
            if broken.running:
                await broken.fail()
            paused_s += await broken.seconds_until_job()
        assert paused_s == pytest.approx(40, abs=2)


@virtual
async def test_a_rest_ends_when_its_witness_leaves() -> None:
    async with leader() as rig:
        broken, peer = await broken_and_peer(rig)
        await peer.complete_one()
        await rig.registry.leave(peer.id)
        await asyncio.sleep(0.3)
        assert len(broken.running) == 5


@pytest.mark.parametrize("task", ["work", "other"])
@virtual
async def test_a_worker_gets_the_jobs_that_no_witness_fits(task: str) -> None:
    async with leader() as rig:
        peer = await join(rig, 1)
        await submit(rig, 50)
        broken = await join(rig, 5, zone="eu")
        await broken.fail()
        await peer.complete_one()
        first = await submit(rig, 3, task, KeySet((), Wants(requires=(("zone", "eu"),))))
        assert [*broken.running] == [first, first + 1, first + 2]


@pytest.mark.parametrize("fast_paths", [True, False])
@pytest.mark.parametrize("backlog", [6, 50])
@virtual
async def test_a_resting_worker_gets_only_other_tasks(backlog: int, fast_paths: bool) -> None:
    async with leader(fast_paths=fast_paths) as rig:
        broken, _ = await broken_and_peer(rig, backlog)
        await submit(rig, 3)
        first = await submit(rig, 3, "other")
        assert [*broken.running] == [first]
        await broken.complete_one()
        assert [*broken.running] == [first + 1, first + 2]
        await submit(rig, 2, "other")
        assert len(broken.running) == 4


@pytest.mark.parametrize("options", [{}, {"retryable": False}, {"postpones": True}])
@virtual
async def test_pauses_grow_between_the_probes_of_other_tasks(options: dict[str, bool]) -> None:
    async with leader() as rig:
        broken, peer = await broken_and_peer(rig)
        completing = asyncio.create_task(keep_completing(peer))
        await submit(rig, 20, "other")
        started_s = []
        for _ in range(120):
            await asyncio.sleep(0.25)
            for job_id in broken.running:
                is_other = rig.raft.state.tables.jobs.row(job_id).spec_row.lane != LANE
                started_s += [asyncio.get_running_loop().time()] * is_other
                await broken.fail([job_id], **(options if is_other else {}))
        pauses_s = [later - earlier for earlier, later in pairwise(started_s)]
        assert pauses_s == pytest.approx([2, 5, 17], abs=0.75)
        completing.cancel()


@virtual
async def test_a_failure_of_a_completed_task_brings_back_the_probes() -> None:
    async with leader() as rig:
        broken, _ = await broken_and_peer(rig, 6)
        await submit(rig, 20, "other")
        await broken.complete_one()
        assert len(broken.running) == 5
        await broken.fail(retryable=False)
        assert len(broken.running) == 1


@virtual
async def test_a_job_that_started_before_the_failures_frees_no_other_task() -> None:
    async with leader() as rig:
        await join(rig, 1)
        await submit(rig, 1)
        broken = await join(rig, 6)
        await submit(rig, 1, "other")
        await submit(rig, 5)
        await broken.fail([*broken.running][1:])
        await broken.complete_one()
        await submit(rig, 5, "other")
        assert len(broken.running) == 1


@pytest.mark.parametrize("fast_paths", [True, False])
@virtual
async def test_only_one_job_of_a_new_batch_is_a_probe(fast_paths: bool) -> None:
    async with leader(fast_paths=fast_paths) as rig:
        broken, _ = await broken_and_peer(rig, 6)
        await asyncio.sleep(1)
        await submit(rig, 40)
        assert len(broken.running) == 1


@virtual
async def test_a_successful_probe_ends_the_rest() -> None:
    async with leader() as rig:
        broken, _ = await broken_and_peer(rig)
        await broken.seconds_until_job()
        await broken.complete_one()
        assert len(broken.running) == 5


@virtual
async def test_thirty_seconds_without_a_failure_end_the_rest() -> None:
    async with leader() as rig:
        broken, peer = await broken_and_peer(rig)
        completing = asyncio.create_task(keep_completing(peer))
        await asyncio.sleep(29)
        assert len(broken.running) == 1
        await asyncio.sleep(2)
        assert len(broken.running) == 5
        completing.cancel()


@virtual
async def test_a_probe_that_shows_nothing_is_followed_by_another() -> None:
    async with leader() as rig:
        broken, _ = await broken_and_peer(rig)
        await broken.seconds_until_job()
        await broken.fail(postpones=True)
        (probe_id,) = broken.running
        await rig.proposer.propose(CancelJobs([probe_id]))
        await asyncio.sleep(1.5)
        assert len(broken.running.keys() - {probe_id}) == 1


@virtual
async def test_a_probe_has_not_failed_on_its_worker() -> None:
    async with leader() as rig:
        await join(rig, 1)
        await submit(rig, 6)
        broken = await join(rig, 5)
        await broken.fail(retry_after_ms=1)
        await asyncio.sleep(10)
        assert not broken.running
        assert len((await join(rig, 5)).running) == 5
        assert [await submit(rig, 2)] == [*broken.running]


@virtual
async def test_a_rest_outlasts_a_reconnection() -> None:
    async with leader() as rig:
        broken, _ = await broken_and_peer(rig)
        rig.registry.disconnected(broken.id, broken.sink)
        newcomer = await join(rig, 3)  # It gets the bit that the resting worker had.
        assert len(newcomer.running) == 3
        await rig.registry.register(broken.spec, broken.id, [], FakeSink())
        await broken.grant(5)
        assert not broken.running


@virtual
async def test_a_flaky_task_needs_a_longer_streak() -> None:
    async with leader() as rig:
        peer = await join(rig, 4)
        await submit(rig, 100)
        await peer.fail()
        await peer.complete_one()
        worker = await join(rig, 7)
        await worker.fail()
        assert len(worker.running) == 7
        await worker.fail()
        assert not worker.running


@virtual
async def test_a_flaky_task_has_only_short_pauses() -> None:
    async with leader() as rig:
        peer = await join(rig, 8)
        await submit(rig, 100)
        await peer.fail()
        await peer.complete_one()
        worker = await join(rig, 8)
        for _ in range(3):
            await worker.fail()
        completing = asyncio.create_task(keep_completing(peer))
        for _ in range(8):
            assert 0 < await worker.seconds_until_job() < 2.4
            await worker.fail()
        completing.cancel()


@virtual
async def test_a_job_that_started_before_the_failures_ends_no_rest() -> None:
    async with leader() as rig:
        await join(rig, 1)
        await submit(rig, 100)
        broken = await join(rig, 1)
        await broken.grant(5)
        await broken.fail([*broken.running][1:])
        await broken.complete_one()
        assert not broken.running


@virtual
async def test_the_leader_forgets_a_task_that_no_longer_fails() -> None:
    async with leader() as rig:
        broken, peer = await broken_and_peer(rig)
        await asyncio.sleep(600)
        await peer.complete_one()
        assert rig.registry.rests.streak_of(LANE, broken.id) is None


# -- retries ---------------------------------------------------------------------------------------

KEYED = KeySet((JobKey("customer", "ann"),))


@pytest.mark.parametrize("keys", [None, KEYED])
@virtual
async def test_a_retry_tries_each_free_worker_and_waits_for_none(keys: KeySet | None) -> None:
    async with leader() as rig:
        workers = [await join(rig, credit) for credit in (8, 4, 2)]
        await submit(rig, 1, keys=keys)
        for worker in workers:
            assert worker.running
            await worker.fail(retry_after_ms=1)
            await asyncio.sleep(0.2)
        assert workers[0].running


@pytest.mark.parametrize(
    "setting", [None, SetLimit("queue", "default", aging_ms=60_000), SetLimit("key", "customer", 9)]
)
@pytest.mark.parametrize("keys", [None, KEYED])
@virtual
async def test_a_retry_does_not_follow_new_jobs_to_its_worker(
    keys: KeySet | None, setting: SetLimit | None
) -> None:
    async with leader() as rig:
        if setting is not None:
            await rig.proposer.propose(setting)
        large = await join(rig, 1)
        retry_id = await submit(rig, 1, keys=keys)
        small = await join(rig, 0)
        await submit(rig, 1, keys=keys)
        await rig.registry.fail(large.id, [AttemptError(retry_id, 1, "E", "", retry_after_ms=1)])
        await asyncio.sleep(0.2)
        await submit(rig, 4, keys=keys)
        rig.registry.grant(large.id, 8)
        await small.grant(4)
        assert retry_id in small.running
        assert len(large.running) + len(small.running) == 6


@virtual
async def test_preferred_labels_outrank_a_retrys_preference() -> None:
    async with leader() as rig:
        await join(rig, 8)
        preferred = await join(rig, 1, zone="eu")
        await submit(rig, 1, keys=KeySet((), Wants(prefers=(("zone", "eu"),))))
        await preferred.fail(retry_after_ms=100)
        await asyncio.sleep(0.3)
        assert preferred.running


@virtual
async def test_a_retry_in_a_sticky_queue_returns_to_its_worker() -> None:
    async with leader() as rig:
        await rig.proposer.propose(SetLimit("queue", "default", sticky_by="customer"))
        workers = [await join(rig, 4) for _ in range(3)]
        await submit(rig, 1, keys=KEYED)
        (home,) = [each for each in workers if each.running]
        await home.fail(retry_after_ms=100)
        await asyncio.sleep(0.3)
        assert home.running


# -- avoided workers -------------------------------------------------------------------------------

GPU = {"resource.gpu": "8"}
NEEDS_GPU = KeySet((), Wants((("gpu", AMOUNT_SCALE),)))


async def last_try_and_full_peer(
    rig: Rig, keys: KeySet | None = None
) -> tuple[int, Member, Member]:
    """Returns a job with one try left, the idle worker where it has failed, and a full peer."""
    peer = await join(rig, 1, **GPU)
    await submit(rig, 1, "other")
    worker = await join(rig, 2, **GPU)
    job_id = await submit(rig, 1, keys=keys)
    for _ in range(JobSpec("work").max_retries):
        await worker.seconds_until_job()
        await worker.fail(retry_after_ms=1)
    await asyncio.sleep(0.3)
    return job_id, worker, peer


@pytest.mark.parametrize("fast_paths", [True, False])
@pytest.mark.parametrize("keys", [None, KEYED, NEEDS_GPU])
@virtual
async def test_a_last_try_waits_for_a_peer_and_blocks_no_job(
    keys: KeySet | None, fast_paths: bool
) -> None:
    async with leader(fast_paths=fast_paths) as rig:
        await rig.proposer.propose(SetLimit("key", "customer", 3))
        job_id, worker, peer = await last_try_and_full_peer(rig, keys)
        assert not worker.running
        first = await submit(rig, 5, keys=keys)
        assert [*worker.running] == [first, first + 1]
        await peer.complete_one()
        assert [*peer.running] == [job_id]


@virtual
async def test_a_last_try_waits_a_minute_for_a_peer_that_starts_no_jobs() -> None:
    async with leader() as rig:
        _, worker, _ = await last_try_and_full_peer(rig)
        assert await worker.seconds_until_job() == pytest.approx(60, abs=2)


@virtual
async def test_a_last_try_waits_ten_minutes_for_a_peer_with_more_urgent_jobs() -> None:
    async with leader() as rig:
        job_id, worker, peer = await last_try_and_full_peer(rig)
        urgent = JobGroup(JobSpec("other", priority=1), [b"null"] * 100)
        await rig.proposer.propose(SubmitJobs([urgent]))
        await asyncio.sleep(MOMENT_S)
        for _ in range(19):
            await asyncio.sleep(30)
            await peer.complete_one()
        await rig.proposer.propose(CancelJobs([*range(job_id + 1, job_id + 101)]))
        await worker.grant(2)
        assert job_id not in worker.running
        await asyncio.sleep(32)
        assert job_id in worker.running


@virtual
async def test_a_last_try_starts_when_its_peer_leaves() -> None:
    async with leader() as rig:
        job_id, worker, peer = await last_try_and_full_peer(rig)
        await rig.registry.leave(peer.id)
        await asyncio.sleep(1.1)
        assert job_id in worker.running


@virtual
async def test_a_waiting_last_try_can_be_cancelled() -> None:
    async with leader() as rig:
        job_id, _, peer = await last_try_and_full_peer(rig)
        await rig.proposer.propose(CancelJobs([job_id]))
        await peer.complete_one()
        assert not peer.running
        assert not rig.ready.retries.lanes


@virtual
async def test_a_waiting_last_try_counts_for_ages_positions_and_scaling() -> None:
    async with leader() as rig:
        job_id, _, _ = await last_try_and_full_peer(rig)
        state = rig.raft.state
        assert rig.ready.oldest()() == {"default": state.tables.jobs.row(job_id).run_at_ms}
        (group,) = run_to_end(count_waiting(rig.ready, state))
        assert (group.jobs, group.avoided_slots) == (1, 2)
        last_id = await submit(rig, 3) + 2
        assert rig.ready.jobs_ahead(state.tables.jobs.get(last_id)) == 1


@virtual
async def test_a_retry_at_the_head_of_its_line_does_not_block_the_probes() -> None:
    async with leader() as rig:
        await join(rig, 1)
        await submit(rig, 6)
        broken = await join(rig, 5)
        await broken.fail(retry_after_ms=1)
        await asyncio.sleep(1)
        assert [await submit(rig, 2)] == [*broken.running]
