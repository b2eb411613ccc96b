"""Tests that a cancelled job keeps its locks, limits and resources until its attempt ends."""

import pytest

from cluster.machine import commands as c
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LEVEL_9
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import KeyJobs
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import Callback, JobKey, JobSpec, KeySet, LinkedGroup
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import CancelWorkflow, RetryWorkflow, SubmitWorkflow
from cluster.machine.stored.workflows.rows import Edge, StepPlan
from tests.machine_driver import apply_batch, reloaded

SPEC = JobSpec("write")
LOCKED = c.SubmitLinked([LinkedGroup(SPEC, [b""], locks=("db",))])
WANTS = Wants((("gpu", 1_000),))
KEYED = [c.SubmitJobs([c.JobGroup(SPEC, [b""])]), KeyJobs([KeySet((JobKey("db", "42"),))], [1])]
PLACED = [c.SubmitJobs([c.JobGroup(SPEC, [b""])]), KeyJobs([KeySet((), WANTS)], [1])]
PLAIN = [c.SubmitJobs([c.JobGroup(SPEC, [b""])])]
# For each case, the commands that set a limit of one, and those that submit a job under it.
HELD: dict[str, tuple[list[c.Command], list[c.Command]]] = {
    "lock": ([], [LOCKED]),
    "key": ([SetLimit("key", "db", concurrency=1)], KEYED),
    "queue": ([SetLimit("queue", "default", concurrency=1)], PLAIN),
    "task": ([SetLimit("task", "write", concurrency=1)], PLAIN),
    "resource": ([], PLACED),
}
FAILURE = c.JobFailure(1, 1, "cancelled", "stopped", 0)
ENDS: dict[str, c.Command] = {
    "completed": c.CompleteJobs(1, [1], [1]),
    "failed": c.FailJobs(1, [FAILURE]),
    "handed back": c.ReleaseJobs(1, [1], [1]),
    "put off": c.PostponeJobs(1, [c.JobPostponement(1, 1, 5_000)]),
    "worker lost": c.RemoveWorker(1, lost=True, reason="gone"),
    "worker left": c.RemoveWorker(1),
}


def tell(state: State, *commands: c.Command) -> State:
    """Applies a batch, and returns the state as loaded from a snapshot."""
    apply_batch(state, *commands)
    return reloaded(state)


def begun(level: int = HIGHEST_LEVEL) -> State:
    state, worker = State(), WorkerSpec("w", 9, ("*",), (), {"resource.gpu": "1"})
    return tell(state, c.RaiseLevel(level), *[c.RegisterWorker(worker)] * 2)


def status(state: State, job_id: int) -> int:
    job = state.tables.jobs.get(job_id)
    return job.state if job is not None else lifecycle.CANCELLED


@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("held", HELD)
def test_the_next_job_starts_when_the_cancelled_attempt_has_ended(held: str, end: str) -> None:
    limits, submission = HELD[held]
    state = tell(begun(), *limits, *submission)
    state = tell(state, c.AssignJobs(1, [1]), *submission)
    second = max(state.tables.jobs)
    state = tell(state, c.CancelJobs([1]))
    by = 1 if held == "resource" else 2
    state = tell(state, c.AssignJobs(by, [second]), c.FailJobs(2, [FAILURE]))
    assert (status(state, 1), status(state, second)) in ((22, 0), (22, 1))
    state = tell(state, ENDS[end])
    by = 2 if end.startswith("worker") else 1
    state = tell(state, c.AssignJobs(by, [second]))
    assert status(state, second) == lifecycle.RUNNING
    assert not state.tables.stopping


def test_below_level_9_a_cancelled_job_releases_its_lock_at_once() -> None:
    state = tell(begun(LEVEL_9 - 1), LOCKED)
    state = tell(state, c.AssignJobs(1, [1]), LOCKED, c.CancelJobs([1]))
    assert not state.tables.stopping
    assert status(state, max(state.tables.jobs)) == lifecycle.READY


def test_a_callback_waits_for_the_end_of_the_cancelled_attempt() -> None:
    group = LinkedGroup(SPEC, [b""], on_failure=Callback(JobSpec("clean"), b"{"))
    state = tell(begun(), c.SubmitLinked([group]))
    state = tell(state, c.AssignJobs(1, [1]), c.CancelJobs([1]))
    assert not state.tables.jobs
    state = tell(state, ENDS["handed back"])
    assert [job.spec_row.spec.name for job in state.tables.jobs.values()] == ["clean"]


def flow() -> State:
    """`charge` is completed, `ship` runs."""
    steps = (
        StepPlan("charge", JobSpec("charge"), (b"1",), undo=Callback(JobSpec("refund"), b"{")),
        StepPlan("ship", JobSpec("ship"), (b"1",), after=(Edge(0),)),
    )
    state = tell(begun(), SubmitWorkflow("order", steps))
    state = tell(state, c.AssignJobs(1, [2]), c.CompleteJobs(1, [2], [1]))
    return tell(state, c.AssignJobs(1, [3]))


def names(state: State) -> list[str]:
    return [job.spec_row.spec.name for job in state.tables.jobs.values()]


@pytest.mark.parametrize("order", [CancelWorkflow(1), c.CancelJobs([3])])
def test_undo_begins_when_nothing_of_the_workflow_runs(order: c.Command) -> None:
    state = tell(flow(), order)
    assert not names(state)
    assert state.tables.workflows.by_id[1].state == lifecycle.RUNNING
    state = tell(state, c.CompleteJobs(1, [3], [1]))  # too late: it was cancelled
    assert names(state) == ["refund"]


def test_a_retried_workflow_waits_for_its_cancelled_attempts() -> None:
    steps = (StepPlan("ship", JobSpec("ship"), (b"1",)),)
    state = tell(begun(), SubmitWorkflow("order", steps))
    state = tell(state, c.AssignJobs(1, [2]), CancelWorkflow(1))
    assert state.tables.workflows.by_id[1].state == lifecycle.CANCELLED
    state = tell(state, RetryWorkflow(1))
    assert not names(state)
    state = tell(state, c.ReleaseJobs(1, [2], [1]))
    assert names(state) == ["ship"]


@pytest.mark.parametrize(
    ("overlap", "begins"), [("skip", False), ("cancel_other", False), ("terminate_other", True)]
)
def test_the_next_run_of_a_schedule_waits_as_its_policy_says(overlap: str, begins: bool) -> None:
    put = c.PutSchedule(
        "s", SPEC, b"", "", 0, 1 << 50, plan=TimingPlan((Trigger("* * * * *"),)), overlap=overlap,
        next_nominal_ms=1 << 50,
    )  # fmt: skip
    state = tell(begun(), put, c.TriggerSchedule("s"))
    state = tell(state, c.AssignJobs(1, [1]), c.CancelJobs([1]))
    state = tell(state, c.TriggerSchedule("s", overlap=overlap))
    assert len(state.tables.jobs) == begins
    state = tell(state, c.ReleaseJobs(1, [1], [1]))
    assert len(state.tables.jobs) == (overlap != "skip")
