"""Tests that a stopping worker either finishes and reports a job, or never starts it."""

import asyncio

import pytest
from observed_nodes import ObservedCluster, simulation

from quorate import Batch

pytestmark = pytest.mark.parametrize("protocol", ["stream", "poll"])


def add_task(cluster: ObservedCluster) -> list[float]:
    """Declares the task `work`, which has no retries. Returns the list of its side effects."""
    effects: list[float] = []

    @cluster.app.task(name="work", max_retries=0)
    async def work(seconds: float) -> None:
        effects.append(seconds)
        await asyncio.sleep(seconds)

    return effects


async def require_completed(cluster: ObservedCluster, *job_ids: str) -> None:
    for job_id in job_ids:
        job = await cluster.finished(job_id)
        assert (job["status"], job["failures"]) == ("completed", 0), job


@pytest.mark.parametrize("stall_seconds", [0.05, 4, 15])
@simulation()
async def test_a_job_whose_assignment_is_being_written_runs_once(
    cluster: ObservedCluster, protocol: str, stall_seconds: float
) -> None:
    effects = add_task(cluster)
    worker = await cluster.start_worker(protocol=protocol)
    await asyncio.sleep(1)
    cluster.stall_commits(stall_seconds)
    submitting = asyncio.ensure_future(cluster.app.submit("work", 0.01))
    await asyncio.sleep(0.025)
    worker.stop()
    await asyncio.gather(submitting, asyncio.sleep(stall_seconds), return_exceptions=True)
    await worker.task
    assert effects == []
    await cluster.start_worker()
    await require_completed(cluster, "1")
    assert effects == [0.01]


@pytest.mark.parametrize("stall_seconds", [3, 7, 25])
@simulation()
async def test_the_last_results_survive_a_disk_stall(
    cluster: ObservedCluster, protocol: str, stall_seconds: float
) -> None:
    effects = add_task(cluster)
    worker = await cluster.start_worker(protocol=protocol)
    handles = [await cluster.app.submit("work", seconds) for seconds in (1.0, 1.2, 1.4)]
    await cluster.until(lambda: len(effects) == 3)
    cluster.stall_commits(stall_seconds)
    worker.stop()
    await asyncio.gather(worker.task, asyncio.sleep(stall_seconds), return_exceptions=True)
    assert worker.has_left == (stall_seconds < 8)
    await cluster.start_worker()
    await require_completed(cluster, *(handle.id for handle in handles))
    assert len(effects) == 3


@pytest.mark.parametrize("stops_first", [True, False])
@simulation(nodes=3)
async def test_a_worker_deregisters_at_the_next_leader(
    cluster: ObservedCluster, protocol: str, stops_first: bool
) -> None:
    add_task(cluster)
    worker = await cluster.start_worker(protocol=protocol)
    cluster.lost_frames |= {"jobs", "like"}
    handle = await cluster.app.submit("work", 0)
    await asyncio.sleep(0.5)
    if stops_first:
        cluster.stall_commits(0.5)
        worker.stop()
        await asyncio.sleep(0.1)
    cluster.kill(0)
    worker.stop()
    await worker.task
    assert cluster.workers == []
    cluster.lost_frames.clear()
    await cluster.start_worker()
    await require_completed(cluster, handle.id)


@simulation()
async def test_a_stop_at_any_moment_of_the_start_loses_and_repeats_nothing(
    cluster: ObservedCluster, protocol: str
) -> None:
    effects = add_task(cluster)
    handles = [await cluster.app.submit("work", 0.1 + number / 1000) for number in range(30)]
    for moment in range(20):
        cluster.stall_commits(0.01)
        worker = cluster.spawn_worker(protocol=protocol, slots=2)
        await asyncio.sleep(moment * 0.002)
        worker.stop()
        await worker.task
        await asyncio.sleep(0.1)
        assert cluster.workers == []
    await cluster.start_worker()
    await require_completed(cluster, *(handle.id for handle in handles))
    assert len(effects) == 30


@simulation()
async def test_a_batch_that_waits_for_a_slot_is_not_started(
    cluster: ObservedCluster, protocol: str
) -> None:
    effects: list[int] = []

    @cluster.app.task(name="store", batch=Batch(10, wait=60, key=lambda row: row), max_retries=0)
    async def store(rows: list[int]) -> None:
        effects.extend(rows)
        await asyncio.sleep(4)

    worker = await cluster.start_worker(protocol=protocol, slots=1)
    handles = [await cluster.app.submit("store", row) for row in (1, 2)]
    await cluster.until(lambda: worker.running == 2)
    worker.stop()
    await worker.task
    assert effects == [1]
    await cluster.start_worker()
    await require_completed(cluster, *(handle.id for handle in handles))
    assert effects == [1, 2]
