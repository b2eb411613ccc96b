"""A state machine to which a test sends events."""

from typing import Any

from machine_replicas import dump

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.base.command_results import Rejected
from cluster.machine.feature_level_support import LEVEL_12
from cluster.machine.state import State
from cluster.machine.stored.access.commands import AddKey, OpenAccess
from cluster.machine.stored.access.rows import Key
from cluster.machine.stored.durable.commands import AdvanceFunctions, Await, Close
from cluster.machine.stored.durable.rows import Wait
from cluster.machine.stored.hooks.commands import PublishEvent
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from tests.machine_driver import apply_batch

DAY_MS = 86_400_000


class Cluster:
    """Has the tenants red and blue, and one worker that runs every function."""

    def __init__(self, level: int = LEVEL_12) -> None:
        self.state, self.moves = State(), 0
        self.tell(
            c.RaiseLevel(level),
            OpenAccess(Key("admin", b"a" * 32, "admin"), b"nodes"),
            *(AddKey(Key(t, t.encode().ljust(32), "admin", tenant=t)) for t in ("red", "blue")),
            c.RegisterWorker(WorkerSpec("w", 100, ("*",), ("work",))),
        )
        assert {*self.state.tables.keys.tenants} == {"red", "blue"}

    def tell(self, *commands: Any, after_ms: int = 1) -> list[Any]:
        return apply_batch(self.state, *commands, after_ms=after_ms, check=False).results

    def restart(self) -> None:
        invariants.check_invariants(self.state)
        self.state = snapshot.load([dump(self.state)])
        invariants.check_invariants(self.state)

    def function(self, queue: str = "default") -> int:
        spec = JobSpec("work", queue, max_retries=0, timeout_ms=1_000 * DAY_MS)
        job_id = self.state.next_job_id
        self.tell(c.SubmitJobs([c.JobGroup(spec, [b"1"])]), c.AssignJobs(1, [job_id]))
        return job_id

    def send(self, name: str, number: int = 0, ttl_ms: int = DAY_MS, size: int = 0) -> Any:
        return self.tell(PublishEvent(name, (b"%d" % number).ljust(size), ttl_ms))[0]

    def ask(self, job_id: int, name: str) -> int | Rejected | None:
        """The next event of this name for the function; None if there is none."""
        self.moves += 2
        who = job_id, self.state.tables.jobs[job_id].attempt
        wait = Wait(self.moves, b'"w"', 0, (name,))
        (result,) = self.tell(AdvanceFunctions(1, [Await(*who, self.moves, wait)]))
        if result.codes[0]:
            return Rejected(result.codes[0])
        row = self.state.tables.functions.by_job[job_id]
        if not row.waits:
            return int(row.records[-1].value)
        self.tell(AdvanceFunctions(1, [Close(*who, self.moves + 1, wait.number)]))
        return None

    def drain(self, job_id: int, name: str) -> list[Any]:
        received = []
        while (event := self.ask(job_id, name)) is not None:
            assert not isinstance(event, Rejected), event
            received.append(event)
        return received
