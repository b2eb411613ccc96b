"""The drill's worker pool: local processes that serve only the drill's queue."""

import asyncio
import os
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from ...extend import ChildProcess, stop_children
from . import worker_attempt_log as journal
from .step import DrillError
from .worker_attempt_log import JOURNAL_VARIABLE, Run

SLOTS = 16
REGISTER_SECONDS = 60.0
POLL_SECONDS = 0.05
STOP_SECONDS = 10.0
KEY_VARIABLES = ("QUORATE_KEY", "QUORATE_KEY_FILE")


def clean_environment(**more: str) -> Mapping[str, str]:
    """Returns our environment without the QUORATE_ variables, plus `more`."""
    inherited = {k: v for k, v in os.environ.items() if not k.startswith("QUORATE_")}
    return {**inherited, "PYTHONUNBUFFERED": "1", **more}


class WorkerPool:
    """The worker processes of one queue. Their logs and the attempt log are in `folder`."""

    def __init__(self, folder: Path, nodes: Sequence[str], queue: str, cell: str = "") -> None:
        self._attempt_log = folder / "journal"
        self._folder = folder
        self._nodes = nodes
        self._queue = queue
        self._cell = cell
        self.workers: list[ChildProcess] = []

    async def start_workers(self, count: int) -> None:
        """Starts workers and waits until they are serving. Raises DrillError if one fails to
        start."""
        new_workers = [await self._start(len(self.workers) + 1) for _ in range(count)]
        await asyncio.gather(*map(self._until_serving, new_workers))

    async def _start(self, number: int) -> ChildProcess:
        name = f"{self._queue}-{number}"
        argv = [sys.executable, "-m", "quorate", "worker"]
        argv += ["--queues", self._queue, "--name", name]
        argv += ["--slots", str(SLOTS), "--grace-seconds", "1"]
        # Addresses may contain a password, and arguments are visible in the process list.
        keys = {name: os.environ[name] for name in KEY_VARIABLES if name in os.environ}
        keys |= {"QUORATE_CELL": self._cell} if self._cell else {}
        env = clean_environment(
            **keys,
            QUORATE_EXTENSIONS=f"{__package__}.tasks",
            **{JOURNAL_VARIABLE: str(self._attempt_log), "QUORATE_NODES": ",".join(self._nodes)},
        )
        worker = ChildProcess(name, argv, self._folder, env)
        await worker.start()
        self.workers.append(worker)  # Record it now: an abort may come at the next await.
        return worker

    async def _until_serving(self, worker: ChildProcess) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + REGISTER_SECONDS
        while " is connected to the node " not in worker.log_text():
            if not worker.is_running or loop.time() > deadline:
                raise DrillError(f"a worker of the drill did not start: {worker.last_words()}")
            await asyncio.sleep(POLL_SECONDS)

    def runs(self) -> list[Run]:
        """Returns the executions recorded in the attempt log, in start order."""
        return journal.read(self._attempt_log)

    def running_on(self, worker: ChildProcess) -> set[str]:
        """Returns the ids of the jobs that the worker has started and not finished."""
        name = journal.worker_label(worker.pid)
        return {run.job_id for run in self.runs() if run.worker == name and run.ended_s is None}

    async def stop(self) -> None:
        """Stops all workers, and kills those that do not exit in time."""
        await stop_children(self.workers, STOP_SECONDS)
