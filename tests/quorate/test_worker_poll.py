"""The long-poll twin: the same jobs, ends and leaving as over the stream."""

from __future__ import annotations

import asyncio
import json
import threading
from typing import Any

import pytest
from fake_cluster import FakeCluster, StartWorker, finished

from quorate import Context, Scheduler
from quorate.worker import long_poll_link as poll
from quorate.worker.report_queue import ReportQueue


async def test_jobs_run_and_every_end_is_reported(
    fake: FakeCluster, app: Scheduler, start_worker: StartWorker
) -> None:
    @app.task()
    async def greet(name: str, ctx: Context) -> str:
        ctx.progress(0.5, "half")
        await asyncio.sleep(0)
        return f"hello {name}"

    await start_worker(app, protocol="poll", slots=2)
    good = await greet.submit("ada")
    bad = await app.submit("simulate", {"fail_rate": 1}, max_retries=1)
    assert await good.result(60) == "hello ada"
    assert (await bad.wait(60)).status == "failed"
    assert fake.jobs[int(bad.id)]["failures"] == 2
    await fake.until(lambda: fake.jobs[int(good.id)].get("progress"))
    assert fake.jobs[int(good.id)]["progress"]["message"] == "half"


async def test_a_result_survives_lost_answers_and_dead_nodes(
    fake: FakeCluster, app: Scheduler, start_worker: StartWorker
) -> None:
    gate = asyncio.Event()

    @app.task()
    async def wait() -> int:
        await gate.wait()
        return 7

    await start_worker(app, protocol="poll", slots=1)
    handle = await wait.submit()
    await fake.until(lambda: fake.status(int(handle.id)) == "running")
    await fake.nodes[0].stop()
    fake.refuse = [(503, "no_quorum")] * 2
    fake.lose_answers = 1
    gate.set()
    assert await handle.result(60) == 7


async def test_a_result_that_is_not_kept_fails_its_job_alone(
    fake: FakeCluster, app: Scheduler, start_worker: StartWorker
) -> None:
    """Without any result the job would be handed out again and again."""
    gate = asyncio.Event()

    @app.task()
    async def wait(ctx: Context) -> str:
        ctx.log("said")
        await gate.wait()
        return "x" * 100

    await start_worker(app, protocol="poll", slots=1)
    handle = await wait.submit()
    await fake.until(lambda: fake.status(int(handle.id)) == "running")
    fake.refuse = [(413, "payload_too_large")]
    gate.set()
    ended = await handle.wait(60)
    assert (ended.status, ended.error_type) == ("failed", "output_too_large")
    gate.set()
    assert await (await wait.submit()).result(60) == "x" * 100


async def test_a_cancellation_comes_with_the_heartbeat(
    fake: FakeCluster, app: Scheduler, start_worker: StartWorker
) -> None:
    fake.ttl_seconds = 0.3
    stopped = asyncio.Event()

    @app.task()
    async def endless() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            stopped.set()

    await start_worker(app, protocol="poll")
    handle = await endless.submit()
    await fake.until(lambda: fake.status(int(handle.id)) == "running")
    await handle.cancel()
    async with asyncio.timeout(60):
        await stopped.wait()


async def test_a_heartbeat_asks_for_an_end_that_is_reported(
    fake: FakeCluster, app: Scheduler, start_worker: StartWorker
) -> None:
    fake.ttl_seconds = 0.3

    @app.task()
    async def endless() -> None:
        await asyncio.Event().wait()

    await start_worker(app, protocol="poll")
    handle = await endless.submit()
    await fake.until(lambda: fake.status(int(handle.id)) == "running")
    await fake.stop(int(handle.id))
    async with asyncio.timeout(60):
        job = await finished(fake, handle.id)
    assert (job["error_type"], job["retryable"]) == ("cancelled", False)


async def test_a_forgotten_worker_registers_again(
    fake: FakeCluster, app: Scheduler, start_worker: StartWorker
) -> None:
    fake.ttl_seconds = 0.3
    await start_worker(app, protocol="poll", name="me")
    fake.workers.clear()
    await fake.until(lambda: fake.workers)
    handle = await app.submit("simulate")
    assert (await handle.wait(60)).status == "completed"


async def test_leaving_hands_back_and_deregisters(
    fake: FakeCluster, app: Scheduler, start_worker: StartWorker
) -> None:
    @app.task()
    async def endless() -> None:
        await asyncio.Event().wait()

    worker = await start_worker(app, protocol="poll", grace=0.1)
    handle = await endless.submit()
    await fake.until(lambda: fake.status(int(handle.id)) == "running")
    worker.stop()
    async with asyncio.timeout(60):
        await worker.task  # type: ignore[attr-defined]
    assert fake.jobs[int(handle.id)]["released"] == 1
    assert fake.workers == {}


async def test_a_worker_whose_key_has_ended_says_so_once(
    fake: FakeCluster,
    app: Scheduler,
    start_worker: StartWorker,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(poll, "DENIED_PAUSE_SECONDS", 0.0)
    caplog.set_level("INFO", "quorate.worker")
    fake.ttl_seconds = 0.3
    await start_worker(app, protocol="poll")
    fake.refuse = [(401, "unauthorized")] * 4
    while fake.refuse:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    said = [record for record in caplog.records if "not reachable yet" in record.getMessage()]
    assert len(said) == 1


async def test_all_that_was_said_goes_in_place_of_its_lines() -> None:
    outbox, key, other = ReportQueue(), (7, 1), (8, 1)
    outbox.log(key, "begun")
    outbox.log(other, "a line")
    outbox.log_again({key: "begun\nhalf"})
    outbox.log(key, "late")
    assert outbox.take()[2] == {
        key: {"text": "begun\nhalf\nlate", "is_all": True}, other: {"text": "a line"}
    }  # fmt: skip


async def test_nobody_waits_for_a_heartbeat_to_hear_of_a_job_that_goes_on_after_its_time(
    fake: FakeCluster, app: Scheduler, start_worker: StartWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.worker.runner.COOPERATIVE_SECONDS", 0.01)
    fake.ttl_seconds = 3600
    gate = threading.Event()

    @app.task(max_retries=0, timeout=0.01)
    def stubborn() -> None:
        gate.wait(60)

    await start_worker(app, protocol="poll")
    handle = await stubborn.submit()

    def beats() -> list[dict[str, Any]]:
        return [json.loads(body) for _, path, body in fake.requests if path.endswith("/heartbeat")]

    try:
        await fake.until(beats)
        assert beats()[0]["over"] == [{"job_id": handle.id, "attempt": 1}]
    finally:
        gate.set()
    await fake.until(lambda: "over" not in beats()[-1])
