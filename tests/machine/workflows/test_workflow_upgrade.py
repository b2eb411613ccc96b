"""Tests that workflows from before feature level 9 behave alike on all nodes after the upgrade,
including nodes that were restored from a snapshot."""

from machine_replicas import book, dump
from machine_workflows import tell

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.base.command_results import Submitted
from cluster.machine.feature_level_support import LEVEL_9
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Callback, JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import PauseWorkflow, SubmitWorkflow
from cluster.machine.stored.workflows.rows import Edge, StepPlan, Wait

DAY_MS = 86_400_000


def step(name: str, *after: int, join: int = 0, undo: bool = False) -> StepPlan:
    edges = tuple(map(Edge, after))
    callback = Callback(JobSpec("undo")) if undo else None
    return StepPlan(name, JobSpec(name, max_retries=0), (b"1",), (), edges, join, undo=callback)


def pass_time(state: State, ms: int) -> None:
    book(state, c.encode_batch(c.Batch(1, state.now_ms + ms, [], state.setbacks)))


def test_old_workflows_continue_by_the_new_rules_on_all_nodes() -> None:
    state = State()
    tell(state, c.RaiseLevel(LEVEL_9 - 1), c.RegisterWorker(WorkerSpec("w", 99, ("*",), ())))
    tell(state, SubmitWorkflow("ended", (step("a"),), "order-7"))
    tell(state, c.AssignJobs(1, [2]), c.CompleteJobs(1, [2], [1]))
    tell(state, SubmitWorkflow("live", (step("a"),), "order-8"))
    tell(state, SubmitWorkflow("paused", (step("a"), step("b", 0)), timeout_ms=60_000))
    tell(state, PauseWorkflow(5), c.AssignJobs(1, [6]), c.CompleteJobs(1, [6], [1]))
    waits = StepPlan("late", JobSpec("wait_for"), (b"",), (), (Edge(0),), wait=Wait("paid", 9_000))
    race = (step("charge", undo=True), waits, step("fast", 0), step("ship", 1, 2, join=1))
    tell(state, SubmitWorkflow("race", race))
    tell(state, c.AssignJobs(1, [8]), c.CompleteJobs(1, [8], [1]))

    members = [state, snapshot.load([dump(state)])]
    for member in members:
        tell(member, c.RaiseLevel(LEVEL_9))
        for key, holder in (("order-7", 1), ("order-8", 3)):
            results, _ = book(
                member,
                c.encode_batch(c.Batch(1, member.now_ms, [SubmitWorkflow("x", (step("a"),), key)])),
            )
            assert results == [Submitted(holder, 0)]
        tell(member, c.AssignJobs(1, [9]), c.CompleteJobs(1, [9], [1]))
        tell(member, c.AssignJobs(1, [10]), c.CompleteJobs(1, [10], [1]))
        for _ in range(3):
            pass_time(member, 61_000)
        flows = member.tables.workflows.by_id
        assert [flows[n].state for n in (5, 7)] == [lifecycle.FAILED, lifecycle.COMPLETED]
        invariants.check_invariants(member)
        for _ in range(3):
            pass_time(member, DAY_MS)
        assert len(member.tables.uniques) == 1  # the key of the running workflow
    one, other = members
    assert (one.digest, dump(one)) == (other.digest, dump(other))


def test_keys_of_old_workflows_have_the_same_order_on_all_nodes() -> None:
    state = State()
    tell(state, c.RaiseLevel(LEVEL_9 - 1), c.RegisterWorker(WorkerSpec("w", 99, ("*",), ())))
    tell(state, SubmitWorkflow("live", (step("a"),), "order-7"))
    tell(state, SubmitWorkflow("ended", (step("a"),), "order-8"))
    tell(state, c.AssignJobs(1, [4]), c.CompleteJobs(1, [4], [1]))
    members = [state, snapshot.load([dump(state)])]
    for member in members:
        tell(member, c.RaiseLevel(LEVEL_9))
    one, other = members
    assert dump(one) == dump(other)
