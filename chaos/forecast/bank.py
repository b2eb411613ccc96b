"""A bank's workload: two reports with parallel steps that join and whose run times differ a
hundredfold, and payments with a higher priority."""

from typing import ClassVar

import msgspec

from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import Edge, StepPlan

from .day import Day


class Bank(Day):
    tasks: ClassVar = {
        "pay": (8.0, 0.5), "split": (120.0, 0.2), "score": (90.0, 1.1), "price": (240.0, 0.6),
        "join": (300.0, 0.1), "sign": (60.0, 0.3),
    }  # fmt: skip
    fails: ClassVar = {"score": 0.1, "price": 0.03}
    asked: ClassVar = ((9, 4), (14, 3))

    async def settle(self) -> None:
        """The bank has no limits or schedules."""

    async def minute(self, hour: int, minute: int) -> None:
        await self.submit(JobSpec("pay", "payments", 1), self.about(12 if 8 <= hour < 18 else 1))
        if minute == 50 and hour in (8, 13):
            await self.say(_report("risk" if hour == 8 else "limits", 150, 90))


def _report(name: str, scores: int, prices: int) -> SubmitWorkflow:
    one = (b"1",)
    first, second = (msgspec.json.encode(list(range(count))) for count in (scores, prices))
    return SubmitWorkflow(name, (
        StepPlan("split", JobSpec("split", "reports"), one),
        StepPlan("score", JobSpec("score", "reports"), one, (), (Edge(0),), items=first),
        StepPlan("price", JobSpec("price", "reports"), one, (), (Edge(0),), items=second),
        StepPlan("join", JobSpec("join", "reports"), one, (), (Edge(1), Edge(2))),
        StepPlan("sign", JobSpec("sign", "reports"), one, (), (Edge(3),)),
    ))  # fmt: skip
