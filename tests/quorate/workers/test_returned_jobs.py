"""The order of returned jobs and of a worker's queues, and workers that return after a silence."""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from typing import Any

import pytest

from cluster.machine.invariants import check_invariants
from quorate import Context, JobFailed, Scheduler
from tests.quorate.observed_nodes import ObservedCluster, ObservedWorker, simulation


def define_work(cluster: ObservedCluster, **options: Any) -> tuple[Any, list[str]]:
    """Returns a task that sleeps, and the list in which it records its starts."""
    starts: list[str] = []

    @cluster.app.task(**options)
    async def work(name: str, seconds: float) -> str:
        starts.append(name)
        await asyncio.sleep(seconds)
        return name

    return work, starts


@contextmanager
def cut_off(cluster: ObservedCluster, worker: ObservedWorker) -> Iterator[None]:
    network = cluster.world.cluster.loop.network
    is_cut = network.is_cut
    network.is_cut = lambda one, other: worker.process in (one, other) or is_cut(one, other)
    try:
        yield
    finally:
        network.is_cut = is_cut


@pytest.mark.parametrize("end", ["stop", "kill", "stop, and a new leader"])
@simulation(nodes=3)
async def test_returned_jobs_start_before_the_backlog(cluster: ObservedCluster, end: str) -> None:
    work, starts = define_work(cluster)
    handles = [await work.submit(str(n), 5) for n in range(6)]
    worker = await cluster.start_worker(slots=2, grace=0)
    await cluster.until(lambda: len(starts) == 2)
    cluster.kill_worker(worker) if end == "kill" else worker.stop()
    await cluster.until(lambda: not cluster.workers)
    if "leader" in end:
        await cluster.move_leader(1)
    await cluster.start_worker(slots=1)
    await handles[-1].result()
    assert starts == [*"01012345"]


@simulation()
async def test_a_returned_job_has_its_whole_queue_timeout_each_time(
    cluster: ObservedCluster,
) -> None:
    work, starts = define_work(cluster, queue_timeout=20)
    handle = await work.submit("a", 1_000)
    for count in (1, 2):
        await asyncio.sleep(15)
        worker = await cluster.start_worker(grace=0)
        await cluster.until(lambda count=count: len(starts) == count)
        worker.stop()
        await worker.task
    await asyncio.sleep(22)
    assert cluster.job(handle.id)["error_type"] == "expired"


@simulation()
async def test_the_queues_of_a_worker_take_turns(cluster: ObservedCluster) -> None:
    cluster.app = Scheduler(cluster.urls, name="shop")
    _, starts = define_work(cluster)
    handles = [
        await cluster.app.submit("work", {"name": queue, "seconds": 1}, queue=queue)
        for queue in ["bulk"] * 20 + ["mail"] * 3
    ]
    await cluster.start_worker(slots=1, queues=["bulk", "mail"])
    await asyncio.gather(*(handle.result() for handle in handles))
    assert starts[:6] == ["bulk", "mail"] * 3
    await cluster.app.close()


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize("seconds", [[40], [8], [8, 40]], ids=["running", "finished", "both"])
@simulation()
async def test_a_returning_worker_keeps_its_attempts(
    cluster: ObservedCluster, protocol: str, seconds: list[int]
) -> None:
    work, starts = define_work(cluster)
    worker = await cluster.start_worker(protocol=protocol)
    handles = [await work.submit(str(each), each) for each in seconds]
    await cluster.until(lambda: len(starts) == len(seconds))
    started_at = [cluster.job(handle.id)["started_at"] for handle in handles]
    with cut_off(cluster, worker):
        await cluster.until(lambda: not cluster.workers)
        await asyncio.sleep(5)
    await cluster.until(lambda: cluster.workers)
    check_invariants(cluster.leader.raft.state)
    assert [await handle.result() for handle in handles] == starts == [*map(str, seconds)]
    jobs = [cluster.job(handle.id) for handle in handles]
    assert {(job["attempt"], job["failures"]) for job in jobs} == {(1, 0)}
    assert [job["started_at"] for job in jobs] == started_at


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize("seconds", [8, 100], ids=["finished", "running"])
@pytest.mark.parametrize("has_new_leader", [False, True], ids=["same leader", "new leader"])
@simulation(nodes=3)
async def test_a_last_attempt_outlasts_the_silences_of_its_worker(
    cluster: ObservedCluster, protocol: str, seconds: int, has_new_leader: bool
) -> None:
    cluster.app = Scheduler(cluster.urls, name="shop")
    work, starts = define_work(cluster)
    worker = await cluster.start_worker(protocol=protocol)
    last = await work.submit("last", seconds, max_retries=0, locks=["db"])
    other = await work.submit("other", seconds)
    await cluster.until(lambda: len(starts) == 2)
    for _ in range(2):
        with cut_off(cluster, worker):
            await asyncio.sleep(15)
            if has_new_leader:
                await cluster.move_leader(1)
            await asyncio.sleep(5)
        await asyncio.sleep(20)
    check_invariants(cluster.leader.raft.state)
    assert [await last.result(), await other.result()] == starts == ["last", "other"]
    assert [cluster.job(each.id)["failures"] for each in (last, other)] == [0, 0]
    await cluster.app.close()


@simulation()
async def test_the_last_of_several_attempts_outlasts_a_silence(cluster: ObservedCluster) -> None:
    cluster.app = Scheduler(cluster.urls, name="shop")
    attempts: list[int] = []

    @cluster.app.task(max_retries=1)
    async def flaky(ctx: Context) -> int:
        attempts.append(ctx.attempt)
        await asyncio.sleep(8)
        return 1 // (ctx.attempt - 1)

    worker = await cluster.start_worker()
    handle = await flaky.submit()
    await cluster.until(lambda: len(attempts) == 2)
    with cut_off(cluster, worker):
        await asyncio.sleep(20)
    assert (await handle.result(), attempts) == (1, [1, 2])
    await cluster.app.close()


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@simulation(worker_return_seconds=60)
async def test_only_last_attempts_wait_for_a_dead_worker(
    cluster: ObservedCluster, protocol: str
) -> None:
    cluster.app = Scheduler(cluster.urls, name="shop")
    work, starts = define_work(cluster)
    worker = await cluster.start_worker(protocol=protocol)
    last = await work.submit("last", 5, max_retries=0)
    other = await work.submit("other", 5)
    await cluster.until(lambda: len(starts) == 2)
    cluster.kill_worker(worker)
    await cluster.start_worker()
    assert await other.result(timeout=30) == "other"
    assert cluster.job(last.id)["status"] == "running"
    with pytest.raises(JobFailed, match="was lost"):
        await last.result(timeout=60)
    assert (starts, len(cluster.workers)) == (["last", "other", "other"], 1)
    await cluster.app.close()


@pytest.mark.parametrize("report_seconds", [0, 20])
@simulation()
async def test_a_last_attempt_does_not_wait_for_a_worker_that_has_exited(
    cluster: ObservedCluster, report_seconds: int
) -> None:
    cluster.app = Scheduler(cluster.urls, name="shop")
    work, starts = define_work(cluster)
    worker = await cluster.start_worker()
    last = await work.submit("last", 5, max_retries=0)
    await cluster.until(lambda: starts)
    (worker_id,) = cluster.workers
    cluster.kill_worker(worker)
    await asyncio.sleep(report_seconds)
    cluster.leader.registry.note_exit(worker_id)
    assert (await last.wait(timeout=5)).error_type == "worker_lost"
    await cluster.app.close()


@pytest.mark.parametrize("seconds", [8, 40], ids=["finished", "running"])
@pytest.mark.parametrize(("names", "size"), [("a", 1), ("ab", 1), ("abc", 2)])
@simulation()
async def test_a_returning_worker_keeps_an_attempt_whose_lock_has_stayed_free(
    cluster: ObservedCluster, seconds: int, names: str, size: int
) -> None:
    work, starts = define_work(cluster)
    await cluster.app.client.locks.resize("db", size)
    worker = await cluster.start_worker()
    handles = [await work.submit(name, seconds, locks=["db"]) for name in names]
    await cluster.until(lambda: len(starts) == size)
    with cut_off(cluster, worker):
        await cluster.until(lambda: not cluster.workers)
        await asyncio.sleep(5)
    await cluster.until(lambda: cluster.workers)
    await asyncio.sleep(1)
    check_invariants(cluster.leader.raft.state)
    assert seconds == 8 or len(starts) == size
    assert [await handle.result() for handle in handles] == starts == [*names]


@pytest.mark.parametrize("meanwhile", ["held", "held and released", "edited"])
@pytest.mark.parametrize("names", ["a", "ab"])
@simulation()
async def test_a_returning_worker_drops_an_attempt_whose_lock_or_job_has_moved_on(
    cluster: ObservedCluster, meanwhile: str, names: str
) -> None:
    work, starts = define_work(cluster)
    worker = await cluster.start_worker()
    handles = [await work.submit(name, 60, locks=["db"]) for name in names]
    await cluster.until(lambda: starts)
    async with AsyncExitStack() as other_owner:
        with cut_off(cluster, worker):
            await cluster.until(lambda: not cluster.workers)
            await asyncio.sleep(1)
            if meanwhile == "edited":
                payload = {"name": "new", "seconds": 1}
                await cluster.app.client.jobs.change(handles[0].id, payload=payload)
            else:
                await other_owner.enter_async_context(cluster.app.lock("db"))
            if meanwhile == "held and released":
                await other_owner.aclose()
        await cluster.until(lambda: cluster.workers)
        await asyncio.sleep(1)
        check_invariants(cluster.leader.raft.state)
    assert await handles[0].result() == ("new" if meanwhile == "edited" else "a")
    assert cluster.job(handles[0].id)["attempt"] == 2


@pytest.mark.parametrize("meanwhile", ["started elsewhere", "edited"])
@simulation()
async def test_a_returning_worker_drops_an_attempt_whose_job_has_moved_on(
    cluster: ObservedCluster, meanwhile: str
) -> None:
    work, starts = define_work(cluster)
    worker = await cluster.start_worker()
    handle = await work.submit("old", 60)
    await cluster.until(lambda: starts)
    with cut_off(cluster, worker):
        await cluster.until(lambda: not cluster.workers)
        if meanwhile == "edited":
            await cluster.app.client.jobs.change(handle.id, payload={"name": "new", "seconds": 1})
        else:
            await cluster.start_worker()
        await asyncio.sleep(1)
    assert await handle.result() == ("new" if meanwhile == "edited" else "old")
    assert (len(starts), cluster.job(handle.id)["attempt"]) == (2, 2)


@pytest.mark.parametrize("delay", [1, 30], ids=["due again", "in its backoff"])
@pytest.mark.parametrize("kind", ["plain", "locked", "edited"])
@simulation()
async def test_a_job_that_has_lost_a_worker_outlasts_the_silence_of_the_next(
    cluster: ObservedCluster, delay: int, kind: str
) -> None:
    cluster.app = Scheduler(cluster.urls, name="shop")
    retry = {"strategy": "fixed", "base_seconds": delay, "jitter": False}
    work, starts = define_work(cluster, max_retries=5, retry=retry)
    worker = await cluster.start_worker()
    handle = await work.submit("old", 150, locks=["db"] if kind == "locked" else [])
    await cluster.until(lambda: starts)
    cluster.kill_worker(worker)
    worker = await cluster.start_worker()
    await cluster.until(lambda: len(starts) == 2)
    await asyncio.sleep(100)  # Otherwise the two losses count as one outage.
    with cut_off(cluster, worker):
        await asyncio.sleep(20)
        if kind == "edited":
            await cluster.app.client.jobs.change(handle.id, payload={"name": "new", "seconds": 1})
    await asyncio.sleep(20)
    check_invariants(cluster.leader.raft.state)
    await handle.result(timeout=100)
    assert starts[2:] == (["new"] if kind == "edited" else [])
    assert cluster.job(handle.id)["failures"] == len(starts) - 1
    await cluster.app.close()


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@pytest.mark.parametrize("step_seconds", [5, 13, 40])
@simulation()
async def test_a_durable_function_outlasts_the_silence_of_its_worker(
    cluster: ObservedCluster, protocol: str, step_seconds: int
) -> None:
    starts: list[str] = []

    async def step(name: str) -> None:
        starts.append(name)
        await asyncio.sleep(step_seconds)

    @cluster.app.task()
    async def order(ctx: Context) -> None:
        await ctx.run("pay", step, "pay")
        await ctx.run("ship", step, "ship")

    worker = await cluster.start_worker(protocol=protocol)
    handle = await order.submit()
    await cluster.until(lambda: starts)
    with cut_off(cluster, worker):
        await cluster.until(lambda: not cluster.workers)
        await asyncio.sleep(5)
    await handle.result()
    assert cluster.job(handle.id)["failures"] == 0
    assert starts == ["pay", "ship"]
