"""Runs durable functions as a worker does, against an in-memory step store."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

from quorate import Context, Scheduler
from quorate.application.durable.stream_chunks import DONE
from quorate.executors import Tools, executors_for
from quorate.testing.memory_step_store import MemoryStepStore
from quorate.wire.frames.from_node import Assignment
from quorate.worker.frame_decoding import AttemptKey
from quorate.worker.report_queue import ReportQueue
from quorate.worker.runner import Runner
from quorate.worker.running_attempt import RunningAttempt


class Ends(ReportQueue):
    """Records the report that a worker would send to the cluster for each attempt."""

    def __init__(self) -> None:
        super().__init__()
        self.told: dict[AttemptKey, tuple[str, Any, str | None]] = {}

    def add_success(
        self, key: AttemptKey, output: bytes | None, log: str | None, types: str = "", **_: Any
    ) -> None:
        self.told[key] = "done", None if output is None else json.loads(output), log

    def add_failure(
        self, key: AttemptKey, error_type: str, message: str, retryable: bool, log: str | None,
        *_: Any, **__: Any,
    ) -> None:  # fmt: skip
        self.told[key] = "failed" if retryable else "dead", f"{error_type}: {message}", log

    def released(self, key: AttemptKey) -> None:
        self.told[key] = "released", None, None


class Attempts:
    """Runs the attempts of one job. `said` has their outcomes, with None for a suspension."""

    def __init__(
        self,
        function: Callable[[Context], Awaitable[Any]],
        store: MemoryStepStore | None = None,
        *,
        slots: int = 1,
        max_retries: int = 3,
        app: Scheduler | None = None,
        **options: Any,
    ) -> None:
        app = app or Scheduler(name="shop")

        # The tests end an attempt with an exception, and check what the next one replays.
        @app.task(name="task", on_error="fail", **options)
        async def task(ctx: Context) -> Any:
            return await function(ctx)

        self.store = store or MemoryStepStore()
        self.outbox = Ends()
        executors = executors_for(app.tasks.values(), Tools(slots))
        self.runner = Runner(executors, self.outbox, slots)
        self.runner.steps = self  # type: ignore[assignment]
        self.runner.send_chunk = lambda *_: DONE  # type: ignore[method-assign]
        self.said: list[tuple[str, Any] | None] = []
        self.logs: list[str | None] = []
        self._max_retries = max_retries

    def store_of(self, _: AttemptKey) -> MemoryStepStore:
        return self.store

    @property
    def run(self) -> RunningAttempt:
        """The running attempt."""
        (run,) = self.runner.running.values()
        return run

    def begin(self, timeout_ms: int = 0) -> None:
        number = len(self.said) + 1
        job = Assignment(
            1, number, "task", timeout_ms=timeout_ms, max_retries=self._max_retries,
            has_steps=bool(self.store.ended or self.store.waiting),
        )  # fmt: skip
        self.runner.start([job])

    async def end(self) -> tuple[str, Any] | None:
        """Waits for the running attempt. Returns ("done", result), ("failed", error), ("dead",
        error) if no retry can help, or None if the attempt reported nothing."""
        async with asyncio.timeout(20):
            await self.runner.wait_idle()
        told = self.outbox.told.get((1, len(self.said) + 1))
        self.said.append(None if told is None else told[:2])
        self.logs.append(None if told is None else told[2])
        return self.said[-1]

    async def attempt(self) -> tuple[str, Any] | None:
        """Runs the next attempt, on the store's clock, and returns its outcome."""
        self.store.enter()
        self.begin()
        return await self.end()

    async def result(self, attempts_max: int = 1_000) -> Any:
        """Resumes the function after each suspension until it completes, and returns its result."""
        for _ in range(attempts_max):
            if (said := await self.attempt()) is not None:
                assert said[0] == "done", said
                return said[1]
        raise AssertionError("it leaves for ever")
