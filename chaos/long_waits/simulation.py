"""Runs one seed's workload in virtual time, during deploys and crashes."""

import asyncio
import os
import tempfile
from random import Random
from unittest.mock import patch

from chaos.long_waits import ledger
from chaos.long_waits.application import app
from chaos.long_waits.checks import Violation
from chaos.long_waits.plan import Pace, plan_of
from chaos.long_waits.workload import Workload, until
from quorate.testing import simulated
from quorate.testing.simulation.time_and_fault_control import World
from quorate.testing.simulation.worker import SimulatedWorker

# An async function is suspended after a minute.
PACE = Pace(long_s=70, spread_s=20, patience_s=240, sweep_s=12)
FAULTS = ("deploy", "deploy", "restart", "restart", "kill_worker", "kill_leader")


class Faults:
    def __init__(self, world: World, workload: Workload, rng: Random) -> None:
        self._world = world
        self._cluster = world.cluster
        self._workload = workload
        self._rng = rng
        self._next_place = len(world.cluster.workers)

    async def inject(self, count: int) -> None:
        for _ in range(count):
            await asyncio.sleep(self._rng.uniform(0, PACE.spread_s))
            await until(self._is_up)
            fault = self._rng.choice(FAULTS)
            self._workload.counts[f"faults: {fault}"] += 1
            await getattr(self, fault)()

    async def _is_up(self) -> bool:
        return self._cluster.is_up()

    async def deploy(self) -> None:
        """Starts the workers of a new release, and then stops the old ones."""
        old = dict(self._cluster.workers)
        os.environ["QUORATE_RELEASE"] = str(self._next_place)
        self._start_workers(len(old))
        await self._stop_workers(old)

    async def restart(self) -> None:
        """Stops all workers, and starts new ones only when those have exited."""
        old = dict(self._cluster.workers)
        await self._stop_workers(old)
        self._start_workers(len(old))

    async def kill_worker(self) -> None:
        self._kill(self._rng.choice([*self._cluster.workers]))
        await asyncio.sleep(self._rng.uniform(0, 5))
        self._start_workers(1)

    async def kill_leader(self) -> None:
        """A single node is left alone, because its workers would lose their leases."""
        if len(self._cluster.nodes) == 3:
            self._world.kill_leader()

    def _start_workers(self, count: int) -> None:
        for _ in range(count):
            self._cluster.start_worker(self._next_place)
            self._next_place += 1

    def _kill(self, place: int) -> None:
        ledger.add(ledger.WORKERS, "killing")
        self._remove(place)
        ledger.add(ledger.WORKERS, "killed")

    def _remove(self, place: int) -> None:
        worker = self._cluster.workers.pop(place)
        self._world.tell(f"{worker.process.name} is gone")
        self._cluster.ledger.record_fault()
        worker.process.kill()

    async def _stop_workers(self, workers: dict[int, SimulatedWorker]) -> None:
        # The timers of a shutdown stand still while idle time is skipped.
        with patch.object(self._cluster.loop.clock, "is_steady", lambda: False):
            await asyncio.gather(*(self._stop(*each) for each in workers.items()))

    async def _stop(self, place: int, worker: SimulatedWorker) -> None:
        """Stops a worker as SIGTERM stops `quorate worker`, which has no grace period."""
        self._world.tell(f"{worker.process.name} is stopped")
        run = next(iter(worker.process.tasks))
        worker.grace_seconds = None
        worker.process.context.copy().run(worker.stop)
        await asyncio.wait([run], timeout=self._workload.exit_s)
        if run.done():
            run.result()
            self._remove(place)
        else:
            self._workload.violations.append(Violation("no exit", worker.process.name))
            self._kill(place)


async def simulate(seed: int) -> tuple[Workload, World]:
    rng = Random(f"faults {seed}")
    workers = rng.choice((1, 2))
    slots = rng.choice((2, 3))
    nodes = rng.choice((1, 1, 3))
    with (
        tempfile.TemporaryDirectory(prefix="quorate-long-waits-") as folder,
        patch.dict(os.environ, {ledger.FOLDER_VARIABLE: folder}, QUORATE_RELEASE="0"),
    ):
        async with simulated(app, seed=seed, nodes=nodes, workers=workers, slots=slots) as world:
            workload = Workload(plan_of(seed, PACE, workers * slots), PACE)
            faults = Faults(world, workload, rng)
            await asyncio.gather(workload.run(), faults.inject(rng.randrange(5)))
    return workload, world
