"""Tests a worker on the WebSocket stream: job outcomes, failover and shutdown."""

import asyncio

import msgspec
import pytest
from observed_nodes import ObservedCluster, simulation

from quorate import Context, NonRetryable, Scheduler, current


@pytest.fixture
def app(cluster: ObservedCluster) -> Scheduler:
    return cluster.app


class Order(msgspec.Struct):
    number: int
    note: str = ""


def retryable(cluster: ObservedCluster) -> list[bool]:
    """Returns, for each failure that the worker has reported, whether it allowed a retry."""
    return [item[4] for frame in cluster.streams[-1].sent("failed") for item in frame[2]]


@simulation()
async def test_async_and_thread_tasks_return_typed_results(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    @app.task()
    async def double(order: Order, ctx: Context) -> Order:
        await asyncio.sleep(0)
        assert current() is ctx
        return Order(order.number * 2, f"{ctx.name} {ctx.attempt}")

    @app.task()
    def shout(text: str, ctx: Context) -> str:
        assert current().job_id == ctx.job_id
        return text.upper()

    await cluster.start_worker()
    first = await double.submit(Order(21))
    second = await shout.submit("hi")
    assert await first.result(timeout=5) == Order(42, "double 1")
    assert await second.result(timeout=5) == "HI"


@simulation()
async def test_a_failure_carries_type_message_and_traceback(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    @app.task(max_retries=0)
    async def broken() -> None:
        raise KeyError("no such thing")

    await cluster.start_worker()
    handle = await broken.submit()
    job = await handle.wait()
    assert (job.error_type, retryable(cluster)) == ("KeyError", [True])
    assert 'raise KeyError("no such thing")' in await cluster.log_of(handle)
    assert "runner.py" not in await cluster.log_of(handle)


@pytest.mark.parametrize("error", [NonRetryable("never"), ValueError("never")])
@simulation()
async def test_final_errors_are_not_retried(
    error: Exception, cluster: ObservedCluster, app: Scheduler
) -> None:
    @app.task(non_retryable=ValueError)
    async def broken() -> None:
        raise error

    await cluster.start_worker()
    job = await (await broken.submit()).wait()
    assert (job.status, job.failures, retryable(cluster)) == ("failed", 1, [False])


@simulation()
async def test_a_bad_payload_is_final_and_says_where(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    @app.task()
    async def take(order: Order) -> None: ...

    await cluster.start_worker()
    job = await (await app.client.submit("take", {"number": "x"})).wait()
    assert (job.status, retryable(cluster)) == ("failed", [False])
    assert "Expected `int`, got `str` - at `$.number`" in str(job.error_message)


@simulation()
async def test_sys_exit_in_a_task_does_not_end_the_worker(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    @app.task(max_retries=0)
    async def leave() -> None:
        raise SystemExit(3)

    worker = await cluster.start_worker()
    job = await (await leave.submit()).wait()
    assert job.error_type == "SystemExit"
    assert (await (await app.submit("simulate")).wait(60)).status == "completed"
    assert worker.finished_count == 2


@simulation()
async def test_a_timeout_stops_the_task_and_is_reported(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    stopped = asyncio.Event()

    @app.task(timeout=0.05, max_retries=0)
    async def slow(ctx: Context) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            assert ctx.cancelled
            stopped.set()

    await cluster.start_worker()
    job = await (await slow.submit()).wait()
    assert stopped.is_set()
    assert job.error_type == "timeout"
    assert job.error_message == "ran longer than its timeout of 0.05 s"


@simulation()
async def test_a_cancelled_job_is_really_stopped_and_its_slot_is_free_again(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    started, stopped = asyncio.Event(), asyncio.Event()

    @app.task()
    async def slow(ctx: Context) -> None:
        started.set()
        await ctx.wait_cancelled()
        stopped.set()

    worker = await cluster.start_worker(slots=1)
    handle = await slow.submit()
    await started.wait()
    await handle.cancel()
    await stopped.wait()
    assert (await (await app.submit("simulate")).wait(60)).status == "completed"
    assert worker.running == 0
    assert await handle.status() == "cancelled"


@simulation()
async def test_a_job_that_shall_stop_says_how_it_ended(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    @app.task()
    async def endless() -> None:
        await asyncio.Event().wait()

    @app.task()
    async def dutiful(ctx: Context) -> str:
        await ctx.wait_cancelled()
        return "what I have so far"

    await cluster.start_worker()
    first, second = await endless.submit(), await dutiful.submit()
    for handle in (first, second):
        await cluster.until_running(handle)
        cluster.ask_to_stop(handle.id)
    job = await first.wait()
    assert (job.error_type, retryable(cluster)) == ("cancelled", [False])
    job = await second.wait()
    assert (job.status, job.output) == ("completed", "what I have so far")


@simulation(nodes=3)
async def test_unacknowledged_results_are_resent_to_the_new_leader(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    worker = await cluster.start_worker()
    link = cluster.streams[-1]
    link.is_losing_results = True
    handle = await app.submit("simulate")
    await cluster.until(lambda: link.results)
    assert await handle.status() == "running"
    await cluster.move_leader(2)
    assert (await handle.wait(60)).status == "completed"
    again = cluster.streams[-1]
    assert again is not link
    assert again.offer["running"] == [[int(handle.id), 1]]
    assert worker.worker_id == "w1"


@simulation(nodes=3)
async def test_running_jobs_survive_a_failover_and_stale_ones_are_dropped(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    gate = asyncio.Event()
    stopped: list[str] = []

    @app.task()
    async def wait(ctx: Context) -> str:
        try:
            await gate.wait()
        except asyncio.CancelledError:
            stopped.append(ctx.job_id)
            raise
        return "kept"

    await cluster.start_worker(slots=2)
    kept, lost = await wait.submit_many([None, None])
    await cluster.until_running(lost)
    old = cluster.streams[-1]
    # The attempt ends without the worker, which finds out only when it registers again.
    cluster.lost_frames |= {"cancel", "stop"}
    failure = {"attempt": 1, "error": "reported by somebody else", "retryable": False}
    await app.client.transport.json("PUT", f"/v1/jobs/{lost.id}/fail", body=failure)
    assert stopped == []
    await cluster.move_leader(1)
    await cluster.until(lambda: cluster.streams[-1] is not old and stopped)
    gate.set()
    assert await kept.result(60) == "kept"
    assert stopped == [lost.id]


@simulation(nodes=3)
async def test_credit_never_exceeds_free_slots_after_a_reconnect(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    gate = asyncio.Event()
    running, most = 0, 0

    @app.task()
    async def count() -> None:
        nonlocal running, most
        running += 1
        most = max(most, running)
        await gate.wait()
        running -= 1

    await cluster.start_worker(slots=3)
    handles = await count.submit_many([None] * 2)
    await cluster.until_running(*handles)
    old = cluster.streams[-1]
    await cluster.move_leader(1)
    await cluster.until(lambda: cluster.streams[-1] is not old)
    handles += await count.submit_many([None] * 6)
    await cluster.until_running(handles[2])
    assert [await each.status() for each in handles] == ["running"] * 3 + ["pending"] * 5
    gate.set()
    assert [view.status for view in [await h.wait(60) for h in handles]] == ["completed"] * 8
    assert most <= 3


@simulation()
async def test_progress_and_logs_reach_the_node(cluster: ObservedCluster, app: Scheduler) -> None:
    gate = asyncio.Event()

    @app.task()
    async def chatty(ctx: Context) -> None:
        ctx.progress(0.1, "start")
        ctx.progress(2.5, "half")
        ctx.log("one", 2)
        ctx.logger.warning("careful %s", "now")
        await gate.wait()

    await cluster.start_worker()
    handle = await chatty.submit()
    await cluster.until(lambda: cluster.streams[-1].sent("progress"))
    progress = (await handle.job()).progress
    assert (progress.fraction, progress.message) == (1.0, "half")
    gate.set()
    await handle.result(60)
    assert await cluster.log_of(handle) == "one 2\nWARNING careful now"


@simulation(nodes=3)
async def test_logs_and_progress_are_resent_to_the_new_leader(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    gate = asyncio.Event()

    @app.task()
    async def chatty(ctx: Context) -> None:
        ctx.progress(0.5, "half")
        ctx.log("one")
        ctx.log("two")
        await gate.wait()

    await cluster.start_worker()
    handle = await chatty.submit()
    old = cluster.streams[-1]
    await cluster.until(lambda: old.sent("progress"))
    await cluster.move_leader(1)
    await cluster.until(lambda: cluster.streams[-1] is not old and cluster.streams[-1].sent("log"))
    assert (await handle.job()).progress.message == "half"
    (said,) = cluster.streams[-1].sent("log")
    assert said == ["log", [[int(handle.id), 1, "one\ntwo", True]]]
    gate.set()
    await handle.result(60)


@simulation()
async def test_leaving_hands_back_what_does_not_finish(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    saw_shutdown = asyncio.Event()

    @app.task()
    async def endless(ctx: Context) -> None:
        while not ctx.shutdown_requested:  # noqa: ASYNC110 - a loop as users write it
            await asyncio.sleep(0.01)
        saw_shutdown.set()
        await asyncio.Event().wait()

    worker = await cluster.start_worker(grace=0.2)
    handle = await endless.submit()
    await cluster.until_running(handle)
    worker.stop()
    await worker.task
    job = await handle.job()
    assert saw_shutdown.is_set()
    assert (job.status, job.failures, len(cluster.streams[-1].sent("released"))) == (
        "pending",
        0,
        1,
    )
    assert cluster.workers == []


@simulation()
async def test_leaving_lets_running_jobs_finish(cluster: ObservedCluster, app: Scheduler) -> None:
    gate = asyncio.Event()

    @app.task()
    async def work() -> str:
        await gate.wait()
        return "done"

    worker = await cluster.start_worker(slots=1)
    first, second = await work.submit_many([None, None])
    await cluster.until_running(first)
    link = cluster.streams[-1]
    worker.stop()
    await cluster.until(lambda: ["drain"] in link.frames)
    gate.set()
    await worker.task
    assert await first.result(60) == "done"
    assert await second.status() == "pending"
    assert link.frames[-1] == ["bye"]


@simulation()
async def test_a_goodbye_is_heard_by_a_node_that_reads_it_late(cluster: ObservedCluster) -> None:
    worker = await cluster.start_worker()
    # The node reads no further frame while it commits the drain.
    cluster.stall_commits(0.1)
    link = cluster.streams[-1]
    worker.stop()
    await worker.task
    assert link.frames[-1] == ["bye"]
    assert cluster.workers == []


@simulation(nodes=3, worker_ttl_seconds=600)
async def test_a_leader_that_vanished_is_left_for_the_one_that_others_follow(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    await cluster.start_worker()
    link = cluster.streams[-1]
    link.is_losing_results = True
    handle = await app.submit("simulate")
    await cluster.until(lambda: link.results)
    link.is_silent = True
    await asks(cluster, 2)
    assert cluster.streams == [link]  # All nodes follow the leader, so it is slow and not gone.
    cluster.world.cut_leader("1h")
    async with asyncio.timeout(60):  # This is a tenth of the worker's TTL.
        await cluster.until(lambda: cluster.streams[-1] is not link)
    assert (await handle.wait(60)).status == "completed"


@simulation(nodes=3)
async def test_an_idle_worker_asks_about_a_node_that_is_silent(cluster: ObservedCluster) -> None:
    await cluster.start_worker()
    link = cluster.streams[-1]
    link.is_silent = True
    await asks(cluster, 2)
    assert cluster.streams == [link]
    assert not link.connection._socket.closed


async def asks(cluster: ObservedCluster, times: int) -> None:
    """Waits until the nodes have received `times` more requests for the current leader."""
    before = len(cluster.to("/v1/cluster"))
    await cluster.until(lambda: len(cluster.to("/v1/cluster")) >= before + times)
