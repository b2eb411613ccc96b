"""Tests of workflow edges with conditions on a step's output, and of workflow timeouts."""

import random
from typing import Any

import msgspec
import pytest
from machine_replicas import book, dump
from machine_workflows import raised, run, tell

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workflows.commands import RetryWorkflow, SubmitWorkflow
from cluster.machine.stored.workflows.output_conditions import Condition, unmet_conditions
from cluster.machine.stored.workflows.rows import MAP_ITEM_REF, Edge, StepPlan, Wait, Workflow

OUTPUT = {"n": 3, "x": 2.5, "name": "ann", "ok": True, "a/b": {"~": [0, {"c": None}]}, "list": [1]}


@pytest.mark.parametrize(
    ("pointer", "comparison", "value", "holds"),
    [
        ("/n", "==", 3, True), ("/n", "==", 3.0, True), ("/n", "!=", 3, False),
        ("/n", "<", 4, True), ("/n", ">=", 3.5, False), ("/x", ">", 2, True),
        ("/n", "==", "3", False), ("/n", "<", "4", False),
        ("/name", "<=", "ann", True), ("/name", ">", "bob", False),
        ("/ok", "==", True, True), ("/ok", "==", 1, False), ("/ok", ">", 0, False),
        ("/a~1b/~0/0", "==", 0, True), ("/a~1b/~0/1/c", "==", None, True),
        ("/gone", "==", None, True), ("/gone", "!=", 5, True), ("/gone", "<", 5, False),
        ("/list/1", "==", None, True), ("/list/-", "==", None, True), ("/list", "==", 1, False),
        ("", "==", None, False), ("/n/deeper", "==", None, True),
    ],
)  # fmt: skip
def test_a_value_of_the_output_is_compared(
    pointer: str, comparison: Any, value: Any, holds: bool
) -> None:
    condition = Condition(pointer, comparison, value)
    left = unmet_conditions([condition, condition], msgspec.json.encode(OUTPUT))
    assert left == ([] if holds else [str(condition)])


def test_one_and_true_are_two_conditions() -> None:
    is_true, is_one = Condition("/ok", "==", True), Condition("/ok", "==", 1)
    assert unmet_conditions([is_true, is_one], b'{"ok": true}') == ["/ok == 1"]


@pytest.mark.parametrize("output", [b"1e400", b"[" * 100_000 + b"]" * 100_000])
def test_an_undecodable_output_meets_no_condition(output: bytes) -> None:
    """JSON allows numbers of any size. An exception here would leave the workflow half updated."""
    assert unmet_conditions([Condition("/a", "==", None)], output) == ["/a == null"]


def branches(value: int) -> tuple[StepPlan, ...]:
    """Returns a workflow that takes one of two branches, depending on the first step's output."""
    big, small = Condition("", ">", value), Condition("", "<=", value)
    return (
        StepPlan("check", JobSpec("check", max_retries=0), (b"1",)),
        StepPlan("big", JobSpec("big"), (b"1",), (), (Edge(0, when=big),)),
        StepPlan("small", JobSpec("small"), (b"1",), (), (Edge(0, when=small),)),
        StepPlan("after", JobSpec("after"), (b"1",), (), (Edge(1), Edge(2)), 1),
    )


@pytest.mark.parametrize("value", [0, 1])
def test_a_condition_chooses_the_branch_and_survives_a_snapshot(value: int) -> None:
    state = raised()
    tell(state, SubmitWorkflow("flow", branches(value)))
    tell(state, c.AssignJobs(1, [2]), c.CompleteJobs(1, [2], [1], [b"1"]))  # it returns 1
    state = snapshot.load([dump(state)])
    run(state, set(), random.Random(1))
    (flow,) = state.tables.workflows.by_id.values()
    ends = [step.state for step in flow.steps]
    chosen = [lifecycle.COMPLETED, lifecycle.SKIPPED]
    assert ends == [lifecycle.COMPLETED, *(chosen[::-1] if value else chosen), lifecycle.COMPLETED]
    skipped = next(step for step in flow.steps if step.state == lifecycle.SKIPPED)
    assert skipped.reason == f"step check did not return {'> 1' if value else '<= 0'}"
    assert flow.state == lifecycle.COMPLETED
    invariants.check_invariants(state)


REFERENCE = b'{"$stored":"s3://outputs/2-1-ab.json","bytes":6291456}'


@pytest.mark.parametrize("is_whole", [False, True])
def test_a_condition_on_a_large_output_that_the_cluster_does_not_have_fails_its_step(
    is_whole: bool,
) -> None:
    """If the output counted as null, `== null` and `!= 1` would hold, and `== 1` would skip."""
    texts, inputs = ((b'{"a":', b"}"), (0,)) if is_whole else ((b"1",), ())
    conditions = [
        Condition("/a/n", "==", None),
        Condition("/a/n", "!=", 1),
        Condition("/b", "==", None),
    ]
    steps = [
        StepPlan("read", JobSpec("read"), (b"1",)),
        StepPlan("whole", JobSpec("whole"), texts, inputs, (Edge(0),), is_whole=is_whole),
    ]
    asked = int(is_whole)
    for n, condition in enumerate(conditions):
        edge = Edge(asked, when=condition)
        steps.append(StepPlan(f"s{n}", JobSpec("s"), (b"1",), (), (edge,)))
    state = raised()
    tell(state, SubmitWorkflow("flow", tuple(steps)))
    tell(state, c.AssignJobs(1, [2]), c.CompleteJobs(1, [2], [1], [REFERENCE]))
    state = snapshot.load([dump(state)])
    run(state, set(), random.Random(1))
    (flow,) = state.tables.workflows.by_id.values()
    step = flow.steps[2]
    assert step.state == flow.state == lifecycle.FAILED
    name = steps[asked].id
    assert step.reason.startswith(f"nobody can tell whether step {name} returned /a/n == null: its")
    assert flow.steps[3].state == lifecycle.FAILED
    # Values next to the reference can still be compared.
    assert flow.steps[4].state == (lifecycle.COMPLETED if is_whole else lifecycle.FAILED)
    invariants.check_invariants(state)


def pass_time(state: State, ms: int) -> None:
    book(state, c.encode_batch(c.Batch(1, state.now_ms + ms, [], state.setbacks)))


def late() -> tuple[State, Workflow]:
    """Starts a workflow with a timeout, a map step, a wait for an event, and clean-up steps."""
    state = raised()
    spec = JobSpec("each", max_retries=0)
    steps = (
        StepPlan("each", spec, (b"", b""), (MAP_ITEM_REF,), items=b"[1,2,3,4]", max_parallel=2),
        StepPlan("event", JobSpec("wait_for"), (b"",), wait=Wait("paid")),
        StepPlan("next", JobSpec("next"), (b"1",), (), (Edge(0),)),
        StepPlan("alert", JobSpec("alert"), (b"1",), (), (Edge(0, "failure"), Edge(1, "ended"))),
        StepPlan("log", JobSpec("log"), (b"1",), (), (Edge(1, "ended"),)),
    )
    tell(state, SubmitWorkflow("flow", steps, timeout_ms=60_000))
    return state, state.tables.workflows.by_id[1]


def test_a_timeout_fails_unfinished_steps_and_runs_the_clean_up() -> None:
    state, flow = late()
    tell(state, c.AssignJobs(1, [2]), c.CompleteJobs(1, [2], [1]))
    for _ in range(4):
        pass_time(state, 61_000)
    assert [step.state for step in flow.steps] == [
        lifecycle.FAILED, lifecycle.FAILED, lifecycle.SKIPPED, lifecycle.RUNNING, lifecycle.RUNNING
    ]  # fmt: skip
    assert flow.steps[1].reason == "the workflow took longer than its timeout"
    assert "3 of 4 items failed, the first by the workflow took longer" in flow.steps[0].reason
    run(state, set(), random.Random(1))
    assert (flow.state, flow.steps[3].state) == (lifecycle.FAILED, lifecycle.COMPLETED)
    invariants.check_invariants(state)


def test_a_retry_restarts_the_timeout() -> None:
    state, flow = late()
    for _ in range(4):
        pass_time(state, 61_000)
    run(state, set(), random.Random(1))
    tell(state, RetryWorkflow(1))
    assert flow.deadline_ms == state.now_ms + 60_000
    state = snapshot.load([dump(state)])
    run(state, set(), random.Random(1))
    pass_time(state, 59_000)
    (flow,) = state.tables.workflows.by_id.values()
    assert [flow.steps[place].state for place in (0, 1, 2)] == [20, lifecycle.RUNNING, 20]
    pass_time(state, 2_000)
    assert flow.steps[1].state == lifecycle.FAILED
    invariants.check_invariants(state)


def test_copies_of_a_large_output_are_limited_in_total_size() -> None:
    state = raised()
    read = StepPlan("read", JobSpec("read"), (b"1",))
    takers = (StepPlan(f"s{n}", JobSpec("s"), (b"", b""), (0,), (Edge(0),)) for n in range(40))
    tell(state, SubmitWorkflow("flow", (read, *takers)))
    output = b'"%b"' % (b"x" * (4 << 20))[2:]
    tell(state, c.AssignJobs(1, [2]), c.CompleteJobs(1, [2], [1], [output]))
    (flow,) = state.tables.workflows.by_id.values()
    ends = [step.state for step in flow.steps[1:]]
    assert ends == [lifecycle.RUNNING] * 16 + [lifecycle.FAILED] * 24
    assert flow.steps[-1].reason.startswith("the steps that begin with it are given over 67108864")
    invariants.check_invariants(state)


def test_skipped_steps_name_the_failed_step_instead_of_the_condition() -> None:
    state = raised()
    tell(state, SubmitWorkflow("flow", branches(0)))
    run(state, {"check"}, random.Random(1))
    (flow,) = state.tables.workflows.by_id.values()
    assert [step.reason for step in flow.steps[1:]] == ["step check failed: E: broken"] * 3


@pytest.mark.parametrize("kind", ["whole", "job", "items"])
def test_combined_outputs_have_the_nesting_limit_of_a_payload(kind: str) -> None:
    """Decoders fail at a depth that depends on the call stack. Without a limit, nodes could record
    different outcomes, and no client could read a list that contains such a job."""
    is_whole, items = kind == "whole", b"[1]" if kind == "items" else b""
    around, count = (1, 200) if is_whole else (300, 1)
    texts, spec, deep = (b"[" * around, b"]" * around), JobSpec("s"), b"[" * 400 + b"]" * 400
    steps = [StepPlan("read", spec, (b"1",))]
    for n in range(count):
        edge = Edge(n, "ended" if is_whole else "success")
        step = StepPlan(f"s{n}", spec, texts, (n,), (edge,), items=items, is_whole=is_whole)
        steps.append(step)
    state = raised()
    tell(state, SubmitWorkflow("flow", tuple(steps)))
    tell(state, c.AssignJobs(1, [2]), c.CompleteJobs(1, [2], [1], [deep]))
    (flow,) = state.tables.workflows.by_id.values()
    assert flow.state == lifecycle.FAILED
    failed = next(step for step in flow.steps if step.state == lifecycle.FAILED)
    assert failed.reason == "what it is given is nested too deeply: 500 levels are allowed"


def test_retrying_a_dead_letter_restarts_the_timeout_of_its_workflow() -> None:
    state, flow = late()
    for _ in range(4):
        pass_time(state, 61_000)
    run(state, set(), random.Random(1))
    tell(state, c.RetryJobs([*state.tables.dead]))
    assert flow.deadline_ms == state.now_ms + 60_000
    run(state, set(), random.Random(1))
    assert flow.steps[2].state == lifecycle.COMPLETED
    invariants.check_invariants(state)
