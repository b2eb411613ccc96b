"""Tests that a long-polling worker runs jobs, reports results and stops like a streaming one."""

import asyncio
import inspect
import threading
from typing import Any

import pytest
from observed_nodes import ObservedCluster, simulation

from quorate import Context, Scheduler
from quorate.worker.long_poll_link import PollLink
from quorate.worker.report_queue import ReportQueue


@pytest.fixture
def app(cluster: ObservedCluster) -> Scheduler:
    return cluster.app


@simulation()
async def test_jobs_run_and_every_end_is_reported(cluster: ObservedCluster, app: Scheduler) -> None:
    @app.task()
    async def greet(name: str, ctx: Context) -> str:
        ctx.progress(0.5, "half")
        await asyncio.sleep(0)
        return f"hello {name}"

    await cluster.start_worker(protocol="poll", slots=2)
    good = await greet.submit("ada")
    bad = await app.submit("simulate", {"fail_rate": 1}, max_retries=1)
    assert await good.result(60) == "hello ada"
    failed = await bad.wait(60)
    assert (failed.status, failed.failures) == ("failed", 2)
    assert [request.json["message"] for request in cluster.to("/progress")] == ["half"]


@simulation(nodes=3)
async def test_a_result_survives_lost_answers_and_dead_nodes(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    gate = asyncio.Event()

    @app.task()
    async def wait() -> int:
        await gate.wait()
        return 7

    await cluster.start_worker(protocol="poll", slots=1)
    handle = await wait.submit()
    await cluster.until_running(handle)
    cluster.kill(0)
    cluster.refuse = ["no_quorum"] * 2
    cluster.lose_answers = 1
    gate.set()
    assert await handle.result(60) == 7


@simulation()
async def test_a_result_that_the_node_refuses_fails_only_its_job(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    """If the worker reported nothing, the job would be assigned again and again."""
    gate = asyncio.Event()

    @app.task()
    async def wait(ctx: Context) -> str:
        ctx.log("said")
        await gate.wait()
        return "x" * 100

    await cluster.start_worker(protocol="poll", slots=1)
    handle = await wait.submit()
    await cluster.until_running(handle)
    cluster.refuse = ["payload_too_large"]
    gate.set()
    ended = await handle.wait(60)
    assert (ended.status, ended.error_type) == ("failed", "output_too_large")
    gate.set()
    assert await (await wait.submit()).result(60) == "x" * 100


@simulation()
async def test_a_cancellation_comes_with_the_heartbeat(
    cluster: ObservedCluster, app: Scheduler
) -> None:
    stopped = asyncio.Event()

    @app.task()
    async def endless() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            stopped.set()

    await cluster.start_worker(protocol="poll")
    handle = await endless.submit()
    await cluster.until_running(handle)
    await handle.cancel()
    async with asyncio.timeout(60):
        await stopped.wait()


@simulation()
async def test_a_heartbeat_asks_for_an_end_that_is_reported(
    cluster: ObservedCluster, app: Scheduler
) -> None:

    @app.task()
    async def endless() -> None:
        await asyncio.Event().wait()

    await cluster.start_worker(protocol="poll")
    await app.client.schedules.create("endless", "@daily", id="x")
    handle = app.handle(await app.client.schedules.trigger("x"))
    await cluster.until_running(handle)
    await app.client.schedules.trigger("x", overlap="cancel_other")
    async with asyncio.timeout(60):
        job = await handle.wait()
    assert (job.error_type, cluster.to("/fail")[0].json["retryable"]) == ("cancelled", False)


@simulation()
async def test_a_forgotten_worker_registers_again(cluster: ObservedCluster, app: Scheduler) -> None:
    await cluster.start_worker(protocol="poll", name="me")
    await app.client.transport.request("DELETE", "/v1/workers/w1")
    await cluster.until(lambda: cluster.workers == [2])
    handle = await app.submit("simulate")
    assert (await handle.wait(60)).status == "completed"


@simulation()
async def test_leaving_hands_back_and_deregisters(cluster: ObservedCluster, app: Scheduler) -> None:
    @app.task()
    async def endless() -> None:
        await asyncio.Event().wait()

    worker = await cluster.start_worker(protocol="poll", grace=0.1)
    handle = await endless.submit()
    await cluster.until_running(handle)
    worker.stop()
    async with asyncio.timeout(60):
        await worker.task
    assert (len(cluster.to("/release")), await handle.status()) == (1, "pending")
    assert cluster.workers == []


@simulation()
async def test_a_killed_worker_leaves_no_suspended_coroutine(
    cluster: ObservedCluster, app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The garbage collector would close such a coroutine during a later test, which would then fail
    with an unraisable exception."""
    run, runs = PollLink.run, list[Any]()
    monkeypatch.setattr(PollLink, "run", lambda link: runs.append(run(link)) or runs[-1])
    killed = await cluster.start_worker(protocol="poll")
    handle = await app.submit("simulate", {"execution_time_ms": 5_000})
    await cluster.until_running(handle)
    cluster.kill_worker(killed)
    assert inspect.getcoroutinestate(runs[0]) == inspect.CORO_CLOSED
    await cluster.start_worker(protocol="poll")
    job = await handle.wait(120)
    assert (job.status, job.attempt) == ("completed", 2)


@simulation()
async def test_a_refused_key_is_logged_once(
    cluster: ObservedCluster,
    app: Scheduler,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "quorate.worker")
    await cluster.start_worker(protocol="poll")
    cluster.refuse = ["unauthorized"] * 4
    await cluster.until(lambda: not cluster.refuse)
    said = [record for record in caplog.records if "cannot connect to" in record.getMessage()]
    assert len(said) == 1


async def test_a_resent_log_replaces_the_pending_lines() -> None:
    outbox, key, other = ReportQueue(), (7, 1), (8, 1)
    outbox.log(key, "begun")
    outbox.log(other, "a line")
    outbox.resend_logs({key: "begun\nhalf"})
    outbox.log(key, "late")
    assert outbox.take()[2] == {
        key: {"text": "begun\nhalf\nlate", "is_all": True}, other: {"text": "a line"}
    }  # fmt: skip


@simulation(worker_ttl_seconds=3600)
async def test_an_overdue_attempt_triggers_a_heartbeat_at_once(
    cluster: ObservedCluster, app: Scheduler, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.worker.runner.COOPERATIVE_SECONDS", 0.01)
    gate = threading.Event()

    @app.task(max_retries=0, timeout=0.01)
    def stubborn() -> None:
        gate.wait(60)

    await cluster.start_worker(protocol="poll")
    handle = await stubborn.submit()

    def beats() -> list[dict[str, Any]]:
        return [request.json for request in cluster.to("/heartbeat")]

    try:
        await cluster.until(beats)
        assert beats()[0]["over"] == [{"job_id": handle.id, "attempt": 1}]
    finally:
        gate.set()
    await cluster.until(lambda: "over" not in beats()[-1])


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@simulation()
async def test_a_result_that_is_nested_too_deeply_fails_its_job_alone(
    cluster: ObservedCluster, app: Scheduler, protocol: str
) -> None:
    @app.task()
    async def nest(levels: int) -> list[Any]:
        value: list[Any] = []
        for _ in range(levels - 1):
            value = [value]
        return value

    await cluster.start_worker(protocol=protocol, slots=4)
    jobs = [await nest.submit(levels) for levels in (400, 700, 50_000, 1)]
    ended = [await job.wait() for job in jobs]
    assert [job.status for job in ended] == ["completed", "failed", "failed", "completed"]
    assert [job.attempt for job in ended] == [1] * 4
    assert "500 levels" in ended[1].error_message


@simulation()
async def test_text_that_utf_8_cannot_hold_is_escaped_wherever_a_task_leaves_it(
    cluster: ObservedCluster,
    app: Scheduler,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """File names in a legacy encoding contain such surrogates."""

    @app.task(max_retries=0)
    async def names(ctx: Context, fails: bool) -> dict[str, str]:
        ctx.log("caf\udce9.txt")
        ctx.progress(0.5, "at caf\udce9.txt")
        if fails:
            raise ValueError("no caf\udce9.txt")
        return {"caf\udce9": "caf\udce9.txt"}

    for protocol in ("stream", "poll"):
        worker = await cluster.start_worker(protocol=protocol)
        done, failed = await names.submit(False), await names.submit(True)
        assert await done.result() == {r"caf\udce9": r"caf\udce9.txt"}
        assert await cluster.log_of(done) == r"caf\udce9.txt"
        assert (await failed.wait()).error_message == r"no caf\udce9.txt"
        assert (await cluster.log_of(failed)).startswith("caf\\udce9.txt\nTraceback")
        worker.stop()
        await worker.task
    assert caplog.text.count("ValueError: no caf\\udce9.txt") == 4  # message and traceback, twice
    assert caplog.text.isascii()
