"""Tests a worker's cost for ordinary jobs, which come four at a time with arguments and results."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from typing import Any

import msgspec
import pytest

from quorate import Scheduler
from quorate.executors import Tools, executors_for
from quorate.utils.minimal_thread_pool import ThreadPool
from quorate.wire.frames.from_node import Assignment
from quorate.worker import runner
from quorate.worker.report_queue import ReportQueue
from quorate.worker.running_attempt import RunningAttempt
from quorate.worker.watchdog import ThreadCalls

GROUP = 4
ROUNDS = 10
PAYLOAD = b'{"order":7,"email":"ann@example.org","items":[{"sku":"s1","n":2}]}'
app = Scheduler("http://127.0.0.1:1", name="budget")


@app.task()
def plain(order: int, email: str, items: list[dict[str, Any]]) -> dict[str, int]:
    return {"order": order, "n": len(items)}


@app.task()
async def coroutine(order: int, email: str, items: list[dict[str, Any]]) -> dict[str, int]:
    return {"order": order, "n": len(items)}


class Slots:
    """A runner that is set up as by `quorate worker`, without a link."""

    def __init__(self, tools: Tools) -> None:
        tools.run_in_thread = ThreadCalls().run
        self._outbox, self._ids = ReportQueue(), count(1)
        self._outbox.columns = True
        self._runner = runner.Runner(executors_for(app.tasks.values(), tools), self._outbox, GROUP)

    async def run_group(self, name: str) -> None:
        jobs = [Assignment(next(self._ids), 1, name, "default", PAYLOAD) for _ in range(GROUP)]
        self._runner.start(jobs)
        await self._runner.wait_idle()
        (frame,) = self._outbox.take_frames()
        kind, seq, job_ids, *_ = msgspec.msgpack.decode(frame)
        assert (kind, len(job_ids)) == ("completed", GROUP)
        self._outbox.ack(seq)


@asynccontextmanager
async def slots() -> AsyncIterator[Slots]:
    tools = Tools(GROUP)
    try:
        yield Slots(tools)
    finally:
        await tools.close()


@pytest.mark.parametrize("name", app.tasks)
async def test_a_job_that_does_not_use_its_context_gets_none(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr(RunningAttempt, "_create_context")
    async with slots() as worker:
        await worker.run_group(name)


@pytest.mark.real
async def test_calls_in_sequence_wake_only_the_thread_that_ran_last() -> None:
    threads, all_run = ThreadPool(), threading.Barrier(GROUP)
    await asyncio.gather(*(threads.run(lambda: all_run.wait(60)) for _ in range(GROUP)))
    used = set()
    async with asyncio.timeout(60):
        for _ in range(ROUNDS):
            while len(threads._idle) < GROUP:  # noqa: ASYNC110  (a thread parks without a signal)
                await asyncio.sleep(0.001)
            used.add(await threads.run(threading.get_ident))
    threads.close()
    assert len(used) == 1
