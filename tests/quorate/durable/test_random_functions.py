"""Random durable functions give the result of an undisturbed run, and have each effect once.

`RANDOM_FUNCTIONS=5000 pytest -m nightly tests/quorate/durable/test_random_functions.py` runs more.
`RANDOM_FUNCTIONS_SEED` is the first seed, to repeat a world that has failed.
"""

import asyncio
import json
import os
from collections import defaultdict
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest
import random_functions as functions
from function_storm import JOBS, SimulatedOutside, Storm, false_alarms
from random_functions import Entry, Generator, Judge, Node, Outside, app

from quorate import QuorateError, Worker
from quorate.testing import local_node, simulated
from tests.nightly import first

pytestmark = pytest.mark.usefixtures("forked")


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


@pytest.mark.oracle
@pytest.mark.in_ci
@pytest.mark.parametrize("seed", first(2, [1197, 0, 1]))
async def test_random_functions_under_faults(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    assert await run_world(seed, monkeypatch) == ""


@pytest.mark.nightly
@pytest.mark.timeout(0)
async def test_many_random_functions_under_faults(
    monkeypatch: pytest.MonkeyPatch, record_property: Callable[[str, object], None]
) -> None:
    first = int(os.environ.get("RANDOM_FUNCTIONS_SEED", "100"))
    worlds = -(-int(os.environ.get("RANDOM_FUNCTIONS", "2000")) // JOBS)
    record_property("seeds", list(range(first, first + worlds)))
    reports = [await run_world(seed, monkeypatch) for seed in range(first, first + worlds)]
    if any(reports):
        pytest.fail("\n".join(filter(None, reports)), pytrace=False)


@pytest.mark.counts_work
@pytest.mark.real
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
