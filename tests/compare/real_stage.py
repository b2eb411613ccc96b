"""A stage with real processes, for signals, child processes, databases and upgrades.

The machine's load must not change a fact. So a scenario waits for an effect, never for a duration.
"""

import asyncio
import json
import os
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE, STDOUT, Process
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from quorate import Client

from .program import effect
from .stage import PATIENCE_S, CommandResult, Settings, Stage

FLAG_NAMES = {"grace": "grace_seconds", "labels": "label", "resources": "resource"}


def _flags(options: Settings) -> Iterator[str]:
    for name, value in options.items():
        flag = "--" + FLAG_NAMES.get(name, name).replace("_", "-")
        match value:
            case True:
                yield flag
            case dict():
                yield from (f"{flag}={key}={each}" for key, each in value.items())
            case list():
                yield f"{flag}={','.join(value)}"
            case _:
                yield f"{flag}={value}"


class RealStage(Stage):
    poll_s_max = 0.2

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        self._processes: list[Process] = []
        self._python_path = os.environ["PYTHONPATH"]
        if self._scenario.begins_on_baseline:
            self._python_path = os.environ["COMPARE_BASELINE_PATH"]
        self.client = Client(retry_seconds=PATIENCE_S)
        try:
            await self._start_node()
            yield
        finally:
            for process in self._processes:
                with suppress(ProcessLookupError):
                    process.kill()
                await process.wait()

    async def upgrade(self) -> None:
        """Restarts the node with this side's version, which later workers and commands get too."""
        self._python_path = os.environ["PYTHONPATH"]
        await self.restart_node()

    async def restart_node(self) -> None:
        self._node.kill()
        await self._node.wait()
        await self._start_node()

    async def run_python(self, *argv: str, settings: Settings | None = None) -> CommandResult:
        process = await self._spawn([*argv], settings or {}, stdout=PIPE)
        output, _ = await process.communicate()
        return CommandResult(await process.wait(), output.decode())

    async def _spawn(self, argv: list[str], settings: Settings, stdout: Any = None) -> Process:
        environment = os.environ | {
            "PYTHONPATH": self._python_path,
            "COMPARE_SETTINGS": json.dumps(self._options | settings),
        }
        process = await asyncio.create_subprocess_exec(
            sys.executable, *argv, env=environment, stdin=DEVNULL, stdout=stdout, stderr=STDOUT
        )
        self._processes.append(process)
        return process

    async def _start_node(self) -> None:
        settings = {
            "http": os.environ["QUORATE_NODES"].removeprefix("http://"),
            "listen": os.environ["COMPARE_RAFT_ADDRESS"],
            "data": "node",
            **self._scenario.node_settings,
        }
        self._node = await self._spawn(["-m", "quorate", "node", *_flags(settings)], {})
        await self.client.jobs.list(consistency="linearizable")

    async def _start_worker(self, settings: Settings, options: Settings) -> Process:
        options = {"name": f"worker{len(self._processes)}"} | options
        target = options.pop("app", self.target)
        worker = await self._spawn(["-m", "quorate", "worker", target, *_flags(options)], settings)
        for pause_s in self._pauses(PATIENCE_S):
            if worker.returncode is not None:
                raise RuntimeError(f"the worker has exited with {worker.returncode}")
            if any(each.name == options["name"] for each in await self.client.workers.list()):
                return worker
            await asyncio.sleep(pause_s)
        raise TimeoutError("the worker has not registered")

    async def _end_worker(self, worker: Process, *, kill: bool) -> None:
        with suppress(ProcessLookupError):
            worker.send_signal(signal.SIGKILL if kill else signal.SIGTERM)
        effect("exit code of worker", await worker.wait())

    async def _run_command(self, argv: list[str], settings: Settings) -> CommandResult:
        return await self.run_python("-m", "quorate", *argv, settings=settings)
