"""Writes the log of a scripted run, and checks each result and the invariants on the way."""

from copy import copy
from typing import Any, Self

from machine_failover import copy_of
from machine_replicas import book
from msgspec.structs import replace

from cluster.machine import commands as c
from cluster.machine.base.command_results import Rejected, Settled
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.invariants import check_invariants
from cluster.machine.reducers.dead_letters.retry_and_purge import plan_retry
from cluster.machine.reducers.journals.repair_decisions import (
    function_checksum,
)
from cluster.machine.state import State
from cluster.machine.stored.durable import rows as journal
from cluster.machine.stored.durable.commands import (
    AdvanceFunctions,
    Call,
    Declare,
    Leave,
)
from cluster.machine.stored.durable.rows import (
    Decision,
    Record,
    Wait,
)
from cluster.machine.stored.jobs.commands import (
    CorrectCost,
    KeyJobs,
    RetryFunctions,
)
from cluster.machine.stored.jobs.rows import (
    Callback,
    JobKey,
    JobSpec,
    KeySet,
    LinkedGroup,
)
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.rows import Edge, StepPlan, Workflow
from quorate.wire.frames import ONCE_LABEL

WORKER_ID = 1
WORK = JobSpec("work", max_retries=0)
CHARGE = Record(b'"charge"', journal.COMPLETED, b"1")
REPLY_WAIT = Wait(1, b'"reply"', 0, ("reply",))
SENDER = "ann (k1)"
MINUTE_MS = 60_000
HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


class Run:
    """A state, the log that has led to it, and the worker that runs the jobs."""

    def __init__(self, level: int = HIGHEST_LEVEL) -> None:
        self.state = State()
        self.log: list[bytes] = []
        self.worker_id = WORKER_ID
        self.tell(c.RaiseLevel(level))
        self.tell(c.RegisterWorker(WorkerSpec("w", 99, ("*",), (), {ONCE_LABEL: '["once"]'})))

    def fork(self) -> Self:
        """Returns a run with a copy of the state, and an empty log."""
        other = copy(self)
        other.state = copy_of(self.state)
        other.log = []
        return other

    def tell(self, *commands: c.Command) -> Any:
        """Applies one entry, keeps its `effects`, and returns the result of its first command."""
        self.log.append(c.encode_batch(c.Batch(1, self.state.now_ms + 1_000, [*commands])))
        results, self.effects = book(self.state, self.log[-1])
        check_invariants(self.state)
        for result in results:
            assert not isinstance(result, Rejected), (commands, result)
            assert not getattr(result, "refused", ()), (commands, result)
            assert not any(getattr(result, "codes", ())), (commands, result)
        return results[0]

    def refuse(self, command: c.Command, expected: object) -> None:
        """Applies a command whose result must be this refusal."""
        self.log.append(c.encode_batch(c.Batch(1, self.state.now_ms + 1_000, [command])))
        results, _ = book(self.state, self.log[-1])
        check_invariants(self.state)
        assert results == [expected], (command, results)

    def wait_until(self, now_ms: int) -> None:
        self.log.append(c.encode_batch(c.Batch(1, now_ms, [])))
        book(self.state, self.log[-1])

    def start(self, job_id: int) -> int:
        self.tell(c.AssignJobs(self.worker_id, [job_id]))
        return job_id

    def start_new(self, spec: JobSpec = WORK) -> int:
        return self.start(self.tell(c.SubmitJobs([c.JobGroup(spec, [b"1"])])).first)

    def submit(self, spec: JobSpec = WORK, *keys: JobKey, **options: Any) -> int:
        """Submits one job, and returns the id with which the submission is answered."""
        commands: list[c.Command] = [c.SubmitLinked([LinkedGroup(spec, [b"1"], **options)])]
        if keys:
            commands.append(KeyJobs([KeySet(keys)], [1]))
        result = self.tell(*commands)
        return result.first if result.ids is None else result.ids[0]

    def start_function(self, job_id: int) -> int:
        """Starts an attempt of a durable function that cleans up."""
        self.advance(self.start(job_id), Declare, True, "")
        return job_id

    def suspend(self, job_id: int, run_at_ms: int = 0, *fields: Any, **options: Any) -> None:
        records = self.state.tables.functions.by_job[job_id].records
        known = sum(each.kind not in journal.SELF_SAVED_KINDS for each in records)
        self.advance(job_id, Leave, known, run_at_ms, *fields, **options)

    def report_stop(self, job_id: int) -> None:
        """Reports the end of a cancelled first attempt."""
        failure = c.JobFailure(job_id, 1, "Cancelled", "", 0)
        self.refuse(c.FailJobs(self.worker_id, [failure]), Settled([job_id]))

    def report_cost(self, job_id: int, key: str, total: int) -> None:
        attempt = self.state.tables.jobs[job_id].attempt
        self.tell(CorrectCost(self.worker_id, job_id, attempt, key, total))

    def pass_time(self, duration_ms: int) -> None:
        self.wait_until(self.state.now_ms + duration_ms)

    def complete(self, job_id: int) -> None:
        attempt = self.state.tables.jobs[job_id].attempt
        self.tell(c.CompleteJobs(self.worker_id, [job_id], [attempt], [b"1"]))

    def fail(self, job_id: int, **fields: Any) -> None:
        failure = c.JobFailure(job_id, self.state.tables.jobs[job_id].attempt, "E", "", 0)
        self.tell(c.FailJobs(self.worker_id, [replace(failure, **fields)]))

    def advance(self, job_id: int, kind: Any, *fields: Any, **options: Any) -> None:
        attempt = self.state.tables.jobs[job_id].attempt
        row = self.state.tables.functions.find(job_id)
        number = row.move_number + 1 if row is not None and row.attempt == attempt else 1
        move = kind(job_id, attempt, number, *fields, **options)
        self.tell(AdvanceFunctions(self.worker_id, [move]))

    def call(self, job_id: int, undo: Callback | None = None) -> int:
        """Lets a function call a job after its first step, and starts that job."""
        child_id = self.state.next_job_id
        wait = Wait(child_id, b'"call %d"' % child_id, began=1)
        self.advance(job_id, Call, wait, [LinkedGroup(WORK, [b"1"])], None, undo)
        return self.start(child_id)

    def decide(self, job_id: int, **options: Any) -> Decision:
        letter = self.state.tables.dead.get(job_id)
        job = self.state.tables.jobs[job_id] if letter is None else letter.job
        trim = plan_retry(self.state, job, RetryFunctions([job_id], **options))
        return Decision(function_checksum(self.state, job_id), trim)

    def start_workflow(self, command: c.Command) -> Workflow:
        workflow_id = self.state.next_job_id
        self.tell(command)
        return self.state.tables.workflows.by_id[workflow_id]


def step(name: str, *after: Edge, **options: Any) -> StepPlan:
    return StepPlan(name, WORK, (b"1",), after=after, **options)


def unique(key: str, **options: Any) -> dict[str, Any]:
    """Returns the options of a submission with a unique key."""
    return {"unique_keys": [key], "unique_ttl_ms": DAY_MS, **options}
