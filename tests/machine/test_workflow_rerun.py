"""Clearing and marking steps at random moments keeps a workflow consistent and lets it finish."""

from __future__ import annotations

import random

import pytest
from machine_replicas import dump
from machine_workflows import raised, tell
from random_graphs import move, plans_of

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.jobs import lifecycle
from cluster.machine.published_event_table import SendEvent
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.state import State
from cluster.machine.workflows.commands import (
    MAP_ITEM_REF,
    Edge,
    MarkStep,
    PauseWorkflow,
    RerunSteps,
    StepPlan,
    SubmitWorkflow,
)


def finish_jobs(state: State, output: bytes = b"[1]") -> None:
    """Lets every stopping attempt report, and completes every job once."""
    for job_id, row in [*state.tables.stopping.by_job.items()]:
        tell(state, c.CompleteJobs(1, [job_id], [row.letter.job.attempt]))
    for job_id in [*state.tables.jobs]:
        tell(state, c.AssignJobs(1, [job_id]))
        tell(state, c.CompleteJobs(1, [job_id], [state.tables.jobs[job_id].attempt], [output]))


def by_hand(state: State, rng: random.Random) -> list[c.Command]:
    flow = state.tables.workflows.by_id[1]
    step, chance = rng.choice(flow.plans).id, rng.random()
    if chance < 0.3:
        return [RerunSteps((1,), (step,), rng.random() < 0.6, rng.random() < 0.2)]
    if chance < 0.6:
        return [MarkStep(1, step, rng.random() < 0.4, rng.choice((b"", b"[1,2]")))]
    if chance < 0.8:
        return [c.AssignJobs(1, [*state.tables.jobs][:2])]
    finish_jobs(state)
    return []


def with_teardowns(plans: tuple[StepPlan, ...], rng: random.Random) -> tuple[StepPlan, ...]:
    for name in ("inner", "outer"):
        after = tuple(Edge(step, "ended") for step in range(len(plans)))
        setups = tuple({rng.randrange(len(plans)) for _ in range(2)})
        plans += (StepPlan(name, JobSpec(name), (b"1",), (), after, teardown_of=setups),)
    return plans


@pytest.mark.extended
@pytest.mark.matrix(4)
@pytest.mark.parametrize("seed", range(120))
def test_a_workflow_finishes_whatever_is_cleared_and_marked(seed: int) -> None:
    rng, state = random.Random(seed), raised()
    plans = plans_of(rng)
    tell(state, SubmitWorkflow("flow", plans if seed < 60 else with_teardowns(plans, rng)))
    for _ in range(40):
        tell(state, *(by_hand if rng.random() < 0.5 else move)(state, rng))
        invariants.check_invariants(state)
    restored = snapshot.load(snapshot.dump(state))
    for each in (state, restored):
        for _ in range(40):
            if each.tables.workflows.by_id[1].state != lifecycle.RUNNING:
                break
            tell(each, PauseWorkflow(1, paused=False), SendEvent("paid", b"7", 0))
            finish_jobs(each)
        assert each.tables.workflows.by_id[1].state != lifecycle.RUNNING
        assert not each.tables.jobs
    assert dump(state) == dump(restored)


def test_the_new_job_waits_until_the_old_attempt_has_stopped() -> None:
    state = raised()
    tell(state, SubmitWorkflow("flow", (StepPlan("a", JobSpec("t"), (b"1",)),)))
    tell(state, c.AssignJobs(1, [2]), RerunSteps((1,), ("a",)))
    assert [*state.tables.stopping.by_job] == [2]
    assert not state.tables.jobs
    tell(state, c.CompleteJobs(1, [2], [1], [b"1"]))
    assert [*state.tables.jobs] == [3]
    assert state.tables.workflows.by_id[1].steps[0].job_id == 3


def test_a_running_map_step_keeps_its_items_when_only_its_source_is_cleared() -> None:
    state, items = raised(), [b"%d" % n for n in range(1_002)]
    source = StepPlan("a", JobSpec("a"), (b"1",))
    each = StepPlan(
        "b", JobSpec("b"), (b"", b""), (MAP_ITEM_REF,), (Edge(0),), each=0, max_parallel=1
    )
    tell(state, SubmitWorkflow("flow", (source, each)))
    finish_jobs(state, b"[%b]" % b",".join(items))
    tell(state, RerunSteps((1,), ("a",), downstream=False))
    step = state.tables.workflows.by_id[1].steps[1]
    bare_items = [item for page in step.bare_items for item in page.values()]
    assert (step.unread, bare_items[::-1]) == (0, items[1:])
