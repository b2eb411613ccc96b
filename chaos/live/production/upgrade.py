"""The scenario `upgrade`: each process moves from the last release while orders arrive.

A first run places `fixed_orders` on the earlier release alone. During the upgrade, each of those
orders must have the same side effects. Random orders add load, and their sagas, which began on the
earlier release, are cancelled on the new one.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from chaos.live.production import ledger
from chaos.live.production.deploys import QUEUES, send_orders
from chaos.live.production.fixed_orders import failing_jobs, fixed_orders, place
from chaos.live.production.installation import install
from chaos.live.production.rig import PATIENCE_S, Rig

FIXED_ORDERS = fixed_orders(240)
STAGES = 16  # The upgrade has eight stages, and the restarts may take as long again.
BASELINE_PAUSE_S = 0.15


@dataclass(frozen=True)
class Upgrade:
    """`earlier` is a checkout. Each mixture of releases takes orders for `stage_seconds`."""

    earlier: Path
    stage_seconds: float = 10.0
    orders_per_second: float = 20.0

    async def run(self, folder: Path, programs: Path) -> list[str]:
        """Runs the scenario, prints a summary and returns the faults."""
        earlier = install(self.earlier, folder / "earlier")
        baseline = self._rig(folder / "without-upgrade", earlier)
        await _place_without_upgrade(baseline)
        if baseline.faults:
            return [f"without an upgrade, {fault}" for fault in baseline.faults]
        return await self._upgrade(self._rig(folder, earlier), programs, baseline.ledger.effects())

    def _rig(self, folder: Path, programs: Path) -> Rig:
        folder.mkdir(exist_ok=True)
        return Rig(folder, programs)

    async def _upgrade(self, rig: Rig, programs: Path, baseline: dict[str, str]) -> list[str]:
        placed: list[str] = []

        async def place_fixed_orders() -> None:
            for order in FIXED_ORDERS:
                placed.append(order)
                rig.ledger.expected[order] = (baseline[order],)
                group.create_task(place(rig, order))
                await asyncio.sleep(STAGES * self.stage_seconds / len(FIXED_ORDERS))

        rig.may_cancel.clear()
        async with rig.running():
            first_level = await _feature_level(rig)
            workers = await asyncio.gather(*map(rig.start_worker, QUEUES))
            async with asyncio.TaskGroup() as group:
                customers = [
                    group.create_task(send_orders(rig, group, self.orders_per_second, 1)),
                    group.create_task(place_fixed_orders()),
                ]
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
                for each in customers:
                    each.cancel()
            await rig.check(failing_jobs(placed))
            levels = f"feature level {first_level} to {await _feature_level(rig)}"
        effects = rig.ledger.effects()
        refunds, lost = map([*effects.values()].count, (ledger.REFUNDED[0], "charge"))
        print(
            f"{levels}, {len(rig.ledger.expected)} orders, {refunds} refunds, {lost} lost refunds"
        )
        kinds = Counter((order.split("/")[1], effects.get(order, "")) for order in placed)
        for (kind, found), count in sorted(kinds.items()):
            print(f"{count} times {kind}: {found}")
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


async def _place_without_upgrade(rig: Rig) -> None:
    async with rig.running():
        await asyncio.gather(*map(rig.start_worker, QUEUES))
        async with asyncio.TaskGroup() as group:
            for order in FIXED_ORDERS:
                group.create_task(place(rig, order))
                await asyncio.sleep(BASELINE_PAUSE_S)
        await rig.finished(PATIENCE_S)
    missing = {*FIXED_ORDERS} - rig.ledger.effects().keys()
    rig.faults += [f"order {order} had no side effect" for order in sorted(missing)]


async def _feature_level(rig: Rig) -> int:
    return int((await rig.get("/v1/cluster"))["feature_level"]["level"])
