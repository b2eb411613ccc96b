"""Tests a worker whose tasks misbehave: stuck threads, swallowed cancellations, a blocked loop."""

import asyncio
import signal
import sys
import threading
import time

import pytest
from msgspec.msgpack import decode as unpack
from observed_nodes import ObservedCluster, ObservedNode, StartWorker, simulation

from quorate import Context, Scheduler, Worker
from quorate.executors import BUILT_IN, Tools, executors_for
from quorate.wire.frames.from_node import Assignment
from quorate.worker import WorkerAborted
from quorate.worker.report_queue import ReportQueue
from quorate.worker.runner import Runner
from quorate.worker.watchdog import RENEWALS_MAX, Watchdog
from tests.stopped_clock import StoppedClock


@pytest.mark.usefixtures("no_pauses")
async def test_a_timed_out_function_is_ended_before_its_job_is_retried(
    observed: ObservedNode,
    app: Scheduler,
    start_worker: StartWorker,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("quorate.worker.runner.COOPERATIVE_SECONDS", 0.1)
    running, overlaps, ended = 0, 0, 0

    @app.task(timeout=0.05, max_retries=1)
    def endless() -> None:
        nonlocal running, overlaps, ended
        running += 1
        overlaps += running > 1
        try:
            while True:
                time.sleep(0.01)
        finally:
            running -= 1
            ended += 1

    await start_worker(app, slots=2)
    job = await observed.finished((await endless.submit()).id)
    assert (job["error_type"], job["attempt"]) == ("timeout", 2)
    assert (running, overlaps, ended) == (0, 0, 2)


@pytest.mark.usefixtures("no_pauses")
async def test_an_unstoppable_function_is_reported_as_overdue_and_abandoned_later(
    observed: ObservedNode,
    app: Scheduler,
    start_worker: StartWorker,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The function blocks in C, so the attempt continues. The cluster must not start another."""
    for name in ("COOPERATIVE_SECONDS", "REINTERRUPT_SECONDS"):
        monkeypatch.setattr(f"quorate.worker.runner.{name}", 0.05)
    monkeypatch.setattr("quorate.worker.runner.HUNG_SECONDS", 0.5)
    gate = threading.Event()

    @app.task(timeout=0.05, max_retries=0)
    def deaf() -> None:
        gate.wait(60)

    worker = await start_worker(app, slots=1)
    first = await deaf.submit()
    (link,) = observed.streams
    await observed.until(lambda: ["over", [[int(first.id), 1]]] in link.frames)
    assert observed.status(first.id) == "running"
    assert (await observed.finished(first.id))["error_type"] == "timeout"
    waiting = await app.submit("simulate")
    assert (worker.running, observed.status(waiting.id)) == (1, "pending")
    gate.set()
    assert (await waiting.wait(60)).status == "completed"
    await observed.until(lambda: ["over", []] in link.frames)


@pytest.mark.real
async def test_an_aborted_worker_leaves_no_alarm_and_fails_no_job(
    observed: ObservedNode, app: Scheduler, caplog: pytest.LogCaptureFixture
) -> None:
    """A leftover timer would kill the restarted program before it is ready. The worker's jobs have
    not failed, because they run again elsewhere."""
    worker = Worker(app, nodes=observed.urls)
    job_id = await observed.add("simulate", {"execution_time_ms": 600_000})
    running = asyncio.ensure_future(worker.run(handle_signals=True))
    await observed.until(lambda: observed.status(job_id) == "running")
    assert signal.getitimer(signal.ITIMER_REAL)[0] > 0
    worker.abort()
    with pytest.raises(WorkerAborted):
        await running
    assert signal.getitimer(signal.ITIMER_REAL) == (0.0, 0.0)
    assert signal.getsignal(signal.SIGALRM) is not None
    assert "failed at attempt" not in caplog.text


@pytest.mark.real
async def test_a_watchdog_that_keeps_dying_is_not_restarted_forever(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "executable", "/bin/true")
    watchdog, started = Watchdog(), 0
    spawn = watchdog.start_process

    def count() -> None:
        nonlocal started
        started += 1
        spawn()

    monkeypatch.setattr(watchdog, "start_process", count)
    watchdog.start_process()
    while watchdog._process is not None:
        watchdog._process.wait()
        watchdog.groups({1})
    assert started == 1 + RENEWALS_MAX


async def test_a_function_that_raises_stop_iteration_fails_as_others_do(
    observed: ObservedNode, app: Scheduler, start_worker: StartWorker
) -> None:
    """`next` raises StopIteration if nothing matches, and a future cannot hold that exception."""

    @app.task(max_retries=0)
    def first(numbers: list[int]) -> int:
        return next(number for number in numbers if number > 100)

    worker = await start_worker(app, slots=1)
    job = await observed.finished((await first.submit([1])).id)
    assert job["error_type"] == "RuntimeError"
    assert worker.running == 0


@pytest.mark.real
async def test_failures_of_built_in_tasks_log_no_frames(
    observed: ObservedNode, app: Scheduler, start_worker: StartWorker
) -> None:
    await start_worker(app, built_in=["command"])
    line = {"command": "echo seen; exit 3"}
    job = await observed.finished((await app.submit("command", line, max_retries=0)).id)
    assert (job["error_type"], job["log"]) == ("CommandFailed", "seen")
    missing = await app.submit("command", {"command": ["/no/such/program"]})
    job = await observed.finished(missing.id)
    assert (job["error_type"], job["log"]) == ("NonRetryable", "")


@simulation()
async def test_a_task_that_swallows_its_cancellation_is_reported_and_cancelled_again(
    cluster: ObservedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.worker.runner.REINTERRUPT_SECONDS", 0.1)
    told = 0

    @cluster.app.task(timeout=0.05, max_retries=0)
    async def stubborn() -> None:
        nonlocal told
        while told < 3:
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                told += 1

    worker = await cluster.start_worker(slots=1)
    job = await cluster.finished((await stubborn.submit()).id)
    assert job["error_type"] == "timeout"
    after = await cluster.app.submit("simulate")
    assert (await after.wait(60)).status == "completed"
    assert (told, worker.running) == (3, 0)


@pytest.mark.real
async def test_a_job_that_is_asked_to_stop_runs_until_its_thread_has_ended(
    observed: ObservedNode,
    app: Scheduler,
    start_worker: StartWorker,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Another run may be waiting for this one, so it must not be reported as ended too early."""
    monkeypatch.setattr("quorate.worker.runner.REINTERRUPT_SECONDS", 0.05)
    monkeypatch.setattr("quorate.worker.runner.HUNG_SECONDS", 0.1)
    started, gate, left = threading.Event(), threading.Event(), threading.Event()

    @app.task()
    def deaf() -> None:
        started.set()
        try:
            gate.wait(60)
        finally:
            left.set()

    await start_worker(app, slots=2)
    handle = await deaf.submit()
    await asyncio.to_thread(started.wait, 5)
    observed.ask_to_stop(handle.id)
    # This job is meant to last until the runner has interrupted the thread more than once.
    after = await app.submit("simulate", {"execution_time_ms": 200})
    assert (await after.wait(60)).status == "completed"
    assert observed.status(handle.id) == "running"
    gate.set()
    await observed.finished(handle.id)
    assert left.is_set()


@pytest.mark.real
async def test_blocking_the_loop_is_named_in_the_log(
    observed: ObservedNode,
    app: Scheduler,
    start_worker: StartWorker,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr("quorate.worker.runner.BLOCKED_SECONDS", 0.05)

    @app.task()
    async def rude() -> None:
        await asyncio.sleep(0)
        time.sleep(0.2)  # noqa: ASYNC251 - the very mistake
        await asyncio.sleep(0.1)

    await start_worker(app)
    await (await rude.submit()).wait(60)
    assert "was blocked" in caplog.text
    assert "rude" in caplog.text


@pytest.mark.real
async def test_only_the_task_that_blocks_the_loop_is_named(
    no_pauses: StoppedClock,
    observed: ObservedNode,
    app: Scheduler,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The blocking job has ended by the time the loop resumes, while the other job still runs."""
    monkeypatch.setattr("quorate.worker.runner.BLOCKED_SECONDS", 0.1)
    monkeypatch.setattr("quorate.worker.runner.ALARM_SECONDS", 0.05)
    blocked = asyncio.Event()

    @app.task()
    async def innocent() -> None:
        await blocked.wait()

    @app.task()
    async def rude() -> None:
        no_pauses.forward(0.3)
        time.sleep(0.3)  # noqa: ASYNC251 - the very mistake

    waiting, job_id = await observed.add("innocent"), await observed.add("rude")
    worker = Worker(app, nodes=observed.urls)
    running = asyncio.ensure_future(worker.run(handle_signals=True))
    await observed.until(lambda: observed.status(job_id) == "completed")
    await observed.until(lambda: "was blocked" in caplog.text)
    blocked.set()
    await observed.until(lambda: observed.status(waiting) == "completed")
    worker.abort()
    with pytest.raises(WorkerAborted):
        await running
    (said,) = (each.getMessage() for each in caplog.records if "blocked" in each.getMessage())
    assert "by rude, or the host is busy. " in said


@simulation()
async def test_a_result_that_is_no_json_is_final(cluster: ObservedCluster) -> None:
    @cluster.app.task()
    async def give() -> object:
        return object()

    await cluster.start_worker()
    job = await cluster.finished((await give.submit()).id)
    assert (job["status"], job["attempt"]) == ("failed", 1)
    assert "cannot be written as JSON" in str(job["error_message"])


async def test_a_stop_before_the_first_step_frees_the_slot() -> None:
    app, ran = Scheduler(name="shop"), []

    @app.task()
    async def work() -> None:
        ran.append(1)

    outbox = ReportQueue()
    runner = Runner(executors_for(app.tasks.values(), Tools(4)), outbox, 4)
    runner.start([Assignment(1, 1, "work"), Assignment(2, 1, "work"), Assignment(3, 1, "work")])
    runner.cancel([(1, 1)])  # in the same loop turn
    runner.stop_accepting()
    runner.release_all()
    await runner.wait_idle()
    assert ran == []
    assert [unpack(frame) for frame in outbox.take_frames()] == [
        ["released", 1, [[2, 1], [3, 1]], 0]
    ]


@simulation()
async def test_an_error_without_a_text_is_reported_all_the_same(cluster: ObservedCluster) -> None:
    class MuteError(Exception):
        def __str__(self) -> str:
            raise RuntimeError("mute")

    @cluster.app.task(max_retries=0)
    async def fail() -> None:
        raise MuteError

    await cluster.start_worker()
    job = await cluster.finished((await fail.submit()).id)
    assert "its text cannot be made" in str(job["error_message"])


async def test_a_worker_whose_wall_clock_is_wrong_gives_a_job_its_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    app, gate = Scheduler(name="shop"), asyncio.Event()

    @app.task(name="work")
    async def work() -> None:
        await gate.wait()

    deadline_ms = round(time.time() * 1000) + 60_000
    monkeypatch.setattr(time, "time", lambda: deadline_ms / 1000 + 3_600)
    runner = Runner(executors_for(app.tasks.values(), Tools(4)), ReportQueue(), 4)
    runner.start([Assignment(1, 1, "work", timeout_ms=5_000, deadline_ms=deadline_ms)])
    left = runner.running[(1, 1)].stop_at - asyncio.get_running_loop().time()
    gate.set()
    await runner.wait_idle()
    assert 4 < left <= 5


async def test_a_worker_says_what_it_runs(
    start_worker: StartWorker, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "quorate.worker")
    app = Scheduler("http://127.0.0.1:1", name="shop")
    await start_worker(app, without=("command", "http"))
    assert "has no tasks, so this worker runs none but the built-in simulate" in caplog.text
    assert "shop has no tasks" in caplog.text

    @app.task(queue="mail")
    async def send() -> None: ...

    await start_worker(app)
    assert "tasks: send; its queues: default, mail" in caplog.text


async def test_an_unknown_task_is_final_and_names_what_is_known() -> None:
    outbox = ReportQueue()
    runner = Runner({"simulate": BUILT_IN["simulate"](Tools(1))}, outbox, 1)
    runner.start([Assignment(1, 1, "nonsense")])
    await runner.wait_idle()
    ((kind, _, [(_, _, error_type, message, retryable, _)], _),) = map(unpack, outbox.take_frames())
    assert (kind, error_type, retryable) == ("failed", "unknown_task", False)
    assert "this worker knows: simulate" in message
    assert "renamed, declare it with @app.task(name='" in message


@pytest.mark.real
async def test_a_thread_sees_its_cancellation_as_a_flag(
    observed: ObservedNode, app: Scheduler, start_worker: StartWorker
) -> None:
    loop = asyncio.get_running_loop()
    started, stopped = asyncio.Event(), asyncio.Event()

    @app.task()
    def slow(ctx: Context) -> None:
        loop.call_soon_threadsafe(started.set)
        while not ctx.cancelled:
            pass
        loop.call_soon_threadsafe(stopped.set)

    await start_worker(app)
    handle = await slow.submit()
    await started.wait()
    await handle.cancel()
    await stopped.wait()
