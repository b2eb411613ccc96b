"""A tenant whose jobs, steps and messages are counted through a failover and a recovery."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Container
from itertools import count
from random import Random
from typing import Any

from chaos.sim.splits.tenants import PATIENCE_S
from quorate import Context, Scheduler
from quorate.testing.simulation.process_task_tracking import SimulatedProcess
from quorate.testing.simulation.worker import SimulatedWorker
lazy from chaos.sim.splits.world import World

ACCOUNTS = ("ann", "bob", "cy")
KINDS = ("plain", "delayed", "unique", "ordered", "dependent", "pay", "pay", "message", "message")
DELAYS_S = (0.01, 0.2, 5.0)
LAST_MESSAGE = "end"


class Accounts:
    """A tenant's client and worker. Every job and every message has its own label."""

    def __init__(self, world: World, name: str, key: str) -> None:
        self.world, self.name = world, name
        self.app = Scheduler(world.home_urls, name="accounts", key=key, retry_seconds=PATIENCE_S)
        self.process = SimulatedProcess(f"client-{name}")
        self.worker = SimulatedProcess(f"worker-{name}")
        self.jobs: dict[str, str] = {}  # the acknowledged id of each label
        self.messages = defaultdict[str, list[str]](list)  # the acknowledged labels of each account
        self.steps: set[tuple[str, str]] = set()  # acknowledged, as (job id, step)
        self._repeated_steps = Counter[tuple[str, str]]()
        self._saved: set[tuple[str, str]] = set()  # acknowledged since they last ran
        self._step_keys = defaultdict[tuple[str, str], set[str]](set)
        self._ran_as = defaultdict[str, set[str]](set)
        self._rng, self._numbers = Random(world.rng.random()), count()
        self._mark = self.app.task(name="mark")(self._run_mark)
        self._pay = self.app.task(name="pay")(self._run_pay)
        self._account = self.app.task(name="account")(self._run_account)

    # -- tasks -----------------------------------------------------------------------------------

    async def _run_mark(self, label: str, ctx: Context) -> str:
        self._ran_as[label].add(ctx.job_id)
        await asyncio.sleep(self._rng.choice((0.0, 0.0, 0.3)))
        return label

    async def _run_pay(self, label: str, delay_s: float, ctx: Context) -> Any:
        async def effect(name: str) -> str:
            step = ctx.job_id, name
            self._step_keys[step].add(ctx.step_key)
            self._repeated_steps[step] += step in self._saved
            self._saved.discard(step)
            return label * 100  # This is large enough to be kept on disk.

        self._ran_as[label].add(ctx.job_id)
        for name in ("charge", "confirm"):
            assert await ctx.run(name, effect, name) == label * 100
            self.steps.add((ctx.job_id, name))
            self._saved.add((ctx.job_id, name))
            if name == "charge":
                await ctx.call("ship", self._mark, f"{label} child", delay=delay_s)
        return label

    async def _run_account(self, ctx: Context) -> list[str]:
        received: list[str] = []
        while True:
            message = await ctx.receive(("next", len(received)), str, timeout="1h")
            if message is None or message.payload == LAST_MESSAGE:
                return received
            received.append(message.payload)

    # -- the client ------------------------------------------------------------------------------

    def start_worker(self) -> None:
        make, turns = self.worker.context.copy().run, self.world.cluster.turns
        self.worker.spawn(make(SimulatedWorker, self.app, self.worker, turns, 8).run())

    async def work(self, requests: int) -> None:
        for _ in range(requests):
            await self._request(self._rng.choice(KINDS))
            await asyncio.sleep(self._rng.choice((0.0, 0.0, 0.05)))

    async def _request(self, kind: str) -> None:
        rng, label = self._rng, f"{kind}-{next(self._numbers)}"
        if kind == "message":
            account = rng.choice(ACCOUNTS)
            await self.app.messages.send(self._account.job(key=account), label)
            self.messages[account].append(label)
        elif kind == "pay":
            self.jobs[label] = (await self._pay.submit(label, rng.choice(DELAYS_S))).id
        else:
            options: dict[str, dict[str, Any]] = {
                "delayed": {"delay": rng.choice(DELAYS_S)},
                "unique": {"key": label, "delay": rng.choice(DELAYS_S)},
                "ordered": {"key": "line", "on_conflict": "in_order"},
            }
            if kind == "dependent":
                await self._request("delayed")
                options[kind] = {"depends_on": [*self.jobs.values()][-1:]}
            self.jobs[label] = (await self._mark.submit(label, **options.get(kind, {}))).id
        self.world.trace(f"{self.name} has sent {label}: {self.jobs.get(label)}")

    async def check(
        self, runs_again: Container[str], replicated: Container[tuple[str, str]]
    ) -> None:
        """Account for everything that was acknowledged. The jobs in `runs_again` may repeat a step
        or a call once, unless it is `replicated`."""

        def repeats_max(step: tuple[str, str]) -> int:
            return int(step[0] in runs_again and step not in replicated)

        name = self.name
        for label, job_id in self.jobs.items():
            output = await self.app.client.handle(job_id).result()
            assert output == label, f"job {job_id} of {name} returned {output!r}, not {label}"
            if label.startswith("unique"):
                holder = (await self._mark.submit(label, key=label)).id
                assert holder == job_id, f"job {job_id} of {name} has lost its key"
            assert self._ran_as[label] == {job_id}, f"{label} ran as {self._ran_as[label]}"
            if label.startswith("pay"):
                repeats = len(self._ran_as[f"{label} child"]) - 1
                assert 0 <= repeats <= repeats_max((job_id, "ship")), f"{label} has called twice"
        for account, sent in self.messages.items():
            recipient = self._account.job(key=account)
            handle = await self.app.messages.submit_or_send(recipient, LAST_MESSAGE)
            received = await handle.result()
            assert Counter(received) == Counter(sent), f"messages: sent {sent}, received {received}"
        repeated = sorted(step for step, n in self._repeated_steps.items() if n > repeats_max(step))
        assert not repeated, f"acknowledged steps of {name} ran again: {repeated}"
        changed = [step for step, keys in self._step_keys.items() if len(keys) > 1]
        assert not changed, f"steps of {name} ran with two step keys: {changed}"
