"""Clearing and marking steps at random moments keeps a workflow consistent and lets it finish."""

import random

import pytest
from machine_replicas import dump
from machine_workflows import raised, tell
from random_graphs import by_hand, finish_jobs, move, plans_of, with_teardowns

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.stored.hooks.commands import SendEvent
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workflows.commands import PauseWorkflow, RerunSteps, SubmitWorkflow
from cluster.machine.stored.workflows.rows import MAP_ITEM_REF, Edge, StepPlan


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
