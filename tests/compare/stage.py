"""`Stage`, through which a scenario starts workers, runs commands and waits."""

import asyncio
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from importlib import import_module
from types import ModuleType
from typing import Any, NamedTuple
from unittest.mock import patch

from quorate import Client, JobView

from .program import SETTINGS, Scenario, effect

ENDED = ("completed", "failed", "cancelled", "expired", "skipped")
PATIENCE_S = 120
REPAIRS = (
    *("jobs retry", "jobs clone", "dlq replay", "workflows retry", "workflows rerun"),
    *("schedules backfill", "schedules rerun"),
)

Settings = dict[str, Any]


class CommandResult(NamedTuple):
    exit_code: int
    output: str


class Stage(ABC):
    """A cluster of one node. It has no worker until the scenario starts one."""

    client: Client
    poll_s_max: float

    def __init__(self, module: str, options: Settings, scenario: Scenario) -> None:
        self.workers: list[Any] = []
        self.measures: dict[str, float] = {}
        self.target = f"{module}:app"  # The application, as a command names it.
        self._module = module
        self._options = options
        self._scenario = scenario

    @abstractmethod
    def running(self) -> AbstractAsyncContextManager[None]: ...

    @abstractmethod
    async def _start_worker(self, settings: Settings, options: Settings) -> Any: ...

    @abstractmethod
    async def _end_worker(self, worker: Any, *, kill: bool) -> None: ...

    @abstractmethod
    async def _run_command(self, argv: list[str], settings: Settings) -> CommandResult: ...

    @abstractmethod
    async def restart_node(self) -> None:
        """Kills the node, and starts it again."""

    def load(self, **settings: Any) -> ModuleType:
        """Returns a new copy of the program, as a process with these settings would import it."""
        sys.modules.pop(self._module, None)
        with patch.dict(SETTINGS, self._options | settings):
            return import_module(self._module)

    async def start_worker(self, settings: Settings | None = None, **options: Any) -> Any:
        """Starts a worker, and waits until it has registered. `options` are those of `Worker`."""
        worker = await self._start_worker(settings or {}, {"slots": 4, "grace": 1} | options)
        self.workers.append(worker)
        return worker

    async def stop_workers(self, *workers: Any, kill: bool = False) -> None:
        """Sends SIGTERM or SIGKILL to these workers, or to all, and waits until they have ended."""
        for worker in workers or [*self.workers]:
            self.workers.remove(worker)
            await self._end_worker(worker, kill=kill)

    async def replace_workers(self, settings: Settings | None = None, **options: Any) -> None:
        await self.stop_workers()
        await self.start_worker(settings, **options)

    async def record_deploy(self, release: str, settings: Settings | None = None) -> None:
        await self.command("apps deploy", self.target, "--release", release, settings=settings)

    async def command(
        self,
        words: str,
        *arguments: object,
        settings: Settings | None = None,
        confirms: bool = True,
    ) -> CommandResult:
        """Runs `quorate` with these words and arguments. Its exit code is a fact. A repair gets
        `--yes`, so that its effects are compared, unless `confirms` is False."""
        argv = [*words.split(), *map(str, arguments)]
        if confirms and " ".join(argv[:2]) in REPAIRS and "--if-unmarked" not in argv:
            argv.append("--yes")
        result = await self._run_command(argv, settings or {})
        print("quorate", words, *arguments, "\n" + result.output)
        effect(f"exit code of {words}", result.exit_code)
        return result

    @contextmanager
    def may_refuse(self, topic: str) -> Iterator[None]:
        """Records whether the block raises an exception, and of which class."""
        try:
            yield
        except Exception as error:
            print(f"{topic}: {error!r}")
            effect(topic, f"refused with {type(error).__name__}")
        else:
            effect(topic, "accepted")

    def measure(self, name: str, count: float) -> None:
        """Records a count for which only a large difference matters."""
        self.measures[name] = count

    async def jobs(self, **filters: Any) -> list[JobView]:
        return [job async for job in self.client.jobs.iterate(**filters)]

    async def settle(self, seconds: float = PATIENCE_S) -> None:
        """Waits until all jobs have ended, but at most this long."""
        for pause_s in self._pauses(seconds):
            await asyncio.sleep(pause_s)
            if all(job.status in ENDED for job in await self.jobs()):
                return

    async def until(self, condition: Callable[[], object]) -> None:
        for pause_s in self._pauses(PATIENCE_S):
            if condition():
                return
            await asyncio.sleep(pause_s)
        raise TimeoutError(f"the scenario's condition did not hold within {PATIENCE_S} s")

    def _pauses(self, seconds: float) -> Iterator[float]:
        deadline = time.monotonic() + seconds
        pause_s = 0.05
        while time.monotonic() < deadline:
            yield pause_s
            pause_s = min(pause_s * 1.3, self.poll_s_max)
