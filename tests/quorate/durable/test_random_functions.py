"""Random durable functions give the result of an undisturbed run, and have each effect once.

`RANDOM_FUNCTIONS=5000 pytest -m nightly tests/quorate/durable/test_random_functions.py` runs more.
`RANDOM_FUNCTIONS_SEED` is the first seed, to repeat a world that has failed.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import time
from collections import defaultdict
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
import random_functions as functions
from random_functions import Entry, Generator, Judge, Node, Outside, app

from quorate import QuorateError, Worker
from quorate.testing import local_node, simulated
from quorate.testing.simulation.process_task_tracking import PROCESS
from quorate.testing.simulation.time_and_fault_control import World
from tests.nightly import first

pytestmark = pytest.mark.usefixtures("forked")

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
            if "ReplayDiverged" in record.getMessage():
                alarms[str(vars(record)["job_id"])].append(record.getMessage())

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


async def live(job: int, seed: int, task: Any, scale: float) -> tuple[list[Node], str]:
    """Submits one function, sends its events and perhaps cancels it. Returns it with its job id."""
    rng = Random(f"life {seed}")
    generator = Generator(seed, is_async=task is functions.run_async, scale=scale)
    program = generator.program()
    await asyncio.sleep(rng.uniform(0, 20) * scale)
    handle = await task.submit(job, program)

    async def send() -> None:
        for number in range(generator.events):
            await asyncio.sleep(rng.choice((0, 3, 3, 8, rng.uniform(0, 20))) * scale)
            await app.client.events.send(f"to:{job}", number)

    async def cancel() -> None:
        await asyncio.sleep(rng.uniform(0, rng.choice((1, 10, 100))) * scale)
        with suppress(QuorateError):  # The job has ended.
            await handle.cancel()

    sides: list[Coroutine[Any, Any, None]] = [send()]
    if program[0][0] == "guarded" and rng.random() < 0.7:
        sides.append(cancel())
    await asyncio.gather(*sides)
    return program, handle.id


def judged(jobs: list[tuple[list[Node], str, Any]], entries: list[Entry], dead: set[str]) -> str:
    by_job = defaultdict[int, list[Entry]](list)
    for entry in entries:
        by_job[entry.job].append(entry)
    reports = [
        f"function {job}: {faults}\n  {program}\n  "
        + ", ".join(f"{each.name} {each.what} @{each.place[-4:]}" for each in by_job[job])
        for job, (program, status, output) in enumerate(jobs)
        if (faults := Judge(program, by_job[job], dead).faults_of(status, output))
    ]
    return "\n".join(reports)


async def run_world(seed: int, monkeypatch: pytest.MonkeyPatch) -> str:
    with false_alarms() as alarms:
        report = await wrong_results(seed, monkeypatch)
    return report + "".join(f"\nseed {seed}: {each[0]}" for each in alarms.values())


async def wrong_results(seed: int, monkeypatch: pytest.MonkeyPatch) -> str:
    """Returns what went wrong. One world in five is undisturbed, which tests the rules."""
    rng, outside = Random(seed), SimulatedOutside()
    monkeypatch.setattr(functions, "outside", outside)
    slots = rng.choice((2, 50))  # Busy workers or idle ones.
    async with simulated(app, seed=seed, workers=2, slots=slots) as world:
        storm = Storm(world, rng)
        tasks = rng.choices((functions.run_async, functions.run_plain), (4, 1), k=JOBS)
        lives = [live(job, seed * JOBS + job, task, 1.0) for job, task in enumerate(tasks)]
        raging = asyncio.create_task(storm.rage() if seed % 5 else asyncio.sleep(0))
        submitted = await asyncio.gather(*lives)
        await raging
        with suppress(TimeoutError):
            await world.settle("20m")
        ended = {job.id: (job.status, job.output or job.error_message) for job in world.jobs}
    jobs = [(program, *ended.get(job_id, ("stuck", job_id))) for program, job_id in submitted]
    report = judged(jobs, outside.entries, storm.dead)
    return report and f"seed {seed}:\n{report}"


@pytest.mark.parametrize("seed", first(2, [1197, 0, 1]))
async def test_random_functions_under_faults(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    assert await run_world(seed, monkeypatch) == ""


@pytest.mark.nightly
@pytest.mark.timeout(0)
async def test_many_random_functions_under_faults(monkeypatch: pytest.MonkeyPatch) -> None:
    first = int(os.environ.get("RANDOM_FUNCTIONS_SEED", "100"))
    worlds = -(-int(os.environ.get("RANDOM_FUNCTIONS", "2000")) // JOBS)
    reports = [await run_world(seed, monkeypatch) for seed in range(first, first + worlds)]
    if any(reports):
        pytest.fail("\n".join(filter(None, reports)), pytrace=False)


@pytest.mark.parametrize("count", [6, pytest.param(100, marks=pytest.mark.nightly)])
async def test_random_functions_in_processes(
    count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A simulation has no processes, so these run on a real node. Some kill their own process."""
    ledger = tmp_path / "ledger"
    monkeypatch.setenv(functions.LEDGER_FILE, str(ledger))
    monkeypatch.setattr(functions, "outside", Outside())
    nodes = app.nodes
    async with local_node() as url:
        app.use_nodes(url)
        try:
            async with Worker(app, slots=4, processes=2):
                lives = [live(job, job, functions.run_in_process, 0.005) for job in range(count)]
                submitted = await asyncio.gather(*lives)
            async with Worker(app, slots=4, processes=2):  # A deploy.
                views = [await app.client.jobs.get(job, wait=60) for _, job in submitted]
        finally:
            await app.close()
            app.use_nodes(nodes)
    jobs = [
        (program, view.status, view.output or view.error_message)
        for (program, _), view in zip(submitted, views, strict=True)
    ]
    entries = [Entry(*json.loads(line)) for line in ledger.read_text().splitlines()]
    assert judged(jobs, entries, set()) == ""
