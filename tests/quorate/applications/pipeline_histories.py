"""Plays the histories of `rollout_histories` with the manual's recipe: admit, roll out, promote.

CI runners have other settings than the workers. Pipelines race, die after any line, and run again,
and the platform restores the previous workers. Two facts are checked on the way:

* After a green pipeline, the definitions are those of its workers.
* However the pipelines have ended, the calls of each live worker's own code run.
"""

import asyncio
import dataclasses
from functools import partial

from quorate.application.manifest import manifest_of
from quorate.errors import Conflict
from quorate.wire.applications import DeployRequest
from tests.quorate.applications.rollout_code import EVENTS, POOLS, Release, changed_release
from tests.quorate.applications.rollout_histories import (
    NAME,
    SETTLE_S,
    WHOLE,
    Call,
    Decision,
    Rollout,
)
from tests.quorate.observed_nodes import ObservedCluster

PROMOTE_S = 8  # how long a pipeline waits for its workers


class Pipelines(Rollout):
    def __init__(self, cluster: ObservedCluster, seed: int) -> None:
        super().__init__(cluster, seed)
        self._platform = asyncio.Lock()  # It replaces one pool at a time.
        self._built: list[Release] = []
        self._rolled_out: list[Release] = []

    # -- the lines of the recipe -------------------------------------------------------------------

    def _on_runner(self, release: Release) -> Release:
        if self._rng.random() < 0.3:
            return release
        schedules = self._rng.choice([{}, {"always": 2}, {"staging": 2}])
        event = self._rng.choice([None, *EVENTS])
        return dataclasses.replace(release, schedules=schedules, event=event, revision="staging")

    async def _admit(self, release: Release) -> None:
        self._tell(f"admit {release}")
        manifest = manifest_of(self._app(self._on_runner(release)), release.name)
        async with self._deploying:
            asked_s = self.now_s
            await self.client.apps._deploy(NAME, DeployRequest(manifest, canary=True))
            if self.decisions:
                self._decide(asked_s, self.decisions[-1].current, release)

    async def _replace_pool(self, release: Release, pool: str) -> None:
        async with self._platform:
            old = [each for each in self._live() if each.pool == pool]
            steps = [partial(self._start, release, pool), partial(self._end, old)]
            for step in self._rng.sample(steps, 2):
                await step()
            self._rolled_out = [*(e for e in self._rolled_out if e is not release), release]
            if self._callers:
                self._callers = self._rolled_out[-3:]

    async def _promote(self, release: Release) -> None:
        for _ in range(PROMOTE_S):
            async with self._deploying:
                asked_s = self.now_s
                try:
                    await self.client.apps.promote(NAME, release.name, timeout=0)
                except Conflict as error:
                    self._tell(f"promote {release.name}: {error}")
                    assert error.code == "release_not_ready"
                else:
                    self._tell(f"promote {release.name}: green")
                    self._decide(asked_s, release, release)
                    await self._check_definitions()
                    return
            await asyncio.sleep(1)
        settled = {each.pool for each in self._live(release) if each.started_s < asked_s - 3}
        assert settled != {*self._pools}, f"{release.name} is red although it has all its workers"

    def _decide(self, asked_s: float, current: Release, admitted: Release) -> None:
        before = self.decisions[-1].admitted if self.decisions else ()
        everything = tuple(dict.fromkeys([*before, admitted]))
        self.decisions.append(Decision(asked_s, self.now_s, current, everything, frozenset(), []))

    async def _run_pipeline(self, release: Release, death_chance: float = 0.35) -> None:
        pools = self._rng.sample(self._pools, len(self._pools))
        lines = [partial(self._admit, release)]
        lines += [partial(self._replace_pool, release, pool) for pool in pools]
        lines += [partial(self._promote, release)]
        if self._rng.random() < death_chance:
            del lines[self._rng.randrange(1, len(lines)) :]
        for line in lines:
            await self._pause()
            await line()

    # -- checks ------------------------------------------------------------------------------------

    async def _check_definitions(self) -> None:
        release = self.decisions[-1].current
        schedules = {
            each.schedule_id: (each.schedule, each.payload["revision"])
            async for each in self.client.schedules.iterate()
            if not each.paused
        }
        assert schedules == {
            name: (f"*/{period_s} * * * * *", release.revision)
            for name, period_s in release.schedules.items()
        }
        events = [each.event for each in await self.client.rules.list()]
        assert events == [release.event] * bool(release.event)
        tasks = (await self.client.apps.contracts(NAME)).tasks
        assert all(tasks[code.name].queue == code.queue for code in release.tasks.values())

    async def _check_that_jobs_run(self) -> None:
        calls = []
        for life in self._live():
            for role, pool in POOLS.items():
                if life.pool in (WHOLE, pool) and life.release in self._built:
                    calls.append(await self._call(life.release, role))
        deadline_s = self.now_s + SETTLE_S
        for call in calls:
            resource = (
                self.client.workflows if call.role in ("fetch", "store") else self.client.jobs
            )
            while (await resource.get(call.id)).status != "completed":
                assert self.now_s < deadline_s, await self._why(call)
                await asyncio.sleep(1)

    async def _why(self, call: Call) -> str:
        job_id = call.id
        if call.role in ("fetch", "store"):
            steps = (await self.client.workflows.get(call.id)).steps
            job_id = [each.job_id for each in steps if each.job_id][-1]
        why = (await self.client.jobs.why(job_id)).explanation
        return f"job {job_id} ({call.role} of {call.caller.name}) fits a live worker: {why}"

    # -- the history -------------------------------------------------------------------------------

    def _next_release(self) -> Release:
        if self._rng.random() < 0.3:
            return self._rng.choice(self._built)  # Somebody runs its pipeline again.
        name = f"v{len(self._built) + 1}"
        self._built.append(changed_release(self._rng, self._built[-1], name))
        return self._built[-1]

    async def _begin(self, first: Release) -> None:
        self._built.append(first)
        while not self.decisions:
            await self._run_pipeline(first)

    async def _roll_out(self) -> None:
        async def disturb() -> None:
            await self._pause()
            async with self._platform:
                await self._disturb(["restart", "stray", "election"])

        releases = [self._next_release() for _ in range(self._rng.choice([1, 2]))]
        await asyncio.gather(disturb(), *map(self._run_pipeline, releases))
        if len(self._rolled_out) > 1 and self._rng.random() < 0.35:
            previous = self._rolled_out[-2]
            self._tell(f"the platform rolls back to {previous.name}")
            for pool in self._pools:
                await self._replace_pool(previous, pool)
        await self._check_definitions()
        await self._check_that_jobs_run()

    async def _drain(self) -> None:
        """The recipe needs no `retire`, so most histories end with a green pipeline instead."""
        if self._rng.random() < 0.15:
            await super()._drain()
        else:
            await self._run_pipeline(self._built[-1], death_chance=0)
