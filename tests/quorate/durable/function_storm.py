"""Runs generated durable functions on a simulated cluster with faults."""

import asyncio
import logging
import os
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from random import Random
from typing import Any
from unittest.mock import patch

import random_functions as functions
from random_functions import Outside

from quorate.testing.simulation.process_task_tracking import PROCESS
from quorate.testing.simulation.time_and_fault_control import World
from quorate.wire.durable import FUNCTION_RAISES

JOBS = 25  # in one world
FAULTS = ("kill", "kill", "deploy", "deploy", "stall", "stall", "kill_leader")
STORM_SECONDS = 40.0


class SimulatedOutside(Outside):
    def place(self) -> str:
        process = PROCESS.get()
        return "" if process is None else str(id(process))


@contextmanager
def false_alarms() -> Iterator[dict[str, list[str]]]:
    """Collects the diverged replays of each job, which a later attempt could otherwise hide.
    Workers get a release, because the replay is checked most strictly within one."""
    alarms = defaultdict[str, list[str]](list)

    class Collector(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            message = record.getMessage()
            is_intended = f"{FUNCTION_RAISES}RuntimeError: a bug between steps" in message
            if "ReplayDiverged" in message and not is_intended:
                alarms[str(vars(record)["job_id"])].append(message)

    logger = logging.getLogger("quorate.task")
    with (
        patch.object(logger, "handlers", [Collector()]),
        patch.dict(os.environ, QUORATE_RELEASE="1"),
    ):
        yield alarms


class Storm:
    """Disturbs one world. `dead` are the workers that it has killed or stopped."""

    def __init__(self, world: World, rng: Random, *, stalls: bool = True) -> None:
        self._faults = [each for each in FAULTS if stalls or each != "stall"]
        self._world = world
        self._rng = rng
        self._processes: list[object] = []  # Their ids stay unique while they are kept.
        self.dead: set[str] = set()

    async def rage(self, seconds: float = STORM_SECONDS) -> None:
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            await asyncio.sleep(self._rng.expovariate(1 / 2))
            await getattr(self, self._rng.choice(self._faults))()

    def _give_up(self, worker: Any) -> None:
        self._processes.append(worker.process)
        self.dead.add(str(id(worker.process)))

    async def kill(self) -> None:
        if workers := [*self._world.cluster.workers.values()]:
            worker = self._rng.choice(workers)
            self._give_up(worker)
            self._world.cluster.kill_worker(worker)

    async def deploy(self) -> None:
        """All workers hand their jobs back, and the new ones have the patched code."""
        cluster = self._world.cluster
        workers = [*cluster.workers.values()]
        for worker in workers:
            self._give_up(worker)
            worker.stop()
        await asyncio.sleep(self._rng.choice((0.5, 4.0)))
        for worker in [*cluster.workers.values()]:
            self._give_up(worker)
            cluster.kill_worker(worker)
        functions.outside.release = 2
        os.environ["QUORATE_RELEASE"] = "2"

    async def stall(self) -> None:
        time.sleep(self._rng.choice((0.02, 0.6, 1.2)))  # noqa: ASYNC251 -- that is the fault

    async def kill_leader(self) -> None:
        if len(self._world.cluster.nodes) == 3:
            self._world.kill_leader()
