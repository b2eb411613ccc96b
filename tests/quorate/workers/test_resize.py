"""Tests `workers resize` with real workers on a simulated cluster."""

import asyncio
from typing import Any

import pytest

from quorate import Batch
from quorate.cli import main
from quorate.errors import NotFound, ValidationError
from tests.quorate.observed_nodes import ObservedCluster, ObservedNode, StartWorker, simulation

PROTOCOLS = pytest.mark.parametrize("protocol", ["stream", "poll"])
HEARTBEAT_SECONDS = 5  # A polling worker has learnt its size by then.


class Load:
    """A task whose calls take 30 seconds, and the number of calls that each start has seen."""

    def __init__(self, cluster: ObservedCluster, **options: Any) -> None:
        self.running = 0
        self.seen: list[int] = []

        @cluster.app.task(**options)
        async def work(numbers: list[int]) -> None:
            self.running += 1
            self.seen.append(self.running)
            await asyncio.sleep(30)
            self.running -= 1

        self.task = work

    async def peak_of(self, count: int, item: Any = (1,)) -> int:
        self.seen.clear()
        for job in [await self.task.submit(item) for _ in range(count)]:
            await job.result()
        return max(self.seen)


@PROTOCOLS
@simulation()
async def test_an_idle_worker_shrinks_and_grows(cluster: ObservedCluster, protocol: str) -> None:
    load = Load(cluster)
    worker = await cluster.start_worker(slots=6, protocol=protocol)
    for slots in (2, 8):
        assert (await cluster.app.client.workers.resize(worker.worker_id, slots)).slots == slots
        await asyncio.sleep(HEARTBEAT_SECONDS)
        assert (await load.peak_of(slots + 2), worker.slots) == (slots, slots)


@PROTOCOLS
@simulation()
async def test_running_jobs_outlast_a_smaller_size(cluster: ObservedCluster, protocol: str) -> None:
    load = Load(cluster)
    worker = await cluster.start_worker(slots=4, protocol=protocol)
    jobs = [await load.task.submit([1]) for _ in range(6)]
    await cluster.until(lambda: load.running == 4)
    await cluster.app.client.workers.resize(worker.worker_id, 1)
    assert [(await cluster.finished(job.id))["attempt"] for job in jobs] == [1] * 6
    assert load.seen == [1, 2, 3, 4, 1, 1]


@PROTOCOLS
@simulation()
async def test_a_full_worker_uses_new_slots(cluster: ObservedCluster, protocol: str) -> None:
    load = Load(cluster)
    worker = await cluster.start_worker(slots=1, protocol=protocol)
    jobs = [await load.task.submit([1]) for _ in range(3)]
    await cluster.until(lambda: load.running == 1)
    await cluster.app.client.workers.resize(worker.worker_id, 3)
    await cluster.finished(jobs[-1].id)
    assert load.seen == [1, 2, 3]


@pytest.mark.parametrize("lost_frames", [set(), {"resize"}])
@simulation(nodes=3)
async def test_the_size_survives_the_leader(
    cluster: ObservedCluster, lost_frames: set[str]
) -> None:
    load = Load(cluster)
    worker = await cluster.start_worker(slots=6)
    cluster.lost_frames |= lost_frames
    await cluster.app.client.workers.resize(worker.worker_id, 2)
    await asyncio.sleep(1)
    cluster.lost_frames.clear()
    await cluster.move_leader((cluster.urls.index(cluster.leader.raft.leader_http) + 1) % 3)
    assert (await load.peak_of(5), worker.slots) == (2, 2)
    assert (await cluster.app.client.workers.get(worker.worker_id)).slots == 2


@simulation()
async def test_the_calls_of_a_batch_task_follow_the_size(cluster: ObservedCluster) -> None:
    load = Load(cluster, batch=Batch(size=2, wait=1))
    worker = await cluster.start_worker(slots=2)
    for slots in (4, 1):
        await cluster.app.client.workers.resize(worker.worker_id, slots)
        assert await load.peak_of(2 * slots + 4, 1) == slots


@simulation()
async def test_a_refused_resize_changes_nothing(cluster: ObservedCluster) -> None:
    client = cluster.app.client
    worker = await cluster.start_worker(slots=3)
    other = await client.transport.json("POST", "/v1/workers", {"tasks": ["t"], "speaks": []})
    with pytest.raises(ValidationError, match="Restart it with the new number of slots"):
        await client.workers.resize(other["worker_id"], 2)
    with pytest.raises(ValidationError, match="slots"):
        await client.workers.resize(worker.worker_id, 0)
    with pytest.raises(NotFound):
        await client.workers.resize("w99", 2)
    assert [each.slots for each in await client.workers.list()] == [3, 1]


async def test_the_command_resizes_a_worker(
    observed: ObservedNode, start_worker: StartWorker, capsys: pytest.CaptureFixture[str]
) -> None:
    worker = await start_worker(slots=3)
    argv = ["workers", "resize", str(worker.worker_id), "--slots", "1", "--nodes", *observed.urls]
    assert await asyncio.to_thread(main, argv) == 0
    assert '"slots":1,' in capsys.readouterr().out
    await observed.until(lambda: worker.slots == 1)
