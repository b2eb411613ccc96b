"""Microbenchmarks of the worker SDK, from decoded assignments to encoded results of no-op jobs."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import msgspec

from bench.micro import replay
from bench.micro.timing import Step, Work
from bench.tasks import app
from quorate.clients.connection.credentials import Credentials
from quorate.executors import Tools, executors_for
from quorate.wire.frames.from_node import Begun, HomogeneousJobs, Saved
from quorate.worker.report_queue import ReportQueue
from quorate.worker.runner import Runner
from quorate.worker.step_store import StepLink

FUNCTIONS = 100
decode = msgspec.msgpack.decode


def steps(jobs: int, folder: Path) -> list[Step]:
    return [
        Step("run a no-op, 1,000 at a time", jobs, _running(jobs, replay.BATCH)),
        Step("run a no-op, one at a time", jobs // 10, _running(jobs // 10, 1)),
        Step("save a step, of 100 functions side by side", jobs, _saving(jobs // 100), per="step"),
    ]


def _saving(steps: int) -> Callable[[], Work]:
    async def run() -> None:
        tools, outbox = Tools(FUNCTIONS), ReportQueue()
        outbox.columns = outbox.steps.is_supported = True
        runner = Runner(executors_for(app.tasks.values(), tools), outbox, FUNCTIONS)
        runner.steps = StepLink(["http://127.0.0.1:1"], Credentials(None), outbox.steps)
        ids, payloads = list(range(1, FUNCTIONS + 1)), [b"%d" % steps] * FUNCTIONS
        runner.start_homogeneous(
            HomogeneousJobs(
                "save_steps", "default", 3_600_000, 3, ids, [1] * FUNCTIONS, [*payloads]
            )
        )
        while runner.running:
            await outbox.wake.wait()
            for frame in outbox.take_frames():
                kind, seq, items, *_ = decode(frame)
                if kind == "begin":
                    outbox.steps.take(Begun(seq, [1] * len(items), [False] * len(items), True))
                elif kind == "steps":
                    outbox.steps.take(Saved(seq, [item[2] for item in items]))
        assert runner.finished_count == FUNCTIONS
        await runner.steps.close()
        await tools.close()

    return lambda: lambda: asyncio.run(run())


def _running(jobs: int, at_once: int) -> Callable[[], Work]:
    async def run() -> None:
        tools = Tools(at_once)
        outbox = ReportQueue()
        outbox.columns = True
        runner = Runner(executors_for(app.tasks.values(), tools), outbox, at_once)
        said = 0
        for first in range(1, jobs + 1, at_once):
            ids = list(range(first, first + at_once))
            payloads: list[bytes | None] = [replay.PAYLOAD] * at_once
            runner.start_homogeneous(
                HomogeneousJobs("noop", "default", 3_600_000, 3, ids, [1] * at_once, payloads)
            )
            await runner.wait_idle()
            for _ in outbox.take_frames():  # one frame with all results
                said += 1
                outbox.ack(said)
        assert not outbox.held
        await tools.close()

    return lambda: lambda: asyncio.run(run())
