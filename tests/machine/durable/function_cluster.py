"""A state machine with one durable function, which a test advances."""

from typing import Any

from cluster.machine import commands as c
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import LEVEL_10
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import AdvanceFunctions
from cluster.machine.stored.durable.rows import Function
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import apply_batch


class Cluster:
    """Job 1 runs on worker 1, and has no automatic retries."""

    def __init__(self) -> None:
        self.state = State()
        self.said = 0
        self.tell(
            c.RaiseLevel(LEVEL_10),
            c.RegisterWorker(WorkerSpec("w", 4, ("default",), ("work",))),
            c.SubmitJobs([c.JobGroup(JobSpec("work", max_retries=0), [b"1"])]),
            c.AssignJobs(1, [1]),
        )

    def tell(self, *commands: Any, after_ms: int = 1) -> Effects:
        return apply_batch(self.state, *commands, after_ms=after_ms).effects

    def say(self, kind: Any, *fields: Any) -> None:
        self.said += 1
        attempt = self.state.tables.jobs[1].attempt
        self.tell(AdvanceFunctions(1, [kind(1, attempt, self.said, *fields)]))

    def fail(self) -> None:
        attempt = self.state.tables.jobs[1].attempt
        self.tell(c.FailJobs(1, [c.JobFailure(1, attempt, "E", "", 0)]))

    @property
    def row(self) -> Function:
        return self.state.tables.functions.by_job[1]

    @property
    def names(self) -> list[tuple[bytes, int]]:
        return [(record.name, record.began) for record in self.row.records]
