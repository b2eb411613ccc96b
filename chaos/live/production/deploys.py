"""The scenario `deploys`: workers are replaced gracefully while orders arrive at random.

The new workers have a new release, so the version of the application changes all the time.
Each side effect must happen exactly once, and each cancelled checkout must refund its charge.
"""

import asyncio
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

from chaos.live.processes import Child
from chaos.live.production import ledger
from chaos.live.production.rig import TENANTS, Rig

# The queue of each worker. Checkouts keep a worker busy, and an idle worker stops differently.
QUEUES = ("default", "default", "checkout")
WORKER_FLAGS = ((), ("--protocol", "poll"), (), ("--processes", "4"), ())
PAUSE_S = (0.2, 1.0)  # between the registration of a worker and the SIGTERM to its predecessor
BURST_ORDERS, BURST_S = 4, 0.02  # These orders arrive at most this long before each SIGTERM.
CANCEL_AFTER_S = (0.05, 1.0, 15.0)  # The delay is random, up to one of these.
# A machine that cannot serve the rate gets fewer orders. Otherwise they would wait for the web
# server until they time out.
OPEN_VISITS_MAX = 64
BUSY_LOOP = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: pass"


@dataclass(frozen=True)
class Deploys:
    """The scenario ends after `count` deploys or `seconds`, whichever comes first."""

    count: float
    seconds: float
    orders_per_second: float = 20.0
    busy_processes: int = 1
    seed: int = 1

    async def run(self, folder: Path, programs: Path) -> list[str]:
        """Runs the scenario, prints a summary and returns the faults."""
        rig = Rig(folder, programs)
        async with rig.running():
            for number in range(self.busy_processes):
                await rig.start_process(f"busy{number}", sys.executable, "-c", BUSY_LOOP)
            workers = await asyncio.gather(*map(rig.start_worker, QUEUES))
            async with asyncio.TaskGroup() as group:
                customers = group.create_task(
                    send_orders(rig, group, self.orders_per_second, self.seed)
                )
                replace = partial(self._replace_repeatedly, rig, group, self._deploy_numbers())
                await asyncio.gather(*map(replace, workers, QUEUES))
                customers.cancel()
            await rig.check()
        deploys = len(rig.workers) - len(workers)
        refunds = [*rig.ledger.effects().values()].count(ledger.REFUNDED[0])
        print(f"{deploys} deploys, {len(rig.ledger.expected)} orders, {refunds} refunded charges")
        return rig.faults

    def _deploy_numbers(self) -> Iterator[int]:
        deadline, number = time.monotonic() + self.seconds, 0
        while number < self.count and time.monotonic() < deadline:
            yield number
            number += 1

    async def _replace_repeatedly(
        self, rig: Rig, group: asyncio.TaskGroup, numbers: Iterator[int], worker: Child, queue: str
    ) -> None:
        for number in numbers:
            rng = Random(f"deploys/{self.seed}/{number}")
            release = f"--release=v{number // len(QUEUES) + 1}"
            successor = await rig.start_worker(queue, release, *rng.choice(WORKER_FLAGS))
            await asyncio.sleep(rng.uniform(*PAUSE_S))
            for _ in range(BURST_ORDERS):
                group.create_task(_order(rig, Random(rng.random())))
            await asyncio.sleep(rng.uniform(0, BURST_S))
            group.create_task(rig.stop_worker(worker))
            worker = successor


async def send_orders(rig: Rig, group: asyncio.TaskGroup, per_second: float, seed: int) -> None:
    rng = Random(f"orders/{seed}")
    while True:
        await asyncio.sleep(rng.expovariate(per_second))
        if rig.open_visits < OPEN_VISITS_MAX:
            group.create_task(_order(rig, Random(rng.random())))


async def _order(rig: Rig, rng: Random) -> None:
    task, seconds, effects = rng.choices(
        [
            ("receipt", 0.01, ledger.RAN),
            ("notify", 0.01, ledger.RAN),
            ("receipt", 1.0, ledger.RAN),
            ("checkout", rng.uniform(0, 5), ledger.SHIPPED),
            ("checkout", 86_400, ledger.REFUNDED),
        ],
        weights=[44, 44, 1, 4, 7],
    )[0]
    tenant = rng.choice(TENANTS)
    order = f"{tenant}-{task}-{len(rig.ledger.expected)}"
    rig.ledger.expected[order] = effects
    job = await rig.visit(tenant, "submit", task=task, order=order, seconds=seconds)
    if job is not None and effects is ledger.REFUNDED:
        await rig.may_cancel.wait()
        await asyncio.sleep(rng.uniform(0, rng.choice(CANCEL_AFTER_S)))
        await rig.visit(tenant, "cancel", job=job)
