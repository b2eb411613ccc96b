"""Tests that random DAGs with random failures end and compensate as the reference model says."""

import random
from typing import Any

import pytest
from machine_replicas import dump
from machine_workflows import raised, tell
from workflow_model import Step, end_of, ends_of, plans, random_steps

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.commands import RetryWorkflow, SubmitWorkflow
from tests import nightly


def run(state: State, fails: set[str], rng: random.Random) -> list[tuple[str, str]]:
    """Ends all jobs in random order. Returns the task and step name of each job that ran."""
    order = []
    while live := list(state.tables.jobs):
        job_id = rng.choice(live)
        tell(state, c.AssignJobs(1, [job_id]))
        job = state.tables.jobs[job_id]
        spec = job.spec_row.spec
        step = spec.tags[-1].partition("/")[2]
        order.append((spec.name, step))
        if spec.name == "work" and step in fails:
            tell(state, c.FailJobs(1, [c.JobFailure(job_id, job.attempt, "E", "broken", 0)]))
        else:
            tell(state, c.CompleteJobs(1, [job_id], [job.attempt], [b"1"]))
    return order


@pytest.mark.parametrize("seed", nightly.first(60, range(200)))
def test_a_workflow_ends_as_its_definition_says(seed: int) -> None:
    rng = random.Random(seed)
    steps = random_steps(rng)
    graph = plans(steps, "declared")
    names = [plan.id for plan in graph]
    fails = {name for name in names if rng.random() < 0.3}
    ends = ends_of(steps, fails)
    state = raised()
    tell(state, SubmitWorkflow("flow", graph))
    order = run(state, fails, rng)
    (flow,) = state.tables.workflows.by_id.values()
    assert {n: lifecycle.STATUS[s.state] for n, s in zip(names, flow.steps, strict=True)} == ends
    end = end_of(steps, ends)
    assert lifecycle.STATUS[flow.state] == ("failed" if end == "failed" else "completed")
    # Only a failed workflow compensates. It undoes each completed job once, after all other jobs.
    undone = [step for name, step in order if name == "undo"]
    done = {
        plan.id: step.completed if plan.is_group else int(step.state == lifecycle.COMPLETED)
        for plan, step in zip(graph, flow.steps, strict=True) if plan.undo is not None
    }  # fmt: skip
    wanted = [name for name, count in done.items() for _ in range(count)]
    assert sorted(undone) == sorted(wanted if end == "failed" else [])
    assert all(name == "undo" for name, _ in order[len(order) - len(undone) :])
    invariants.check_invariants(state)

    state = snapshot.load([dump(state)])
    tell(state, RetryWorkflow(flow.id))
    again = run(state, set(), rng)
    (flow,) = state.tables.workflows.by_id.values()
    assert flow.state == lifecycle.COMPLETED
    if end == "failed" and not undone:  # a retry does not repeat completed root steps
        first = {step for step, end in ends.items() if end == "completed"}
        roots = {plan.id for plan in graph if not plan.after}
        assert not {step for _, step in again} & first & roots
    assert not [name for name, _ in again if name == "undo"]
    invariants.check_invariants(state)


def without_flags(steps: list[Step]) -> list[Step]:
    for step in steps:
        step.pop("handles_failure", None)
        without_flags(step.get("workflow", []))
    return steps


@pytest.mark.parametrize("seed", nightly.first(60, range(200)))
def test_level_14_keeps_the_rule_of_the_level_before_it(seed: int) -> None:
    steps = without_flags(random_steps(rng := random.Random(seed)))
    fails = {plan.id for plan in plans(steps) if rng.random() < 0.4}

    def outcome(level: int, then: int, rule: Any = None) -> object:
        state = raised(level)
        tell(state, SubmitWorkflow("flow", plans(steps, rule)), c.RaiseLevel(then))
        state = snapshot.load([dump(state)])
        order = run(state, fails, random.Random(seed))
        return order, [flow.state for flow in state.tables.workflows.by_id.values()]

    assert outcome(12, 12) == outcome(12, 14) == outcome(14, 14) == outcome(14, 14, "implicit")
    assert outcome(13, 13) == outcome(13, 14) == outcome(14, 14, "declared")
