"""Tests how `workers drain` and `workers resize` find a worker, and `drain --wait`."""

import asyncio
from contextlib import nullcontext

import pytest
from observed_nodes import ObservedNode, StartWorker

from quorate import Scheduler
from quorate.cli.cluster import workers
from tests.quorate.cli.cli_runner import typed

Capture = pytest.CaptureFixture[str]


@pytest.mark.parametrize("command", [("drain",), ("resize", "--slots", "1")])
async def test_a_unique_name_stands_for_an_id(
    command: tuple[str, ...], app: Scheduler, observed: ObservedNode, capsys: Capture
) -> None:
    for name in ("w2", "w9", "mail", "twin", "twin"):
        offer = {"name": name, "tasks": ["t"], "speaks": ["resize"]}
        await app.client.transport.json("POST", "/v1/workers", offer)
    for given, worker_id in (("w2", "w2"), ("w9", "w2"), ("mail", "w3")):
        ended = await typed(capsys, observed.urls, "workers", *command, given)
        assert ended.json[0]["worker_id"] == worker_id
    ended = await typed(capsys, observed.urls, "workers", *command, "twin")
    assert ended.code == 2 and "w4 (active), w5 (active)" in ended.err
    ended = await typed(capsys, observed.urls, "workers", *command, "w8")
    assert ended.code == 1 and "`quorate workers list`" in ended.err
    assert "register" not in ended.err


@pytest.mark.parametrize("target", [("mail",), ("--release", "3a1b")])
async def test_a_drain_waits_until_the_worker_has_left(
    target: tuple[str, ...],
    app: Scheduler,
    observed: ObservedNode,
    start_worker: StartWorker,
    capsys: Capture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    has_started = asyncio.Event()
    may_end = asyncio.Event()
    counts: list[tuple[int, int]] = []

    @app.task
    async def send() -> None:
        has_started.set()
        await may_end.wait()

    display = nullcontext(lambda done, total: counts.append((done, total)))
    monkeypatch.setattr(workers, "counting", lambda *args, **options: display)
    monkeypatch.setattr(workers, "POLL_SECONDS", 0.01)
    await start_worker(app, name="mail", release="3a1b")
    job = await send.submit()
    await has_started.wait()
    drain = asyncio.create_task(typed(capsys, observed.urls, "workers", "drain", *target, "--wait"))
    await observed.until(lambda: len(counts) > 1 or drain.done())
    assert not drain.done() and counts[0] == (0, 1)
    may_end.set()
    assert (await drain).code == 0
    assert await app.client.workers.list() == []
    await job.result()
