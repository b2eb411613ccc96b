"""Random functions change while they sleep. Each job gets the ledger of one release or of the
declared migration, or stops before an effect, as the plan of the deploy has predicted.

`CHANGED_FUNCTIONS=3000 pytest -m nightly tests/quorate/durable/test_changed_functions.py` runs that
many pairs. `CHANGED_FUNCTIONS_SEED` is the first seed, and a seed always gives the same run.
"""

import asyncio
import math
import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
import random_functions as functions
from changed_functions import ChangedRun, Pair, pair_of
from random_functions import Judge, Outside

from quorate import Context, Scheduler, Worker
from quorate.deploys.plan import plan_deploy
from quorate.testing.simulation.global_patches import _seed_randomness
from quorate.testing.simulation.node_clock import EPOCH_MS, WorldClock
from tests.lanes import virtual_time
from tests.quorate.durable.shop_releases import Shop, open_shop

PAIRS = 30  # in one world
WORLDS = math.ceil(int(os.environ.get("CHANGED_FUNCTIONS", "3000")) / PAIRS)
FIRST_SEED = int(os.environ.get("CHANGED_FUNCTIONS_SEED", "100"))
WAYS = ("replace", "replace while down", "roll", "roll back")


class World:
    """The jobs of one seed. `faults` has what went wrong."""

    def __init__(self, shop: Shop, seed: int) -> None:
        self.shop, self.client, self.rng = shop, shop.site.client, Random(seed)
        self.pairs = [pair_of(seed * PAIRS + number) for number in range(PAIRS)]
        self.ledgers = defaultdict[int, list[str]](list)
        self.way = WAYS[seed % len(WAYS)]
        self.ids: list[str] = []
        self.faults: list[str] = []

    def app(self, release: str) -> Scheduler:
        async def order(job: int, ctx: Context) -> None:
            await ChangedRun(ctx, job, self.ledgers[job]).release(getattr(self.pairs[job], release))

        async def without_context(job: int) -> None:
            self.ledgers[job].append("whole body")

        app = self.shop.app(order)
        app.task(name="rewritten", **self.shop.options)(
            order if release == "old" else without_context
        )
        app.task(name="child")(functions.child.function)
        return app

    async def start(self, release: str) -> Worker:
        return await self.shop.site.start(self.app(release), release=release, slots=PAIRS)

    def require(self, job: int, is_right: bool, fault: str) -> None:
        pair: Pair = self.pairs[job]
        if not is_right:
            self.faults.append(
                f"{self.way}, {pair.change} at a {pair.pause}: {fault}\n"
                f"  ledger {self.ledgers[job]}\n  old {pair.old}\n  new {pair.new}"
            )

    async def run(self) -> None:
        old = await self.start("old")
        assert old.app is not None
        for job, pair in enumerate(self.pairs):
            task = old.app.tasks["rewritten" if pair.change == "no context" else "order"]
            self.ids.append((await task.submit(job)).id)
        await asyncio.sleep(12)
        await self.check_plan()
        if self.way != "roll":
            await self.shop.stop()
        if self.way == "replace while down":
            await self.wake()
        await self.start("new")
        if self.way != "replace while down":
            await asyncio.sleep(self.rng.uniform(0, 3))
            await self.wake()
        if self.way.startswith("replace"):
            await asyncio.sleep(14)
            await self.check_new_release()
        else:
            await asyncio.sleep(self.rng.uniform(0, 0.3))
        if self.way == "roll back":
            await self.shop.stop()
            await self.start("old")
            await asyncio.sleep(4)
            await self.check_rollback()
        await self.start("old" if self.way.startswith("replace") else "new")
        await asyncio.sleep(24)
        await self.check_end()

    async def wake(self) -> None:
        for job_id, pair in zip(self.ids, self.pairs, strict=True):
            if pair.pause == "failure":
                # A repeated failure in a race could give the race another winner.
                has_race = "'race'" in str(pair.old)
                await self.client.dlq.replay(
                    [job_id], failed_steps="keep" if has_race else "repeat", confirm="yes"
                )
            elif pair.pause == "receive":
                topics = ["cancel", "go"] if self.way.startswith("replace") else ["go"]
                for topic in topics:
                    await self.client.messages.send(job_id, topic=topic)
        for question in await self.client.questions.list():
            await self.client.questions.answer(question.id, True)

    async def check_plan(self) -> None:
        plan = await plan_deploy(self.app("new"), self.client, release="new")
        problems = {job_id: each.problem for each in plan.affected for job_id in each.ids}
        listed = [each for each in plan.already_unfit if "could not be checked" in each.problem]
        unknown = {job_id for each in (*plan.unchecked, *listed) for job_id in each.ids}
        for job, pair in enumerate(self.pairs):
            problem = problems.get(self.ids[job])
            is_right = bool(problem) == pair.stops
            if pair.change == "added and rename" and pair.stops:
                is_right = self.ids[job] in unknown  # The plan lacks the added step's result.
            self.require(job, is_right, f"the plan says {problem}")

    async def check_new_release(self) -> None:
        for job, pair in enumerate(self.pairs):
            why = await self.client.jobs.why(self.ids[job])
            if pair.stops:
                # The failed step has read its key, and so is saved work, whose order may change.
                # Only the next new step shows that an earlier step was removed and not moved.
                repeats_failure = pair.change == "remove" and pair.pause == "failure"
                effects = 4 if repeats_failure or pair.change == "added and rename" else 3
                is_right = "has stopped" in why.explanation and len(self.ledgers[job]) == effects
            else:
                is_right = why.status == "completed" and self.ledgers[job] == pair.ledgers[-1]
            self.require(job, is_right, why.explanation)

    async def check_rollback(self) -> None:
        """A step that was added to the past of a job does not tie it to the new release."""
        for job, pair in enumerate(self.pairs):
            if pair.change == "added" and self.ledgers[job][3:4] == ["new"]:
                why = await self.client.jobs.why(self.ids[job])
                self.require(job, "has stopped" not in why.explanation, why.explanation)

    async def check_end(self) -> None:
        for job, pair in enumerate(self.pairs):
            why = await self.client.jobs.why(self.ids[job])
            is_right = why.status == "completed" and self.ledgers[job] in pair.ledgers
            self.require(job, is_right, f"in the end, {why.explanation}")
            entries = [each for each in functions.outside.entries if each.job == job]
            faults = Judge(pair.old, entries, set()).faults_of_steps()
            self.require(job, not faults, str(faults))


@pytest.fixture(autouse=True, scope="module")
def fixed_start() -> Iterator[None]:
    """Each world has its own event loop, whose clock starts at the same time."""
    with patch.object(virtual_time, "WorldClock", lambda loop, _: WorldClock(loop, EPOCH_MS)):
        yield


async def check_world(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(functions, "outside", Outside())
    loop: Any = asyncio.get_running_loop()
    with ExitStack() as stack:
        _seed_randomness(stack, loop.turns, seed)
        async with open_shop() as shop:
            shop.options = {**functions.RETRY}
            world = World(shop, seed)
            await world.run()
    if world.faults:
        pytest.fail("\n".join(world.faults), pytrace=False)


@pytest.mark.oracle
@pytest.mark.in_ci
@pytest.mark.parametrize("seed", [100, 1, 170, 147])  # one for each of the WAYS
async def test_functions_that_change(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    await check_world(seed, monkeypatch)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + WORLDS))
async def test_many_functions_that_change(
    seed: int, monkeypatch: pytest.MonkeyPatch, record_property: Callable[[str, Any], None]
) -> None:
    record_property("seeds", [seed])
    await check_world(seed, monkeypatch)
