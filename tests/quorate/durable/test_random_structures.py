"""However a durable function is written, it has the effects that it would have in plain asyncio.

`RANDOM_FUNCTIONS` and `RANDOM_FUNCTIONS_SEED` work as in `test_random_functions.py`.
"""

import asyncio
import math
import os
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any

import pytest
import random_functions
import random_structures as structures
from function_storm import JOBS, SimulatedOutside, Storm, false_alarms
from random_structures import ROUND_SECONDS, ROUNDS, Case, Ledger, app, case_of, expected, simplest

from quorate import Handle, QuorateError
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.testing import simulated
from quorate.testing.simulation.virtual_time_loop import run_virtual

# undisturbed: async functions stay on their worker. eager: they are suspended at nearly every wait.
WEATHERS = {
    "undisturbed": SuspendTimeouts(stay_seconds=1e6),
    "eager": SuspendTimeouts(0.25, 0.01, 0.0),
    "storm": SuspendTimeouts(),
}


class DeployingStorm(Storm):
    async def deploy(self) -> None:
        await super().deploy()
        for ledger in structures.ledgers.values():
            ledger.has_new_step = True


async def begin_round(number: int, job: int, case: Case, handle: Handle[Any]) -> None:
    with suppress(QuorateError):  # The job has ended.
        if case.end == "cancel" and number == case.end_round:
            await handle.cancel()
        for name, kind in structures.gates_of(case, number).items():
            structures.ledgers[job].gates[name].set()
            if kind == "event":
                await app.client.events.send(f"{job}:{name}")
            elif kind == "message":
                await handle.send(None, topic=name)


async def submit(job: int, case: Case) -> Handle[Any]:
    task: Any = structures.run_plain if case.is_plain else structures.run_async
    if case.end == "deadline":
        task = task.with_options(total_timeout=case.end_round * ROUND_SECONDS + 5)
    handle: Handle[Any] = await task.submit(job, case.program, case.swallows)
    return handle


async def live(cases: list[Case], seed: int, weather: str) -> tuple[list[Any], set[str]]:
    """Runs the cases in one world. Returns their jobs, and the workers that were stopped."""
    place = SimulatedOutside().place
    structures.ledgers.update({job: Ledger(place) for job in range(len(cases))})
    nodes = 3 if weather == "storm" and seed % 4 == 0 else 1
    async with simulated(app, seed=seed, nodes=nodes, workers=2, slots=200) as world:
        storm = DeployingStorm(world, Random(seed), stalls=False)
        handles = await asyncio.gather(*(submit(*each) for each in enumerate(cases)))
        for number in range(ROUNDS):
            for ledger in structures.ledgers.values():
                ledger.round = number
            await asyncio.gather(
                world.run(ROUND_SECONDS),
                storm.rage(12 if weather == "storm" else 0),
                *(begin_round(number, job, cases[job], each) for job, each in enumerate(handles)),
            )
        return [await handle.job() for handle in handles], storm.dead


def faults_in(cases: list[Case], seed: int, weather: str) -> list[list[str]]:
    with pytest.MonkeyPatch.context() as monkeypatch, false_alarms() as alarms:
        monkeypatch.setattr(Store, "suspend_timeouts", WEATHERS[weather])
        monkeypatch.setattr(random_functions, "outside", random_functions.Outside())
        jobs, dead = asyncio.run(live(cases, seed, weather))
    found = []
    for number, (case, job) in enumerate(zip(cases, jobs, strict=True)):
        status, effects = run_virtual(expected(case._replace(program=simplest(case.program))))
        faults = [*alarms[job.id][:1]]
        if job.status != status or (status == "failed" and job.error_type != "deadline"):
            faults.append(f"it is {job.status}, not {status}: {job.error_message}")
        found.append(
            [*faults, *structures.faults_of(case, structures.ledgers[number], effects, dead)]
        )
    return found


def reduced(case: Case, faults: list[str], seed: int, weather: str) -> str:
    """Describes the smallest part of a failing case that still fails."""
    while candidates := [case._replace(program=each) for each in structures.smaller(case.program)]:
        results = zip(candidates, faults_in(candidates, seed, weather), strict=True)
        if not (failing := [each for each in results if each[1]]):
            break
        case, faults = min(failing, key=lambda each: len(str(each[0].program)))
    return f"seed {seed}, {weather}: {faults}\n  {case}"


def check_world(seed: int, weather: str) -> None:
    cases = [case_of(seed * JOBS + job) for job in range(JOBS)]
    for case, faults in zip(cases, faults_in(cases, seed, weather), strict=True):
        if faults:
            pytest.fail(reduced(case, faults, seed, weather), pytrace=False)


def test_all_forms_mean_the_same_in_plain_asyncio() -> None:
    for case in map(case_of, range(150)):
        if not case.is_plain:
            simple = case._replace(program=simplest(case.program))
            assert run_virtual(expected(case)) == run_virtual(expected(simple)), case


@pytest.mark.in_ci
@pytest.mark.parametrize(("seed", "weather"), [*enumerate(WEATHERS)])
def test_random_structures(seed: int, weather: str) -> None:
    check_world(seed, weather)


@pytest.mark.nightly
@pytest.mark.timeout(0)
@pytest.mark.parametrize("weather", WEATHERS)
def test_many_random_structures(
    weather: str, record_property: Callable[[str, object], None]
) -> None:
    first = int(os.environ.get("RANDOM_FUNCTIONS_SEED", "100"))
    worlds = math.ceil(int(os.environ.get("RANDOM_FUNCTIONS", "1000")) / JOBS)
    record_property("seeds", list(range(first, first + worlds)))
    for seed in range(first, first + worlds):
        check_world(seed, weather)
