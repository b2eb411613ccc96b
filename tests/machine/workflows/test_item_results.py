"""The results that a workflow keeps, through failures, repairs, snapshots and spilling."""

import random
from pathlib import Path
from typing import Any

import pytest
from machine_replicas import dump
from machine_workflows import WORKER, raised, run, tell
from msgspec import json
from workflow_model import plans

from cluster.actors.storage.space_duties import READ_MS, runs_to_evict
from cluster.actors.storage.state_sizes import measure_state
from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_13
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.reducers.workflows import advancing, step_readiness, views
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.commands import (
    CancelWorkflow,
    EvictWorkflows,
    MarkStep,
    PauseWorkflow,
    RerunSteps,
    RerunWithGraph,
    RetryWorkflow,
    SubmitWorkflow,
)
from cluster.machine.stored.workflows.rows import StepPlan
from cluster.machine.stored.workflows.tables import item_results
from cluster.state_memory.spilling import Spiller
from tests import nightly


def graph(*steps: dict[str, Any]) -> tuple[StepPlan, ...]:
    return plans([{"name": step["id"], "max_retries": 0, **step} for step in steps])


def pipeline(items: list[Any], *first: dict[str, Any]) -> tuple[StepPlan, ...]:
    return graph(
        *first,
        {"id": "a", "each": items, "max_parallel": 5},
        {"id": "b", "each": "a", "max_parallel": 2},
        {"id": "load", "after": ["b"], "payload": {"$output": "b", "as": "list"}},
    )


def echo(state: State, job_id: int, *, fails: bool = False) -> tuple[str, Any]:
    """Ends a job with its payload as its output. Returns its task and payload."""
    tell(state, c.AssignJobs(1, [job_id]))
    job = state.tables.jobs[job_id]
    if fails:
        tell(state, c.FailJobs(1, [c.JobFailure(job_id, job.attempt, "E", "broken", 0)]))
    else:
        tell(state, c.CompleteJobs(1, [job_id], [job.attempt], [bytes(job.payload)]))
    return job.spec_row.spec.name, json.decode(bytes(job.payload))


@pytest.mark.parametrize("seed", nightly.first(20, range(500)))
def test_a_fan_in_gets_exactly_the_items(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(item_results, "BLOCK_ITEMS", 4)
    monkeypatch.setattr(item_results, "PAGE_BYTES", 12)
    rng, state, loads = random.Random(seed), raised(), []
    items = [*range(rng.randint(1, 11))]
    teardown = {"id": "drop", "after": ["load"], "teardown_of": ["b"]}
    graphs = [pipeline(items), pipeline(items, {"id": "new"}), pipeline(items, teardown)]
    tell(state, SubmitWorkflow("flow", rng.choice(graphs)))
    for turn in range(200):
        live, dead, is_faulty = [*state.tables.jobs], [*state.tables.dead], turn < 100
        if is_faulty and (not live or rng.random() < 0.15):
            start = (rng.choice(("a", "b", "load")),)
            repairs = [
                *(RetryWorkflow(1), CancelWorkflow(1), PauseWorkflow(1, rng.random() < 0.3)),
                *(c.RetryJobs(dead), c.PurgeDead(dead[:1]), c.CancelJobs(live[:1], "")),
                RerunSteps((1,), start),
                RerunWithGraph((1,), start, plans=rng.choice(graphs)),
            ]
            tell(state, rng.choice(repairs))
            invariants.check_invariants(state)
            state = snapshot.load([dump(state)]) if rng.random() < 0.3 else state
        elif live:
            task, payload = echo(state, rng.choice(live), fails=is_faulty and rng.random() < 0.1)
            loads += [payload] if task == "load" else []
        else:
            tell(state, PauseWorkflow(1, False), RetryWorkflow(1))
    assert all(s.state == lifecycle.COMPLETED for s in state.tables.workflows.by_id[1].steps)
    assert loads and all(each == items for each in loads)


def test_results_move_to_disk_and_are_in_the_account(tmp_path: Path) -> None:
    state, items = raised(), [str(n) * 10_000 for n in range(5)]
    tell(state, SubmitWorkflow("flow", pipeline(items)))
    spiller = Spiller(tmp_path)
    while live := [*state.tables.jobs]:
        last, before = echo(state, live[-1]), dump(state)
        spiller.spill_now(state, 1 << 30)
        assert dump(state) == before
    assert last == ("load", items)
    assert run_to_end(measure_state(state)).by_kind["workflows"].scratch >= 100_000


def test_results_beyond_the_limit_fail_their_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (advancing, step_readiness):
        monkeypatch.setattr(module, "STEP_BYTES_MAX", 4)
    state = raised()
    tell(state, SubmitWorkflow("flow", pipeline([1, 2, 3, 4])))
    run(state, set(), random.Random(0))
    assert "step a have over 4 bytes" in views.end_reason(state, state.tables.workflows.by_id[1])
    assert not state.tables.workflows.results


def test_the_oldest_finished_runs_make_room_unless_they_have_a_dead_letter() -> None:
    state = raised()
    for fails in ({"load"}, set(), set()):
        tell(state, SubmitWorkflow("flow", pipeline([1, 2])))
        run(state, fails, random.Random(0))
    table = state.tables.workflows
    held, oldest, newest = table.by_id
    budget = table.results.bytes_by_workflow[newest]
    assert runs_to_evict(table, budget, state.now_ms) == []
    assert runs_to_evict(table, budget, state.now_ms + READ_MS) == [oldest]
    tell(state, EvictWorkflows((held, oldest)))
    assert [*table.by_id] == [*table.results.bytes_by_workflow] == [held, newest]


@pytest.mark.parametrize("is_needed", [False, True])
def test_a_run_from_before_the_upgrade_keeps_only_a_real_fallback(is_needed: bool) -> None:
    state = State()
    tell(state, c.RaiseLevel(LEVEL_12), c.RegisterWorker(WORKER))
    other = {"id": "other", "after": [{"step": "first", "on": "failure"}], "payload": None}
    steps = graph({"id": "first"}, other, *[{"id": "next", "after": ["first"]}] * is_needed)
    tell(state, SubmitWorkflow("flow", steps), c.RaiseLevel(LEVEL_13))
    run(state, {"first"}, random.Random(0))
    assert (state.tables.workflows.by_id[1].state == lifecycle.FAILED) == is_needed


RESULTS = {"$output": "a", "as": "list"}


def drain(state: State) -> list[tuple[str, Any]]:
    """Completes all jobs, the newest first. Returns their tasks and payloads."""
    ended = []
    while state.tables.jobs:
        ended.append(echo(state, max(state.tables.jobs)))
        invariants.check_invariants(state)
    return ended


@pytest.mark.parametrize("load", ["queued", "running", "failing", "dead", "done"])
@pytest.mark.parametrize("options", [{}, {"each": [1, 2], "max_parallel": 1}])
def test_a_replay_repeats_the_steps_that_started_with_a_partial_result(
    load: str, options: dict[str, Any]
) -> None:
    state = raised()
    plans = graph(
        {"id": "a", "each": [1, 2]},
        {"id": "load", "after": [{"step": "a", "on": "ended"}], "payload": RESULTS, **options},
        {"id": "publish", "after": ["load"], "payload": RESULTS},
    )
    tell(state, SubmitWorkflow("flow", plans))
    echo(state, 2)
    echo(state, 3, fails=True)
    if load in ("dead", "done"):
        echo(state, 4, fails=load == "dead")
    elif load != "queued":
        tell(state, c.AssignJobs(1, [4]))
    tell(state, c.RetryJobs([*state.tables.dead][::-1]))
    state = snapshot.load([dump(state)])
    if load == "failing":
        echo(state, 4, fails=True)
    ended = drain(state)
    assert ended[-2:] == [("load", [1, 2]), ("publish", [1, 2])]
    assert options or (("load", [1]) in ended) == (load == "running")
    assert state.tables.workflows.by_id[1].state == lifecycle.COMPLETED
    assert not state.tables.dead


@pytest.mark.parametrize("reader", [{"each": "a"}, {"after": ["a"], "payload": RESULTS}])
def test_a_marked_fan_out_without_results_fails_its_reader(reader: dict[str, Any]) -> None:
    state = raised()
    plans = graph({"id": "list"}, {"id": "a", "each": "list"}, {"id": "load", **reader})
    tell(state, SubmitWorkflow("flow", plans))
    run(state, {"list"}, random.Random(0))
    tell(state, MarkStep(1, "a"))
    flow = state.tables.workflows.by_id[1]
    assert flow.state == lifecycle.FAILED
    assert "before any of its items" in flow.steps[2].reason


@pytest.mark.parametrize(("items", "jobs"), [([1], 1), ([1, 2], 5)])
def test_a_rerun_with_another_graph_compares_literal_items(items: list[int], jobs: int) -> None:
    state = raised()
    tell(state, SubmitWorkflow("flow", pipeline([1])))
    run(state, {"load"}, random.Random(0))
    tell(state, RerunWithGraph((1,), only_failed=True, plans=pipeline(items)))
    ended = drain(state)
    assert (ended[-1], len(ended)) == (("load", items), jobs)


@pytest.mark.parametrize(
    "change", [RerunSteps((1,), ("a",), False), MarkStep(1, "a", output=b"[7]")]
)
@pytest.mark.parametrize(("reader", "payload"), [({"each": "a"}, 7), ({"after": ["a"]}, [7])])
def test_a_failed_step_does_not_run_again_with_old_inputs(
    change: c.Command, reader: dict[str, Any], payload: object
) -> None:
    state = raised()
    tell(state, SubmitWorkflow("flow", graph({"id": "a", "payload": [7]}, {"id": "b", **reader})))
    tell(state, c.AssignJobs(1, [2]), c.CompleteJobs(1, [2], [1], [b"[1]"]))
    echo(state, 3, fails=True)
    tell(state, change)
    drain(state)
    tell(state, c.RetryJobs([3]))
    assert not state.tables.jobs
    tell(state, RetryWorkflow(1))
    assert drain(state) == [("b", payload)]
