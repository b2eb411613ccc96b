"""Edges that ask what a step returned, and workflows that may take so long."""

from __future__ import annotations

import random
from typing import Any

import msgspec
import pytest
from machine_replicas import book, dump
from test_workflows import raised, run, tell

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.jobs import lifecycle
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.state import State
from cluster.machine.workflows.commands import (
    ITEM,
    Edge,
    RetryWorkflow,
    StepPlan,
    SubmitWorkflow,
    Wait,
)
from cluster.machine.workflows.output_conditions import Condition, unmet_conditions
from cluster.machine.workflows.table import Workflow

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
def test_what_no_decoder_reads_fulfils_nothing(output: bytes) -> None:
    """JSON has numbers of any size. An error here would leave the workflow half way."""
    assert unmet_conditions([Condition("/a", "==", None)], output) == ["/a == null"]


def branches(value: int) -> tuple[StepPlan, ...]:
    """Of two ways one is gone, by what the first step returned."""
    big, small = Condition("", ">", value), Condition("", "<=", value)
    return (
        StepPlan("check", JobSpec("check", max_retries=0), (b"1",)),
        StepPlan("big", JobSpec("big"), (b"1",), (), (Edge(0, when=big),)),
        StepPlan("small", JobSpec("small"), (b"1",), (), (Edge(0, when=small),)),
        StepPlan("after", JobSpec("after"), (b"1",), (), (Edge(1), Edge(2)), 1),
    )


@pytest.mark.parametrize("value", [0, 1])
def test_a_condition_chooses_the_way_and_a_snapshot_knows_it(value: int) -> None:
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
    invariants.check(state)


REFERENCE = b'{"$stored":"s3://outputs/2-1-ab.json","bytes":6291456}'


@pytest.mark.parametrize("is_whole", [False, True])
def test_a_condition_on_a_large_output_that_the_cluster_does_not_have_fails_its_step(
    is_whole: bool,
) -> None:
    """Compared as null, `== null` and `!= 1` would hold, and `== 1` would skip its step."""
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
    # What stands beside the reference is there to be compared.
    assert flow.steps[4].state == (lifecycle.COMPLETED if is_whole else lifecycle.FAILED)
    invariants.check(state)


def pass_time(state: State, ms: int) -> None:
    book(state, c.encode_batch(c.Batch(1, state.now_ms + ms, [], state.setbacks)))


def late() -> tuple[State, Workflow]:
    """Items that run and wait, an event that does not come, and what looks after that."""
    state = raised()
    spec = JobSpec("each", max_retries=0)
    steps = (
        StepPlan("each", spec, (b"", b""), (ITEM,), items=b"[1,2,3,4]", max_parallel=2),
        StepPlan("event", JobSpec("wait_for"), (b"",), wait=Wait("paid")),
        StepPlan("next", JobSpec("next"), (b"1",), (), (Edge(0),)),
        StepPlan("alert", JobSpec("alert"), (b"1",), (), (Edge(0, "failure"), Edge(1, "ended"))),
        StepPlan("log", JobSpec("log"), (b"1",), (), (Edge(1, "ended"),)),
    )
    tell(state, SubmitWorkflow("flow", steps, timeout_ms=60_000))
    return state, state.tables.workflows.by_id[1]


def test_what_is_not_over_in_time_fails_and_its_clean_up_runs() -> None:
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
    invariants.check(state)


def test_a_retry_has_all_the_time_again() -> None:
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
    invariants.check(state)


def test_one_large_output_does_not_become_a_thousand() -> None:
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
    invariants.check(state)


def test_a_step_that_failed_is_the_cause_and_not_what_it_did_not_return() -> None:
    state = raised()
    tell(state, SubmitWorkflow("flow", branches(0)))
    run(state, {"check"}, random.Random(1))
    (flow,) = state.tables.workflows.by_id.values()
    assert [step.reason for step in flow.steps[1:]] == ["step check failed: E: broken"] * 3


@pytest.mark.parametrize("kind", ["whole", "job", "items"])
def test_what_outputs_add_up_to_is_nested_no_deeper_than_a_payload(kind: str) -> None:
    """Decoders give up at a depth that depends on who calls them: each node would book another
    end, and no client could read a list with such a job."""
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


def test_a_dead_letter_that_is_retried_gives_its_workflow_the_whole_time_again() -> None:
    state, flow = late()
    for _ in range(4):
        pass_time(state, 61_000)
    run(state, set(), random.Random(1))
    tell(state, c.RetryJobs([*state.tables.dead]))
    assert flow.deadline_ms == state.now_ms + 60_000
    run(state, set(), random.Random(1))
    assert flow.steps[2].state == lifecycle.COMPLETED
    invariants.check(state)
