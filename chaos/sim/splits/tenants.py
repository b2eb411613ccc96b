"""A tenant's client and worker. Both know only the addresses of `home`, and are never restarted."""

import asyncio
from collections import Counter, defaultdict
from itertools import count
from random import Random
from typing import Any

from quorate import Context, Scheduler
from quorate.clients.job_request_builder import job_request
from quorate.errors import Conflict
from quorate.testing.simulation.process_task_tracking import SimulatedProcess
from quorate.testing.simulation.worker import SimulatedWorker
lazy from chaos.sim.splits.world import World

PATIENCE_S = 120.0
PARKED = 20
SUBMITTERS = 2
PAUSES_S = (0.0, 0.02, 0.3, 1.0, 2.0)  # between two submissions of one submitter
DURATIONS_S = (0.0, 0.0, 0.05, 0.5)


class Tenant:
    """Keeps work of every kind in flight, and records what the cluster has acknowledged."""

    def __init__(self, world: World, name: str, key: str) -> None:
        self.world, self.name = world, name
        self.app = Scheduler(world.home_urls, name="work", key=key, retry_seconds=PATIENCE_S)
        self.client = self.app.client
        self.process, self.worker = (
            SimulatedProcess(f"client-{name}"),
            SimulatedProcess(f"worker-{name}"),
        )
        self.acknowledged: dict[str, str] = {}  # The id of each job, by its label.
        self._started: defaultdict[str, list[tuple[str, int]]] = defaultdict(list)
        self._rng, self._numbers = Random(world.rng.random()), count()
        self._is_ending = False
        self._released = asyncio.Event()
        self._submitters: list[asyncio.Task[None]] = []
        self._fence = 0
        self._declare_tasks()

    def _declare_tasks(self) -> None:
        def note(label: str, ctx: Context) -> None:
            self.world.trace(f"{self.name} starts {label}: job {ctx.job_id}.{ctx.attempt}")
            self._started[label].append((ctx.job_id, ctx.attempt))

        @self.app.task(name="mark")
        async def mark(label: str, ctx: Context) -> str:
            note(label, ctx)
            if label == "held":
                await self._released.wait()
            await asyncio.sleep(self._rng.choice(DURATIONS_S))
            return label

        @self.app.task(name="nap")
        async def nap(ctx: Context) -> Any:
            async def first_step() -> None:
                note("nap", ctx)

            await ctx.run("before", first_step)
            woken = await ctx.event("wake", timeout="1h")
            return woken and woken.payload

        @self.app.task(name="tick")
        async def tick(ctx: Context) -> None:
            note("tick", ctx)

    async def begin(self) -> None:
        """Leave finished, pending and running jobs, a sleeping function, a lock and a schedule in
        the cell. Then keep submitting."""
        make = self.worker.context.copy().run
        self.worker.spawn(
            make(SimulatedWorker, self.app, self.worker, self.world.cluster.turns, 8).run()
        )
        client = self.client
        await self._submit("finished")
        await client.handle(self.acknowledged["finished"]).result()
        parked = [job_request("mark", str(n), {"queue": "parked"}) for n in range(PARKED)]
        await client.submit_many(parked)
        await self._submit("held")
        self.acknowledged["nap"] = (await client.submit("nap")).id
        self._fence = (await client.locks.acquire("ledger", "ann", ttl=3600)).fence
        await client.schedules.create("tick", every=1, id="tick", overlap="allow_all")
        self._submitters = [asyncio.create_task(self._keep_submitting()) for _ in range(SUBMITTERS)]

    async def _submit(self, label: str) -> None:
        job_id = self.acknowledged[label] = (await self.client.submit("mark", label)).id
        self.world.trace(f"{self.name} has submitted {label}: job {job_id}")

    async def _keep_submitting(self) -> None:
        while not self._is_ending:
            await self._submit(f"job-{next(self._numbers)}")
            await asyncio.sleep(self._rng.choice(PAUSES_S))

    async def end(self) -> None:
        """Stop the load, let the long jobs finish, and check the lock and the schedule."""
        client, ticks = self.client, len(self._started["tick"])
        self._is_ending = True
        await asyncio.gather(*self._submitters)
        await self._submit("last")
        self._released.set()
        await client.transport.json("POST", "/v1/events/wake", {"payload": "nap"})
        for label in ("held", "nap", "last"):
            await client.handle(self.acknowledged[label]).result()
        await self.world.until(
            f"the jobs of {self.name} to start",
            lambda: self._started.keys() >= {*self.acknowledged},
        )
        await self._check_lock()
        await self.world.until(
            f"the schedule of {self.name} to go on", lambda: len(self._started["tick"]) > ticks
        )

    async def check_jobs(self) -> None:
        """Check that every acknowledged job has its result, and ran under one id."""
        client = self.client
        for label, job_id in self.acknowledged.items():
            output = await client.handle(job_id).result()
            assert output == label, f"job {job_id} of {self.name} returned {output!r}, not {label}"
            ids = {each for each, _ in self._started[label]}
            assert ids == {job_id}, f"{label} of {self.name} is job {job_id}, but ran as {ids}"
        starts = Counter(start for each in self._started.values() for start in each)
        assert max(starts.values()) == 1, f"an attempt started twice: {starts.most_common(1)}"
        parked = (await client.transport.json("GET", "/v1/queues/parked"))["ready"]
        assert parked == PARKED, f"{self.name} has {parked} parked jobs instead of {PARKED}"

    async def _check_lock(self) -> None:
        locks = self.client.locks
        try:
            await locks.acquire("ledger", "bob")
        except Conflict:
            await locks.release("ledger", "ann")
        else:
            raise AssertionError(f"the lock of {self.name} was lost")
        fence = (await locks.acquire("ledger", "bob")).fence
        assert fence > self._fence, f"a fencing token of {self.name} did not grow"
