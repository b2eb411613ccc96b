"""The scenario `upgrade`: each process moves from an earlier release while orders arrive.

Sagas that began on the earlier release are cancelled on the new one.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from pathlib import Path

from chaos.live.production import ledger
from chaos.live.production.deploys import QUEUES, send_orders
from chaos.live.production.installation import install
from chaos.live.production.rig import PATIENCE_S, Rig
from quorate import Client


@dataclass(frozen=True)
class Upgrade:
    """`earlier` is a checkout. Each mixture of releases takes orders for `stage_seconds`."""

    earlier: Path
    stage_seconds: float = 10.0
    orders_per_second: float = 20.0

    async def run(self, folder: Path, programs: Path) -> list[str]:
        """Runs the scenario, prints a summary and returns the faults."""
        rig = Rig(folder, install(self.earlier, folder / "earlier"))
        rig.may_cancel.clear()  # Release 0.2.0 loses some refunds.
        async with rig.running():
            first_level = await _feature_level(rig)
            workers = await asyncio.gather(*map(rig.start_worker, QUEUES))
            async with rig.admin() as admin:
                old_workers = {each.worker_id for each in await admin.workers.list()}
            async with asyncio.TaskGroup() as group:
                customers = group.create_task(send_orders(rig, group, self.orders_per_second, 1))
                await asyncio.sleep(self.stage_seconds)
                rig.programs = programs
                await self._upgrade_nodes(rig)
                for worker, queue in zip(workers, QUEUES, strict=True):
                    await rig.start_worker(queue)
                    await asyncio.sleep(self.stage_seconds)
                    await rig.stop_worker(worker)
                await rig.start_web("new-web")
                rig.may_cancel.set()
                await asyncio.sleep(self.stage_seconds)
                customers.cancel()
            async with rig.admin() as admin:
                for order in await _released_orders(admin, old_workers):
                    print(f"a worker of the earlier release gave back {order}, which may repeat")
                    rig.ledger.expected[order] = ledger.RELEASED
            await rig.check()
            levels = f"feature level {first_level} to {await _feature_level(rig)}"
        refunds = [*rig.ledger.effects().values()].count(ledger.REFUNDED[0])
        print(f"{levels}, {len(rig.ledger.expected)} orders, {refunds} refunded charges")
        return rig.faults

    async def _upgrade_nodes(self, rig: Rig) -> None:
        """Restarts each node, the leader last, and then raises the feature level."""
        leader = await rig.leader()
        for node in sorted(rig.nodes, key=lambda node: node is leader):
            if code := await node.stop(PATIENCE_S):
                rig.faults.append(f"node {node.name} exited with {code} after SIGTERM")
            await node.start()
            await rig.ready()
            await asyncio.sleep(self.stage_seconds)
        async with rig.admin() as admin:
            await admin.upgrade()


async def _released_orders(admin: Client, workers: set[str]) -> list[str]:
    """Returns the plain orders that these workers gave back. A stopping worker of release 0.2.0
    can give back a job that it has also started."""
    orders = []
    async for job in admin.jobs.iterate(limit=500):
        if job.attempt > 1 and job.name != "checkout":
            events = await admin.jobs.timeline(job.job_id)
            if any(each.event == "released" and each.worker_id in workers for each in events):
                orders.append(job.payload["id"])
    return orders


async def _feature_level(rig: Rig) -> int:
    return int((await rig.get("/v1/cluster"))["feature_level"]["level"])
