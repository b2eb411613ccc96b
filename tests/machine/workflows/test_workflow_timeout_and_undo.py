"""A workflow's timeout lets a begun step that has an undo finish, and then undoes it."""

from typing import Any

import pytest
from machine_replicas import book, dump
from machine_workflows import raised, tell

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.base.feature_levels import LEVEL_17, LEVEL_18, LEVEL_19
from cluster.machine.reducers.journals.idle_jobs import LONG_SLEEP_MS
from cluster.machine.reducers.workflows.views import end_reason
from cluster.machine.reducers.workflows.which_failures_are_handled import TIMEOUT_REASON
from cluster.machine.state import State
from cluster.machine.stored.durable.tables.loose_ends import UNWINDING
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import JobPostponement, RetryJobs
from cluster.machine.stored.jobs.rows import Callback, JobSpec
from cluster.machine.stored.workflows.commands import CancelWorkflow, RetryWorkflow, SubmitWorkflow
from cluster.machine.stored.workflows.rows import MAP_ITEM_REF, Edge, StepPlan, Workflow

TIMEOUT_MS = 60_000
REFUND = Callback(JobSpec("refund"))


def step(name: str, *after: Edge, **options: Any) -> StepPlan:
    return StepPlan(name, JobSpec(name), (b"1",), (), after, **options)


PAY = step("pay", undo=REFUND)
PAY_EACH = StepPlan(
    "pay",
    JobSpec("pay"),
    (b"", b""),
    (MAP_ITEM_REF,),
    items=b"[1,2,3,4]",
    max_parallel=3,
    undo=REFUND,
)


class Run:
    """Runs one workflow. Time passes in a state that was just restored from a snapshot, and in the
    original state, and the two must agree."""

    def __init__(self, *plans: StepPlan, state: State | None = None) -> None:
        self.state = state or raised()
        tell(self.state, SubmitWorkflow("flow", plans, timeout_ms=TIMEOUT_MS))

    @property
    def flow(self) -> Workflow:
        return self.state.tables.workflows.by_id[1]

    def jobs(self, name: str) -> list[int]:
        jobs = self.state.tables.jobs
        return [job_id for job_id in jobs if jobs[job_id].spec_row.spec.name == name]

    def begin(self, name: str) -> int:
        job_id = self.jobs(name)[0]
        tell(self.state, c.AssignJobs(1, [job_id]))
        return job_id

    def complete(self, job_id: int) -> None:
        attempt = self.state.tables.jobs[job_id].attempt
        tell(self.state, c.CompleteJobs(1, [job_id], [attempt], [b"1"]))

    def run(self, name: str) -> None:
        self.complete(self.begin(name))

    def time_out(self) -> None:
        restored = snapshot.load([dump(self.state)])
        for state in (self.state, restored):
            batch = c.Batch(1, state.now_ms + TIMEOUT_MS + 1_000, [], state.setbacks)
            book(state, c.encode_batch(batch))
            invariants.check_invariants(state)
        assert dump(restored) == dump(self.state)

    def expect_one_refund(self) -> None:
        self.run("refund")
        assert self.flow.state == lifecycle.FAILED
        assert not self.state.tables.jobs


@pytest.mark.parametrize(
    "later",
    [
        (),
        (step("ship", Edge(0)),),
        (step("invoice", Edge(0, "failure"), handles_failure=True),),
    ],
    ids=["last", "followed", "with a fallback"],
)
def test_a_running_step_finishes_and_is_undone(later: tuple[StepPlan, ...]) -> None:
    run = Run(PAY, *later)
    payment = run.begin("pay")
    run.time_out()
    run.complete(payment)
    run.expect_one_refund()
    assert end_reason(run.state, run.flow) == f"step pay failed: {TIMEOUT_REASON}"


def test_a_begun_step_gets_its_retries() -> None:
    run = Run(PAY)
    payment = run.begin("pay")
    retry_at_ms = run.state.now_ms + TIMEOUT_MS + 500
    tell(run.state, c.FailJobs(1, [c.JobFailure(payment, 1, "E", "no answer", retry_at_ms)]))
    run.time_out()
    run.run("pay")
    run.expect_one_refund()


def test_only_the_begun_items_finish() -> None:
    run = Run(PAY_EACH)
    payment = run.begin("pay")
    run.time_out()
    assert run.jobs("pay") == [payment]
    run.complete(payment)
    run.expect_one_refund()


def test_a_step_of_a_sub_workflow_finishes_and_is_undone() -> None:
    whole = step("payment", Edge(0, "ended"), is_whole=True)
    run = Run(PAY, whole)
    payment = run.begin("pay")
    run.time_out()
    run.complete(payment)
    run.expect_one_refund()
    assert run.flow.steps[1].state == lifecycle.FAILED


def test_the_late_loser_of_a_race_does_not_fail_the_workflow() -> None:
    run = Run(PAY, step("voucher"), step("ship", Edge(0), Edge(1), join=1))
    payment = run.begin("pay")
    run.run("voucher")
    run.run("ship")
    run.time_out()
    run.complete(payment)
    assert run.flow.state == lifecycle.COMPLETED


def test_a_step_that_completed_in_time_does_not_fail_the_workflow() -> None:
    run = Run(PAY, step("release", Edge(0, "ended"), teardown_of=(0,)))
    run.run("pay")
    run.time_out()
    run.run("release")
    assert run.flow.state == lifecycle.COMPLETED


def test_the_failure_of_another_step_waits_for_a_running_step() -> None:
    run = Run(PAY, step("reserve"))
    payment = run.begin("pay")
    tell(run.state, c.FailJobs(1, [c.JobFailure(run.begin("reserve"), 1, "E", "sold out", 0)]))
    run.complete(payment)
    run.expect_one_refund()


@pytest.mark.parametrize("plan", [PAY, PAY_EACH], ids=["single", "each"])
@pytest.mark.parametrize("repair", [None, RetryWorkflow(1), RetryJobs([2])])
def test_a_step_that_has_not_begun_fails(plan: StepPlan, repair: Any) -> None:
    run = Run(plan)
    if repair is not None:
        run.time_out()
        tell(run.state, repair)
        assert run.flow.state == lifecycle.RUNNING
    run.time_out()
    assert run.flow.state == lifecycle.FAILED
    assert run.flow.steps[0].reason.endswith(TIMEOUT_REASON)
    assert not run.state.tables.jobs


def test_a_step_keeps_its_own_total_timeout() -> None:
    run = Run(step("pay", undo=REFUND, total_timeout_ms=2 * TIMEOUT_MS))
    extra = run.state.tables.jobs[run.begin("pay")].extra
    assert extra is not None
    assert extra.deadline_ms == run.flow.created_ms + 2 * TIMEOUT_MS


@pytest.mark.parametrize("level", [LEVEL_18, LEVEL_19])
def test_a_postponed_step_fails(level: int) -> None:
    run = Run(PAY, state=raised(level))
    postpone(run, run.begin("pay"))
    run.time_out()
    run.time_out()
    assert (run.flow.state, run.flow.steps[0].reason) == (lifecycle.FAILED, TIMEOUT_REASON)


def test_a_step_that_waits_in_a_cancelled_workflow_of_level_18_ends_with_the_upgrade() -> None:
    run = Run(PAY, state=raised(LEVEL_18))
    postpone(run, run.begin("pay"))
    tell(run.state, CancelWorkflow(run.flow.id, "not needed"))
    assert run.jobs("pay")
    tell(run.state, c.RaiseLevel(LEVEL_19))
    assert run.flow.state == lifecycle.CANCELLED
    run.time_out()
    assert not run.state.tables.loose_ends


def postpone(run: Run, job_id: int) -> None:
    postponement = JobPostponement(job_id, 1, run.state.now_ms + 2 * LONG_SLEEP_MS)
    tell(run.state, c.PostponeJobs(1, [postponement]))


def test_level_17_gives_the_job_the_deadline_of_its_workflow() -> None:
    run = Run(PAY, state=raised(LEVEL_17))
    payment = run.begin("pay")
    extra = run.state.tables.jobs[payment].extra
    assert extra is not None
    assert extra.deadline_ms == run.flow.deadline_ms
    run.time_out()
    run.complete(payment)
    assert run.flow.state == lifecycle.COMPLETED


def test_a_step_that_has_failed_for_waiting_is_no_longer_ending() -> None:
    run = Run(PAY)
    postpone(run, run.begin("pay"))
    run.time_out()
    tell(run.state, c.RaiseLevel(LEVEL_19))  # Any entry fires the deadline.
    assert run.flow.state == lifecycle.FAILED
    assert {row.kind for row in run.state.tables.loose_ends.rows()} == {UNWINDING}
    run.time_out()
    assert not run.state.tables.loose_ends
