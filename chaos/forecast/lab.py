"""A laboratory's workload: a chain of steps with many jobs each. The first step is limited to six
instruments, and there are enough workers for the rest."""

from typing import ClassVar

import msgspec

from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import Edge, StepPlan

from .day import Day


class Lab(Day):
    tasks: ClassVar = {"measure": (200.0, 0.4), "clean": (60.0, 0.8), "fit": (500.0, 0.7)}
    fails: ClassVar = {"measure": 0.08}
    asked: ClassVar = ((9, 6), (13, 5))

    async def settle(self) -> None:
        await self.say(SetLimit("queue", "instruments", concurrency=6))

    async def minute(self, hour: int, minute: int) -> None:
        if not minute % 15:
            await self.submit(JobSpec("clean", "dishes"), self.about(10))
        if minute == 45 and hour in (8, 12):
            one, items = (b"1",), msgspec.json.encode(list(range(80)))
            await self.say(SubmitWorkflow("series", (
                StepPlan("measure", JobSpec("measure", "instruments"), one, items=items),
                StepPlan("clean", JobSpec("clean", "dishes"), one, (), (Edge(0),), items=items),
                StepPlan("fit", JobSpec("fit", "models"), one, (), (Edge(1),), items=items),
            )))  # fmt: skip
