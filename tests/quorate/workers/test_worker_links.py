"""Tests the worker's connection and `ReportQueue`: dead nodes, unknown frames and resending."""

import asyncio
from collections.abc import Callable

import msgspec
import pytest
from msgspec.msgpack import decode as unpack
from msgspec.msgpack import encode as pack
from observed_nodes import ObservedCluster, simulation

from cluster.services.base.errors import ProblemError
from quorate import Context, QuorateError, RetryLater, Scheduler, WorkerRefused
from quorate.executors.http import HttpFailed
from quorate.wire.frames import from_node
from quorate.worker import frame_decoding
from quorate.worker.report_queue import FRAME_BYTES_MAX, REPORT_INTERVAL_SECONDS, ReportQueue


@pytest.fixture
def app(cluster: ObservedCluster) -> Scheduler:
    return cluster.app


def test_frames_of_a_later_release_are_read() -> None:
    assert frame_decoding.decode_frame(pack(["weather", 1, {}])) is None
    assert frame_decoding.decode_frame(pack(["ack", 3, [], "new field"])) == from_node.Ack(3)
    assert frame_decoding.decode_frame(pack(["jobs", [[1, 2, "a"]]])) == from_node.Jobs(
        [from_node.Assignment(1, 2, "a")]
    )
    for bad in (pack(["jobs", 3]), pack(3), b"\xc1", b""):
        with pytest.raises(msgspec.MsgspecError):
            frame_decoding.decode_frame(bad)


async def test_checkpoints_are_sent_again_after_a_reconnect_unless_they_are_stale() -> None:
    outbox = ReportQueue()
    outbox.checkpoint((1, 1), b"1")
    outbox.checkpoint((2, 1), b"2")
    assert outbox.checkpoints.take(()) == [(1, 1, b"1"), (2, 1, b"2")]
    outbox.restart([(2, 1)], 0)
    assert outbox.checkpoints.take(()) == [(1, 1, b"1")]


async def test_results_gather_and_stay_held_until_acknowledged() -> None:
    outbox = ReportQueue()
    outbox.add_success((1, 1), b"1", None)
    outbox.add_success((2, 1), None, "log")
    outbox.add_failure((3, 2), "ValueError", "bad", True, None)
    outbox.released((4, 1))
    outbox.credit(4)
    sent = [unpack(frame) for frame in outbox.take_frames()]
    assert sent == [
        ["done", 1, [[1, 1, b"1", None], [2, 1, None, "log"]], 4],
        ["failed", 2, [[3, 2, "ValueError", "bad", True, None]], 0],
        ["released", 3, [[4, 1]], 0],
    ]
    assert outbox.take_frames() == []
    outbox.ack(1)
    assert outbox.held == {(3, 2), (4, 1)}
    outbox.restart([(4, 1)], 7)
    again = [unpack(frame) for frame in outbox.take_frames()]
    assert again == [["failed", 4, [[3, 2, "ValueError", "bad", True, None]], 7]]
    outbox.ack(3)  # An ack from the previous connection is ignored.
    assert outbox.held == {(3, 2)}
    outbox.ack(4)
    await outbox.wait_empty()


async def test_a_node_that_reads_columns_gets_successes_without_rows() -> None:
    outbox = ReportQueue()
    outbox.columns = True
    outbox.add_success((1, 1), None, None)
    outbox.add_success((2, 3), None, None)
    outbox.credit(2)
    assert [unpack(frame) for frame in outbox.take_frames()] == [
        ["completed", 1, [1, 2], [1, 3], None, None, 2]
    ]
    outbox.add_success((3, 1), b"3", None)
    outbox.add_success((4, 1), None, "log")
    outbox.released((5, 1))
    assert [unpack(frame) for frame in outbox.take_frames()] == [
        ["completed", 2, [3, 4], [1, 1], [b"3", None], [None, "log"], 0],
        ["released", 3, [[5, 1]], 0],
    ]
    outbox.ack(1)
    assert outbox.held == {(3, 1), (4, 1), (5, 1)}
    outbox.columns = False  # The next link does not offer columns.
    outbox.restart([(4, 1)], 0)
    assert [unpack(frame) for frame in outbox.take_frames()] == [
        ["done", 4, [[3, 1, b"3", None]], 0],
        ["released", 5, [[5, 1]], 0],
    ]


async def test_successes_with_and_without_an_output_share_a_frame() -> None:
    outbox = ReportQueue()
    outbox.columns = True
    outbox.add_success((1, 1), None, None)
    outbox.add_success((2, 1), b"2", None)
    assert [unpack(frame) for frame in outbox.take_frames()] == [
        ["completed", 1, [2, 1], [1, 1], [b"2", None], None, 0]
    ]
    outbox.add_success((3, 1), None, None)
    assert len(outbox.take_frames()) == 1
    outbox.columns = False  # The next link does not offer columns.
    outbox.restart([], 0)
    assert [unpack(frame) for frame in outbox.take_frames()] == [
        ["done", 3, [[2, 1, b"2", None], [1, 1, None, None], [3, 1, None, None]], 0]
    ]
    outbox.ack(3)
    assert outbox.held == set()


async def test_large_results_are_spread_over_frames() -> None:
    outbox = ReportQueue()
    for number in range(5):
        outbox.add_success((number, 1), b"x" * (FRAME_BYTES_MAX // 2), None)
    outbox.credit(5)
    sent = [unpack(frame) for frame in outbox.take_frames()]
    assert [len(frame[2]) for frame in sent] == [1, 1, 1, 1, 1]
    assert [frame[3] for frame in sent] == [5, 0, 0, 0, 0]


async def test_log_lines_that_a_result_carries_are_not_also_sent_live() -> None:
    outbox = ReportQueue()
    outbox.log((1, 1), "finished")
    outbox.log((2, 1), "running")
    outbox.add_success((1, 1), None, "finished")
    sent = b"".join(outbox.take_frames())
    assert (sent.count(b"finished"), sent.count(b"running")) == (1, 1)


@pytest.mark.parametrize("pause_seconds", [0, REPORT_INTERVAL_SECONDS * 2])
async def test_a_log_line_after_an_earlier_round_wakes_the_link(pause_seconds: float) -> None:
    outbox = ReportQueue()
    outbox.log((1, 1), "first")
    outbox.take_frames()
    await asyncio.sleep(pause_seconds)
    assert outbox.take_frames() == []
    outbox.log((1, 1), "second")
    await asyncio.wait_for(outbox.wake.wait(), REPORT_INTERVAL_SECONDS * 2)
    assert [unpack(frame) for frame in outbox.take_frames()] == [["log", [[1, 1, "second"]]]]


async def test_log_lines_of_threads_wake_the_loop_once_in_a_report_interval() -> None:
    outbox = ReportQueue()
    calls: list[Callable[[], None]] = []
    outbox.log((1, 1), "first", calls.append)
    calls.pop()()
    outbox.log((1, 1), "second", calls.append)
    assert calls == []
    await outbox.wake.wait()
    (frame,) = outbox.take_frames()
    assert unpack(frame) == ["log", [[1, 1, "first"], [1, 1, "second"]]]
    outbox.log((1, 1), "third", calls.append)
    assert len(calls) == 1


async def test_a_flood_of_live_log_is_cut() -> None:
    outbox = ReportQueue()
    for _ in range(1000):
        outbox.log((1, 1), "x" * 10_000)
    size = sum(len(frame) for frame in outbox.take_frames())
    assert 500_000 < size < 1_200_000


@simulation()
async def test_a_silent_node_is_left(cluster: ObservedCluster) -> None:
    await cluster.start_worker()
    cluster.streams[0].is_silent = True
    await cluster.until(lambda: len(cluster.streams) == 2 and cluster.streams[1].frames)
    assert cluster.streams[1].offer["worker_id"] == "w1"


@simulation()
async def test_an_idle_worker_sends_heartbeats(cluster: ObservedCluster) -> None:
    await cluster.start_worker()
    link = cluster.streams[-1]
    await cluster.until(lambda: len(link.sent("heartbeat")) >= 8)  # twice as long as the TTL
    assert (cluster.streams, cluster.workers) == ([link], [1])


@simulation()
async def test_a_drain_by_the_cluster_ends_the_worker(
    cluster: ObservedCluster,
    app: Scheduler,
    caplog: pytest.LogCaptureFixture,
) -> None:
    gate = asyncio.Event()

    @app.task()
    async def work() -> str:
        await gate.wait()
        return "done"

    worker = await cluster.start_worker(grace=0)  # a drain waits for jobs, whatever the grace
    handle = await work.submit()
    link = cluster.streams[-1]
    await cluster.until_running(handle)
    await link.connection._socket.send_bytes(pack(["drain", "its key has expired"]))
    await cluster.until(lambda: ["drain"] in link.frames)
    assert "this worker gets no more jobs: its key has expired" in caplog.text
    gate.set()
    async with asyncio.timeout(60):
        await worker.task
    assert await handle.result(60) == "done"
    assert link.frames[-1] == ["bye"]


@simulation()
async def test_a_refused_registration_ends_the_worker(
    cluster: ObservedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(queues: object) -> None:
        raise ProblemError("forbidden", "this key may not serve the queue")

    monkeypatch.setattr("cluster.api.workers.stream_websocket.served_queues", refuse)
    with pytest.raises(WorkerRefused, match="this key may not serve the queue"):
        await cluster.start_worker()


@simulation()
async def test_a_worker_waits_for_a_cluster_that_is_not_there_yet(cluster: ObservedCluster) -> None:
    cluster.kill(0)
    worker = cluster.spawn_worker()
    await asyncio.sleep(10)
    assert not worker.registered.is_set()
    cluster.restart(0)
    await worker.registered.wait()
    worker.stop()
    await worker.task
    assert cluster.workers == []


@simulation()
async def test_leaving_with_results_that_nobody_took_is_an_error(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    worker = await cluster.start_worker()
    link = cluster.streams[-1]
    link.is_losing_results = True
    await app.submit("simulate")
    await cluster.until(lambda: link.results)
    worker.stop()
    with pytest.raises(QuorateError, match="1 results could not be delivered"):
        await worker.task


@simulation()
async def test_a_program_with_a_worker_inside_ends_well_when_the_cluster_ends_first(
    cluster: ObservedCluster, app: Scheduler, caplog: pytest.LogCaptureFixture
) -> None:
    """This happens when all instances of a service with embedded nodes shut down together."""
    async with cluster.new_worker(grace=0) as worker:
        await worker.registered.wait()
        link = cluster.streams[-1]
        link.is_losing_results = True
        await app.submit("simulate")
        await cluster.until(lambda: link.results)
        cluster.kill(0)
    assert (
        "1 results could not be delivered before the worker stopped: their jobs run again"
        in caplog.text
    )


async def test_reclaimed_slots_are_deducted_from_later_credit() -> None:
    outbox = ReportQueue()
    outbox.credit(-2)
    assert outbox.take_frames() == []
    outbox.credit(3)
    assert [unpack(frame) for frame in outbox.take_frames()] == [["credit", 1]]


async def test_checkpoints_are_sent_once_a_second_and_before_their_result() -> None:
    def sent() -> list[list[object]]:
        return [unpack(frame)[:2] for frame in outbox.take_frames()]

    outbox = ReportQueue()
    outbox.takes_checkpoints = True
    outbox.checkpoint((1, 1), b"1")
    assert sent() == [["checkpoint", [[1, 1, b"1"]]]]
    for key, state in (((1, 1), b"2"), ((1, 1), b"3"), ((2, 1), b"4")):
        outbox.checkpoint(key, state)
    await asyncio.sleep(0.9)
    outbox.released((2, 1))
    assert sent() == [["checkpoint", [[2, 1, b"4"]]], ["released", 1]]
    await asyncio.wait_for(outbox.wake.wait(), 0.2)
    assert sent() == [["checkpoint", [[1, 1, b"3"]]]]
    outbox.ack(1)
    outbox.restart((), 0)
    assert sent() == [["checkpoint", [[1, 1, b"3"]]]]


async def test_measurements_of_an_attempt_add_up_and_are_resent_with_overruns() -> None:
    outbox = ReportQueue()
    outbox.measures.is_supported = True
    for cpu_us, memory_bytes, seconds in ((10, 700, 1), (20, 300, 2)):
        outbox.measures.put((1, 1), cpu_us, memory_bytes)
        outbox.measures.put_slotless((1, 1), seconds, 5)
    outbox.overrun((1, 1))
    for _ in range(2):
        assert [unpack(frame) for frame in outbox.take_frames()] == [
            ["measured", [[1, 1, 30, 700, 3_000, 5_000]]],
            ["over", [[1, 1]]],
        ]
        assert outbox.take_frames() == []
        outbox.restart((), 0)


async def test_no_text_for_people_shows_a_secret() -> None:
    secret = "value-of-the-report-test"
    outbox = ReportQueue()
    outbox.takes_checkpoints = True
    outbox.mask.add([secret])
    outbox.add_success((1, 1), b'"output"', f"success {secret}")
    outbox.add_failure((2, 1), "Error", f"message {secret}", True, f"failure {secret}")
    outbox.progress((3, 1), 0.5, f"progress {secret}")
    outbox.log((3, 1), f"line {secret}")
    outbox.resend_logs({(4, 1): f"resent {secret}"})
    sent = b"".join(outbox.take_frames()).decode("latin-1")
    words = "success", "message", "failure", "progress", "line", "resent"
    assert all(f"{word} " in sent for word in words)
    assert secret not in sent


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@simulation()
async def test_a_retry_has_the_requested_delay_and_the_context_of_its_job(
    cluster: ObservedCluster, app: Scheduler, protocol: str
) -> None:
    attempts, times = [], []

    @app.task(queue="mail", max_retries=4, timeout=0.5)
    async def send(ctx: Context) -> None:
        attempts.append((ctx.queue, ctx.attempt, ctx.failures, ctx.max_retries, ctx.stop_reason))
        times.append(asyncio.get_running_loop().time())
        if ctx.attempt == 1:
            raise HttpFailed("busy", 7)
        if ctx.attempt == 2:
            raise RetryLater(3)
        await asyncio.sleep(0.4)

    await cluster.start_worker(protocol=protocol)
    await (await send.submit()).result(60)
    assert attempts == [("mail", 1, 0, 4, None), ("mail", 2, 1, 4, None), ("mail", 3, 1, 4, None)]
    assert 7 <= times[1] - times[0] < 10
    assert 3 <= times[2] - times[1] < 5


@simulation()
async def test_a_stopped_worker_gives_jobs_exactly_their_grace_period(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    worker = await cluster.start_worker(grace="2s")
    jobs = [await app.submit("simulate", {"execution_time_ms": each}) for each in (1_900, 2_500)]
    await cluster.until_running(*jobs)
    worker.stop()
    await worker.task
    assert [cluster.status(job.id) for job in jobs] == ["completed", "pending"]
