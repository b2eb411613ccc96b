"""A stage in virtual time, on the simulated cluster that each side's own test kit has.

`simulated` offers no control over single workers. So this module uses internals of the simulation,
which must exist in the last release too.
"""

import asyncio
import io
import os
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager, redirect_stderr, redirect_stdout
from datetime import UTC, datetime
from typing import Any
from unittest.mock import patch

from quorate import Scheduler, Worker
from quorate.cli import main
from quorate.testing.simulation.cluster import NODE_SETTINGS
from quorate.testing.simulation.process_task_tracking import SimulatedProcess
from quorate.testing.simulation.time_and_fault_control import simulate
from quorate.testing.simulation.worker import SimulatedWorker

from .stage import CommandResult, Settings, Stage

START = datetime(2026, 1, 1, 12, tzinfo=UTC)


class WorkerWithOptions(SimulatedWorker):
    task: asyncio.Task[None]

    def __init__(self, app: Scheduler, turns: Any, options: Settings) -> None:
        Worker.__init__(self, app, **options)
        self.process = SimulatedProcess(options["name"])
        self._thread_scheduler = turns


class SimulatedStage(Stage):
    poll_s_max = 2.0
    _started_count = 0

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        NODE_SETTINGS.update(self._scenario.node_settings)
        operator = Scheduler(name="operator")
        async with simulate(operator, 0, {}, START, (1, 0, 0), 100_000) as self._world:
            self._cluster = self._world.cluster
            # Skipped time would not count towards grace periods and the loss of workers.
            clock = self._cluster.loop.clock
            self._is_idle = clock.is_steady
            clock.is_steady = lambda: False
            os.environ["QUORATE_NODES"] = ",".join(self._cluster.urls)
            self.client = operator.client
            yield

    async def skip(self, duration: str) -> None:
        """Lets hours or days pass, which would be slow with `asyncio.sleep`."""
        with patch.object(self._cluster.loop.clock, "is_steady", self._is_idle):
            await self._world.run(duration)

    async def restart_node(self) -> None:
        self._world.kill_leader()
        await self.until(self._cluster.leader)

    async def _start_worker(self, settings: Settings, options: Settings) -> WorkerWithOptions:
        self._started_count += 1
        options = {"name": f"worker{self._started_count}"} | options
        worker = WorkerWithOptions(self.load(**settings).app, self._cluster.turns, options)
        worker.task = worker.process.spawn(worker.run())
        await self.until(lambda: worker.registered.is_set() or worker.task.done())
        if worker.task.done():
            worker.task.result()
        self._cluster.workers[id(worker)] = worker
        return worker

    async def _end_worker(self, worker: WorkerWithOptions, *, kill: bool) -> None:
        if not kill:
            worker.stop()
            await worker.task
        worker.process.kill()
        del self._cluster.workers[id(worker)]

    async def _run_command(self, argv: list[str], settings: Settings) -> CommandResult:
        loop = asyncio.get_running_loop()

        def run_on_loop(work: Coroutine[Any, Any, Any]) -> Any:
            return asyncio.run_coroutine_threadsafe(work, loop).result()

        if self.target in argv:
            self.load(**settings)
        output = io.TextIOWrapper(io.BytesIO(), write_through=True)
        with patch("asyncio.run", run_on_loop), redirect_stdout(output), redirect_stderr(output):
            exit_code = await asyncio.to_thread(main, argv)
        return CommandResult(exit_code, output.buffer.getvalue().decode())
