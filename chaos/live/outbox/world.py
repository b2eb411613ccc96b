"""Runs one round: starts a cluster, a database, applications and relays, injects faults, and
collects the evidence after everything has recovered."""

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

from chaos.live.judge.health import listed
from chaos.live.outbox.judge import Evidence, latencies_ms, summary
from chaos.live.outbox.relays import Relays
from chaos.live.outbox.stores import OUTBOX, Store, store
from chaos.live.processes import Child, LocalCluster
from quorate.contrib.drill import worker_attempt_log as journal
from quorate.contrib.drill.worker_attempt_log import JOURNAL_VARIABLE

PROGRAM = Path(__file__).parents[1] / "programs" / "faulty_node.py"
FLAGS = ["--snapshot-journal-mb", "1", "--worker-ttl-seconds", "3"]
FLAGS += ["--worker-reconnect-grace-seconds", "1", "--clock-jump-wait-seconds", "2"]
LOOK_S = 0.2
WORK_S, DRAIN_S = 3_600.0, 240.0


@dataclass
class Size:
    """`rate` is the transactions per second of all applications together, or 0 for unlimited."""

    transactions: int = 10_000
    faults: int = 78  # three of each; see fault_schedules.py
    rate: float = 150.0
    nodes: int = 3
    applications: int = 3
    ways: int | None = None  # kinds of connections; None: all


@dataclass
class Verdict:
    lines: list[str] = field(default_factory=list)
    differences: int = 0
    struck: Counter[str] = field(default_factory=Counter)  # injected faults
    missed: list[str] = field(default_factory=list)  # steps at which no relay was struck


class World:
    def __init__(self, cluster: LocalCluster, shop: Store, folder: Path, seed: int, size: Size):
        self.cluster, self.shop = cluster, shop
        self.rng = Random(seed)
        self.strikes = Counter[str]()
        self.size, self._folder, self._seed = size, folder, seed
        self._told = folder / "told"
        self._applications = [self._application(number) for number in range(size.applications)]

    def _application(self, number: int) -> Child:
        argv = [sys.executable, "-m", "chaos.live.outbox.application", "--url", self.shop.url]
        argv += ["--seed", str(self._seed), "--told", str(self._told)]
        argv += ["--numbers", f"{number}:{self.size.transactions}:{self.size.applications}"]
        argv += ["--rate", str(self.size.rate / self.size.applications)]
        if self.size.ways is not None:
            argv += ["--ways", str(self.size.ways)]
        return Child(f"application{number}", argv, self._folder, {})

    async def start(self) -> None:
        for application in self._applications:
            await application.start()

    async def kill(self) -> None:
        """Kills the applications that still run."""
        for application in self._applications:
            if application.is_running:
                await application.kill()

    def is_busy(self) -> bool:
        """Whether any application still runs. Raises RuntimeError if one has failed."""
        if failed := [each.last_words() for each in self._applications if each.returncode]:
            raise RuntimeError(f"applications ended: {failed}")
        return any(each.is_running for each in self._applications)

    def done(self) -> int:
        """Returns the number of transactions with a recorded outcome."""
        return self._told.read_bytes().count(b"\n") if self._told.exists() else 0

    async def until_done(self, share: float = 1.0) -> None:
        """Waits until this share of the transactions is done. For the whole, it waits until the
        applications exit, because a transaction in which one died has no recorded outcome."""

        async def is_done() -> bool:
            await asyncio.sleep(LOOK_S)
            return not self.is_busy() or (
                share < 1 and self.done() >= share * self.size.transactions
            )

        await self.cluster.until(is_done, "the applications", WORK_S)

    async def rest(self) -> None:
        """Waits until the outbox is empty and all jobs have ended. A timeout is ignored, because
        the judge reports the leftovers in more detail."""
        await self.cluster.ready()
        with suppress(TimeoutError):
            await self.cluster.until(self._is_drained, "the outbox", DRAIN_S)
            await self.cluster.finished(DRAIN_S)

    async def _is_drained(self) -> bool:
        await asyncio.sleep(LOOK_S)
        ((count,),) = await asyncio.to_thread(self.shop.ask, f"SELECT count(*) FROM {OUTBOX}")
        return bool(count == 0)

    async def evidence(self) -> Evidence:
        told: dict[int, str] = {}
        told_ms: dict[int, int] = {}
        for line in self._told.read_text().splitlines():
            at_us, number, outcome = line.split(" ", 2)
            told[int(number)] = outcome
            told_ms[int(number)] = int(at_us) // 1000
        asked = "SELECT order_number, number, written_ms FROM parts"
        return Evidence(
            seed=self._seed,
            told=told,
            orders={int(number) for (number,) in self.shop.ask("SELECT number FROM orders")},
            parts={(int(order), int(part)): int(ms) for order, part, ms in self.shop.ask(asked)},
            left=self.shop.ask(f"SELECT * FROM {OUTBOX}"),
            jobs=await listed(self.cluster, self.cluster.nodes[0]),
            runs=journal.read(self._folder / "runs"),
            told_ms=told_ms,
        )


# Injects faults while the applications work. Afterwards every process runs again.
Course = Callable[[World, Relays], Awaitable[None]]


async def play(
    kind: str, seed: int, size: Size, course: Course, folder: Path, mutant: str = ""
) -> Verdict:
    """Runs a whole round in an empty folder."""
    env = {JOURNAL_VARIABLE: str(folder / "runs")}
    async with AsyncExitStack() as stack:
        shop = stack.enter_context(store(kind, folder))
        cluster = LocalCluster(folder / "cluster", size.nodes, FLAGS, env, program=PROGRAM)
        await stack.enter_async_context(cluster)
        relays = Relays(cluster, shop.url, folder, Random(seed), mutant)
        stack.push_async_callback(relays.kill)
        await relays.start()
        world = World(cluster, shop, folder, seed, size)
        stack.push_async_callback(world.kill)
        await world.start()

        async def run() -> None:
            await course(world, relays)
            relays.forgive()
            await world.rest()

        await _first_of(run(), relays.look_after())
        found = await world.evidence()
    lines, differences = summary(found)
    struck = world.strikes + relays.steps
    counts = ", ".join(f"{name} {count}" for name, count in sorted(struck.items()))
    lines.append(f"{struck.total()} faults: {counts}" if struck else _speed(found))
    return Verdict(lines, differences, struck, relays.missed())


def _speed(found: Evidence) -> str:
    waits_ms = latencies_ms(found)
    p50, p99 = (waits_ms[len(waits_ms) * share // 100] for share in (50, 99))
    took_s = (max(found.told_ms.values()) - min(found.told_ms.values())) / 1000
    rate = len(found.told) / max(took_s, 0.001)
    return f"{rate:.0f} transactions/s; from commit to cluster p50 {p50} ms, p99 {p99} ms"


async def _first_of(*works: Coroutine[Any, Any, None]) -> None:
    """Waits for the first coroutine to end, cancels the others, and re-raises its exception."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    for task in done:
        task.result()
