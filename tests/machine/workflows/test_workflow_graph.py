"""Tests that evaluating only the successors of a finished step gives the same state as evaluating
the whole workflow again."""

import random
from typing import Any

import pytest
from machine_replicas import book, dump
from machine_workflows import raised, tell
from msgspec.structs import replace
from random_graphs import move, plans_of

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import LEVEL_7
from cluster.machine.reducers.workflows import advancing, event_delivery
from cluster.machine.reducers.workflows import step_readiness as judging
from cluster.machine.reducers.workflows.step_readiness import StepVerdict
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.dag_index import Graph
from cluster.machine.stored.workflows.rows import Edge, StepPlan, Workflow
from tests import nightly

advance = advancing.advance


def look_at_all(
    state: State, flow: Workflow, effects: Effects, moved: int | None = None
) -> Yielding[None]:
    return advance(state, flow, effects)


@pytest.mark.parametrize("seed", nightly.first(50, range(150)))
def test_evaluating_only_successors_equals_evaluating_all_steps(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    state, twin = raised(), raised()
    commands: list[Any] = [SubmitWorkflow("flow", plans_of(rng))]
    for _ in range(60):
        tell(state, *commands)
        with monkeypatch.context() as patch:
            patch.setattr(advancing, "advance", look_at_all)
            patch.setattr(event_delivery, "advance", look_at_all)
            tell(twin, *commands)
        assert dump(state) == dump(twin)
        commands = move(state, rng)
    invariants.check_invariants(state)


def test_each_step_of_a_long_chain_is_evaluated_once(monkeypatch: pytest.MonkeyPatch) -> None:
    looked_at: list[str] = []

    def judge(level: int, flow: Workflow, graph: Graph, place: int) -> tuple[StepVerdict, str]:
        looked_at.append(flow.plans[place].id)
        return judging.judge_with_nesting(level, flow, graph, place)

    state, steps = raised(), 100
    chain = [
        StepPlan(f"s{n}", JobSpec("s"), (b"1",), (), (Edge(n - 1),) if n else ())
        for n in range(steps)
    ]
    tell(state, SubmitWorkflow("flow", tuple(chain)))
    monkeypatch.setattr(advancing, "judge_with_nesting", judge)
    while live := list(state.tables.jobs):
        tell(state, c.AssignJobs(1, live), c.CompleteJobs(1, live, [1]))
    assert looked_at == [plan.id for plan in chain[1:]]


def test_steps_are_evaluated_again_when_the_level_is_raised() -> None:
    """Either of two steps may start `last`: one has completed, the other failed and was retried."""
    state = State()
    tell(state, c.RaiseLevel(LEVEL_7 - 1), c.RegisterWorker(WorkerSpec("w", 99, ("*",), ())))
    one = [StepPlan(name, JobSpec(name, max_retries=0), (b"1",)) for name in ("a", "b", "c")]
    last = StepPlan("last", JobSpec("last"), (b"1",), (), (Edge(0), Edge(1, "ended")), 1)
    tell(state, SubmitWorkflow("flow", (*one, last)))
    tell(state, c.AssignJobs(1, [2, 3, 4]), c.FailJobs(1, [c.JobFailure(3, 1, "E", "m", 0)]))
    tell(state, c.AssignJobs(1, [5]), c.CompleteJobs(1, [2, 5], [1, 1]), c.RetryJobs([3]))
    (flow,) = state.tables.workflows.by_id.values()
    flow.unjudged = False  # as on a node that an older release restored from a snapshot
    tell(state, c.RaiseLevel(LEVEL_7), c.CompleteJobs(1, [4], [1]))
    assert [step.state for step in flow.steps] == [
        lifecycle.COMPLETED, lifecycle.RUNNING, lifecycle.COMPLETED, lifecycle.RUNNING,
    ]  # fmt: skip


@pytest.mark.parametrize("seed", nightly.first(20, range(60)))
def test_a_node_restored_from_a_snapshot_does_not_diverge(seed: int) -> None:
    """The histories include pauses and waits that time out, and events that are consumed."""
    rng = random.Random(seed)
    plans = [
        replace(plan, wait=replace(plan.wait, takes=rng.random() < 0.5)) if plan.wait else plan
        for plan in plans_of(rng)
    ]
    members = [raised()]
    submit = SubmitWorkflow("flow", tuple(plans), "key", timeout_ms=rng.choice((0, 30)))
    commands: list[Any] = [submit]
    for count in range(60):
        passes = rng.choice((0, 0, 0, 0, 1_000))
        for member in members:
            tell(member, *commands)
            until_ms = member.now_ms + passes
            book(member, c.encode_batch(c.Batch(1, until_ms, [], member.setbacks)))
        invariants.check_invariants(members[0])
        if count == 20:
            members.append(snapshot.load([dump(members[0])]))
        commands = move(members[0], rng)
    assert dump(members[0]) == dump(members[1])
