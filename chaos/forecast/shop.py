"""A shop's workload: many short jobs, retried failures, tenants that share the workers, a
rate-limited partner, and a nightly workflow that runs after most workers have left.
"""

from typing import ClassVar

from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.limits.tables.limits import rate_of

from .day import Day, workflow

ORDERS = (2, 1, 1, 1, 2, 4, 8, 14, 20, 24, 24, 22, 18, 20, 22, 22, 20, 18, 16, 14, 10, 8, 5, 3)


class Shop(Day):
    tasks: ClassVar = {
        "confirm": (1.0, 0.9), "charge": (4.0, 0.7), "sync": (2.0, 0.4), "invoice": (25.0, 0.8),
        "extract": (900.0, 0.1), "transform": (120.0, 0.9), "load": (600.0, 0.2),
    }  # fmt: skip
    fails: ClassVar = {"charge": 0.15, "invoice": 0.2, "transform": 0.05}
    asked: ClassVar = ((10, 8), (18, 3))

    async def settle(self) -> None:
        await self.say(SetLimit("queue", "partner", rate=rate_of(15, 60_000, 0)))
        await self.say(SetLimit("tenant", "red", weight=3))
        await self.say(SetLimit("queue", "frozen", paused=True))

    async def minute(self, hour: int, minute: int) -> None:
        await self.submit(JobSpec("confirm", "orders", 2), self.about(ORDERS[hour]))
        await self.submit(JobSpec("charge", "orders", 3), self.about(ORDERS[hour] // 2))
        if (hour, minute) in ((8, 0), (16, 30)):
            await self.submit(JobSpec("sync", "partner"), 2_500)
        for at, bills in (((9, 30), 2_500), ((17, 0), 1_750)):
            if (hour, minute) == at:
                await self.submit(JobSpec("invoice", "red.bills", 6), 2 * bills)
                await self.submit(JobSpec("invoice", "blue.bills", 6), bills)
        if (hour, minute) == (9, 0):
            await self.submit(JobSpec("sync", "frozen"), 50)
        if (hour, minute) == (17, 30):
            await self.say(workflow("closing", 200))
