"""Tests of cancelling, retrying, compensating and pruning workflows."""

import random

import pytest
from machine_workflows import WORKER, raised, run, tell

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.workflows import advancing
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Callback, JobKey, JobSpec, KeySet, Needs
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import CancelWorkflow, RetryWorkflow, SubmitWorkflow
from cluster.machine.stored.workflows.rows import MAP_ITEM_REF, Edge, StepPlan
from cluster.machine.stored.workflows.tables import workflows


def test_thousands_of_items_are_created_a_few_blocks_at_a_time() -> None:
    state = raised()
    items = b"[%b]" % b",".join(b"%d" % n for n in range(30_000))
    each = StepPlan("each", JobSpec("each"), (b"", b""), (MAP_ITEM_REF,), items=items)
    last = StepPlan("last", JobSpec("last"), (b"1",), (), (Edge(0, "ended"),))
    tell(state, SubmitWorkflow("flow", (each, last)))
    assert len(state.tables.jobs) == advancing.UNFINISHED_ITEMS_MAX
    assert (
        len(state.tables.jobs.blocks)
        == advancing.UNFINISHED_ITEMS_MAX // advancing.CREATE_BATCH_SIZE
    )
    done = 0
    while len(state.tables.jobs) > 1 or not done:
        ids = list(state.tables.jobs)[:1_000]
        tell(state, c.AssignJobs(1, ids), c.CompleteJobs(1, ids, [1] * len(ids)))
        done += len(ids)
    (flow,) = state.tables.workflows.by_id.values()
    assert (done, flow.steps[0].completed, flow.steps[1].state) == (30_000, 30_000, 10)


def test_a_cancelled_workflow_ends_its_jobs_and_may_go_on_later() -> None:
    state = raised()
    each = StepPlan(
        "each", JobSpec("each"), (b"", b""), (MAP_ITEM_REF,), items=b"[1,2,3,4,5]", max_parallel=2
    )
    tell(state, SubmitWorkflow("flow", (each,)))
    tell(state, c.AssignJobs(1, [2, 3]), c.CompleteJobs(1, [2], [1]))
    tell(state, CancelWorkflow(1, "enough"))
    (flow,) = state.tables.workflows.by_id.values()
    assert (flow.state, flow.steps[0].completed, len(state.tables.jobs)) == (22, 1, 0)
    invariants.check_invariants(state)
    tell(state, RetryWorkflow(1))
    assert not state.tables.jobs  # no item starts while the old attempt is still stopping
    tell(state, c.ReleaseJobs(1, [3], [1]))
    run(state, set(), random.Random(1))
    assert (flow.state, flow.steps[0].completed) == (lifecycle.COMPLETED, 5)


def test_a_failed_step_of_a_compensated_workflow_cannot_be_retried_alone() -> None:
    state = raised()
    undo = Callback(JobSpec("refund", max_retries=0))
    charge = StepPlan("charge", JobSpec("charge"), (b"1",), undo=undo)
    ship = StepPlan("ship", JobSpec("ship", max_retries=0), (b"1",), (), (Edge(0),))
    tell(state, SubmitWorkflow("order", (charge, ship)))
    run(state, {"ship", "refund"}, random.Random(1))
    dead = {letter.job.spec_row.spec.name: job_id for job_id, letter in state.tables.dead.items()}
    tell(state, c.RetryJobs([dead["ship"], dead["refund"]]))
    assert [job.spec_row.spec.name for job in state.tables.jobs.values()] == ["refund"]
    run(state, set(), random.Random(1))
    tell(state, RetryWorkflow(1))
    run(state, set(), random.Random(1))
    (flow,) = state.tables.workflows.by_id.values()
    assert (flow.state, len(state.tables.dead)) == (lifecycle.COMPLETED, 0)
    invariants.check_invariants(state)


@pytest.mark.parametrize(
    ("others", "queue"), [("nobody", "pay"), ("there", "default"), ("away", "default")]
)
def test_a_compensation_uses_the_queue_of_its_step_if_its_own_is_not_served(
    others: str, queue: str
) -> None:
    state = raised()
    tell(state, c.RegisterWorker(WorkerSpec("pay", 9, ("pay",), ("charge", "refund"))))
    if others != "nobody":
        tell(state, c.RegisterWorker(WorkerSpec("any", 9, ("default",), ("refund",))))
    if others == "away":
        tell(state, c.RemoveWorker(3))
    charge = StepPlan("a", JobSpec("charge", "pay"), (b"1",), undo=Callback(JobSpec("refund")))
    tell(state, SubmitWorkflow("order", (charge, StepPlan("b", JobSpec("b"), (b"1",)))))
    tell(state, c.AssignJobs(2, [2]), c.CompleteJobs(2, [2], [1]), CancelWorkflow(1, "enough"))
    assert [(j.spec_row.spec.name, j.spec_row.spec.queue) for j in state.tables.jobs.values()] == [
        ("refund", queue)
    ]


def test_the_oldest_finished_workflows_are_pruned(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workflows, "KEPT_MAX", 2)
    state = raised()
    for name in "abc":
        plan = StepPlan("s", JobSpec("s", max_retries=0), (b"1",))
        tell(state, SubmitWorkflow(name, (plan,), name))
        run(state, set(), random.Random(1))
    assert [flow.name for flow in state.tables.workflows.by_id.values()] == ["b", "c"]
    invariants.check_invariants(state)


def finish_workflows(state: State, names: str, *fails: str) -> str:
    """Runs a workflow `a -> b` for each letter, and returns the letters of those that are kept."""
    first = StepPlan("a", JobSpec("a", max_retries=0), (b"1",))
    second = StepPlan("b", JobSpec("b"), (b"1",), (), (Edge(0, "success"),), 1)
    for name in names:
        tell(state, SubmitWorkflow(name, (first, second)))
        run(state, {*fails}, random.Random(1))
    invariants.check_invariants(state)
    return "".join(sorted(flow.name for flow in state.tables.workflows.by_id.values()))


@pytest.mark.parametrize("level", [12, HIGHEST_LEVEL])
def test_a_dead_letter_keeps_its_workflow(monkeypatch: pytest.MonkeyPatch, level: int) -> None:
    monkeypatch.setattr(workflows, "KEPT_MAX", 2)
    state = State()
    tell(state, c.RaiseLevel(level), c.RegisterWorker(WORKER))
    finish_workflows(state, "A", "a")
    tell(state, c.RaiseLevel(HIGHEST_LEVEL))
    assert finish_workflows(state, "pqrs") == "Ars"
    state = snapshot.load(snapshot.dump(state))
    assert finish_workflows(state, "tuv") == "Auv"
    tell(state, c.RetryJobs([*state.tables.dead]))
    run(state, set(), random.Random(1))
    assert [step.state for step in state.tables.workflows.by_id[1].steps] == [
        lifecycle.COMPLETED
    ] * 2
    assert finish_workflows(state, "wx") == "wx"


def test_completed_workflows_are_evicted_first_but_keep_a_part(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(workflows, "KEPT_MAX", 8)
    state = raised()
    finish_workflows(state, "ABCDEFGHIJ", "a")
    tell(state, c.PurgeDead([*state.tables.dead]))
    for replica in (snapshot.load(snapshot.dump(state)), state):
        assert finish_workflows(replica, "") == "ABCDEFGHIJ"
        assert finish_workflows(replica, "pqrstuvwx") == "EFGHIJwx"


def test_a_retry_leaves_no_locks_or_limit_keys_of_failed_jobs_behind() -> None:
    state = raised()
    needs = Needs(("db",), KeySet((JobKey("customer", "c1"),)))
    spec = JobSpec("s", max_retries=0)
    each = StepPlan("each", spec, (b"", b""), (MAP_ITEM_REF,), items=b"[1,2,3]", needs=needs)
    one = StepPlan("one", spec, (b"1",), needs=needs)
    tell(state, SubmitWorkflow("flow", (each, one)))
    for fails in ({"s"}, set[str]()):
        while ready := [job.id for job in state.tables.jobs.values() if job.state == 1]:
            tell(state, c.AssignJobs(1, ready[:1]))
            invariants.check_invariants(state)
            end = c.FailJobs(1, [c.JobFailure(ready[0], 1, "E", "broken", 0)])
            tell(state, end if fails else c.CompleteJobs(1, ready[:1], [1]))
        if fails:
            tell(state, RetryWorkflow(1))
    (flow,) = state.tables.workflows.by_id.values()
    assert flow.state == lifecycle.COMPLETED
    tables = state.tables
    assert not (len(tables.lock_queues) or len(tables.job_keys) or len(tables.locks))
