"""Manages a round's relays, including the one in the worker: kills or pauses them at chosen steps,
and restarts or resumes them."""

import asyncio
import signal
import sys
from collections import Counter
from math import inf
from pathlib import Path
from random import Random

from chaos.live.outbox.faulty_quorate import (
    CLAIM_SECONDS,
    HITS,
    MUTANT_VARIABLE,
    ORDERS_VARIABLE,
    STEPS,
)
from chaos.live.processes import Child, LocalCluster

TASKS = "chaos.live.outbox.tasks:app"
QUORATE = (sys.executable, "-m", "chaos.live.outbox.faulty_quorate")
ALONE = 2  # standalone relays, besides the one in the worker
STOPPED_S = 2.0 * CLAIM_SECONDS
GONE_S = 0.5  # the longest delay before a dead relay is restarted
LOOK_S = 0.05


class Relays:
    def __init__(self, cluster: LocalCluster, url: str, folder: Path, rng: Random, mutant: str):
        self.steps = Counter[str]()  # faults injected, by step
        self._cluster, self._url, self._folder, self._rng = cluster, url, folder, rng
        self._orders = folder / "orders"
        self._orders.mkdir()
        self._hits = self._orders / HITS
        self._hits.touch()
        self._env = {ORDERS_VARIABLE: str(self._orders), MUTANT_VARIABLE: mutant}
        self._children: list[Child] = []
        self._stopped: dict[int, float] = {}  # pid -> when to resume it
        self._stay_dead = False

    async def start(self) -> None:
        made = self._child("create", "outbox", "create", self._url)
        await made.start()
        if await made.wait() != 0:
            raise RuntimeError(f"could not create the outbox: {made.log_text()}")
        worker = await self._cluster.worker(
            "w1", TASKS, slots=50, env=self._env, program=(*QUORATE, "worker"),
            flags=("--queues", "default,mail", "--outbox", self._url),
        )  # fmt: skip
        self._children = [worker]
        for number in range(ALONE):
            argv = ("outbox", "relay", self._url, "--nodes", self._cluster.urls)
            self._children.append(self._child(f"relay{number}", *argv))
            await self._children[-1].start()

    def _child(self, name: str, *argv: str) -> Child:
        return Child(name, (*QUORATE, *argv), self._folder, self._env)

    def order(self, what: str, step: str) -> None:
        """Orders a `kill` or `stop` of the next relay that reaches the step."""
        fresh = self._orders / "new"
        fresh.write_text(what)
        fresh.replace(self._orders / step)

    def strike(self) -> None:
        """Kills a random relay at whatever step it is."""
        self._rng.choice(self._children).signal(signal.SIGKILL)
        self.steps["killed anywhere"] += 1

    async def look_after(self) -> None:
        """Runs forever: restarts dead relays, and resumes paused ones after STOPPED_S."""
        loop = asyncio.get_running_loop()
        with self._hits.open() as hits:
            while True:
                for line in hits.readlines():
                    what, pid, step = line.strip().split(" ", 2)
                    self.steps[f"{what} {step}"] += 1
                    if what == "stop":
                        self._stopped[int(pid)] = loop.time() + STOPPED_S
                for child in self._children:
                    if not child.is_running and not self._stay_dead:
                        await asyncio.sleep(self._rng.uniform(0, GONE_S))
                        await child.start()
                    elif child.is_running and self._stopped.get(child.pid, inf) < loop.time():
                        child.signal(signal.SIGCONT)
                        del self._stopped[child.pid]
                await asyncio.sleep(LOOK_S)

    def stay_dead(self) -> None:
        """Stops restarting dead relays until `revive` is called."""
        self._stay_dead = True

    def revive(self) -> None:
        self._stay_dead = False

    async def all_dead(self) -> None:
        """Kills the remaining relays, because an idle relay never reaches its ordered step."""
        await asyncio.sleep(STOPPED_S)
        await self.kill()

    async def have_obeyed(self) -> bool:
        """Whether all fault orders have been carried out."""
        return not any((self._orders / step).exists() for step in STEPS)

    def forgive(self) -> None:
        """Withdraws all pending fault orders."""
        for step in STEPS:
            (self._orders / step).unlink(missing_ok=True)

    async def kill(self) -> None:
        await asyncio.gather(*(child.kill() for child in self._children if child.is_running))

    def missed(self) -> list[str]:
        """Returns the combinations of fault and step that never happened."""
        ordered = [f"{what} {step}" for step in STEPS for what in ("kill", "stop")]
        return [each for each in ordered if not self.steps[each]]
