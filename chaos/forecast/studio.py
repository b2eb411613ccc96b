"""A studio's workload: most workers run only from 07:00 to 19:00, each partner has a concurrency
limit, and more jobs arrive for partners while earlier ones still wait."""

from typing import ClassVar

from cluster.machine.commands import JobGroup, SubmitJobs
from cluster.machine.stored.jobs.commands import KeyColumns
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.limits.commands import SetLimit

from .day import Day, Worker, workflow

CREW = 7
PARTNERS = ("ann", "bob", "cem")


class Studio(Day):
    tasks: ClassVar = {
        "convert": (480.0, 0.3), "fetch": (600.0, 0.2), "extract": (900.0, 0.1),
        "transform": (300.0, 0.5), "load": (600.0, 0.1),
    }  # fmt: skip
    fails: ClassVar = {"convert": 0.1}
    asked: ClassVar = ((16, 3),)  # Three workers run all day.

    async def settle(self) -> None:
        await self.say(SetLimit("key", "partner", concurrency=2))

    async def minute(self, hour: int, minute: int) -> None:
        if (hour, minute) == (7, 0):
            self.crew = [Worker(self, 4) for _ in range(CREW)]
            for worker in self.crew:
                await self.node.process.spawn(worker.begin())
        if (hour, minute) == (19, 0):
            for worker in self.crew:
                await self.node.process.spawn(worker.go_home())
        if not minute % 10:
            await self.submit(JobSpec("convert", "video"), self.about(20 if 9 <= hour < 17 else 2))
        if (hour, minute) == (13, 0):
            await self.submit(JobSpec("convert", "video", 6), 1_200)
        if (hour, minute) in ((13, 30), (15, 30)):
            await self.call_partners((54, 30, 10) if hour == 13 else (12, 6, 0))
        if (hour, minute) == (15, 45):
            await self.say(workflow("release", 120))

    async def call_partners(self, calls: tuple[int, ...]) -> None:
        """Submit `calls[i]` jobs for partner i, with the partner as their limit key."""
        whose = [name for name, count in zip(PARTNERS, calls, strict=True) for _ in range(count)]
        jobs = SubmitJobs([JobGroup(JobSpec("fetch", "partners", 3), [b"1"] * len(whose))])
        await self.node.proposer.propose_all([jobs, KeyColumns(("partner",), [whose])])
