"""Tests that a map step reads its items lazily, and creates the same jobs as at older levels."""

import gc
import random
import tracemalloc
from pathlib import Path

import msgspec
import pytest
from machine_replicas import dump
from machine_undo import opened, undo_all
from machine_workflows import raised, tell

from cluster.actors.storage.state_sizes import measure_charges
from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_14
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.feature_level_support import LEVEL_7
from cluster.machine.reducers.workflows import advancing as items
from cluster.machine.reducers.workflows import submit_pause_cancel_retry
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import SubmitJobs
from cluster.machine.stored.jobs.rows import Callback, JobGroup, JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import (
    CancelWorkflow,
    LimitFanOuts,
    RetryWorkflow,
    SubmitWorkflow,
)
from cluster.machine.stored.workflows.rows import MAP_ITEM_REF, Edge, StepPlan, outcome_ref
from cluster.state_memory.spilling import Spiller
from tests import nightly

VALUES = (7, "a, ", "]", '"output":[', [], [[1], [1]], {"a": [1, 2]}, None, "", "\u00e9\n", 1.5)
FIND = StepPlan("find", JobSpec("find"), (b"1",))


def ready(state: State) -> list[int]:
    return [job.id for job in state.tables.jobs.values() if job.state == lifecycle.READY]


def complete(state: State, ids: list[int], output: bytes | None = None) -> None:
    attempts = [state.tables.jobs[job_id].attempt + 1 for job_id in ids]
    outputs = None if output is None else [output] * len(ids)
    tell(state, c.AssignJobs(1, ids), c.CompleteJobs(1, ids, attempts, outputs))


def written(values: list[object], rng: random.Random) -> bytes:
    """Encodes a list as JSON, with random white space around the items and brackets."""

    def gap() -> bytes:
        return bytes(rng.choices(b" \n\t\r", k=rng.choice((0, 0, 1, 2))))

    texts = (gap() + msgspec.json.encode(value) + gap() for value in values)
    return gap() + b"[" + b",".join(texts) + (gap() if not values else b"") + b"]" + gap()


def payloads(level: int, plan: StepPlan, output: bytes, restores_at: int) -> list[bytes]:
    """Returns the payloads of a step's jobs, in the order in which the jobs are created."""
    state = State()
    tell(state, c.RaiseLevel(level), c.RegisterWorker(WorkerSpec("w", 99, ("*",), ())))
    tell(state, SubmitWorkflow("flow", (FIND, plan)))
    complete(state, [2], output)
    given: dict[int, bytes] = {}
    while ids := ready(state):
        given |= {job_id: state.tables.jobs[job_id].payload for job_id in ids}
        complete(state, ids[:2])
        invariants.check_invariants(state)
        if len(given) > restores_at:
            dumped = dump(state)
            state = snapshot.load([dumped])
            assert dump(state) == dumped
    (flow,) = state.tables.workflows.by_id.values()
    assert (flow.state, flow.steps[1].completed) == (lifecycle.COMPLETED, len(given))
    return [given[job_id] for job_id in sorted(given)]


@pytest.mark.parametrize("seed", nightly.first(12, range(40)))
def test_each_item_is_given_to_a_job_as_it_stands_in_the_list(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(items, "READ_AT_ONCE", rng.choice((1, 2, 7, 1_000)))
    values = rng.choices(VALUES, k=rng.randint(0, 40))
    output = written(values, rng)
    inputs = tuple(
        rng.choices(
            (MAP_ITEM_REF, MAP_ITEM_REF, MAP_ITEM_REF, 0, outcome_ref(0)), k=rng.randint(0, 3)
        )
    )
    texts = (b"[0,", *(b"," for _ in inputs[1:]), b"]") if inputs else (b"1",)
    if rng.random() < 0.4:
        texts, inputs = (b"", b""), (MAP_ITEM_REF,)
    own = b"" if rng.random() < 0.5 else output
    plan = StepPlan(
        "each", JobSpec("each"), texts, inputs, (Edge(0),), each=None if own else 0, items=own,
        max_parallel=rng.choice((0, 1, 3, 20)),
    )  # fmt: skip
    found = payloads(LEVEL_7, plan, output, rng.randint(0, 40))
    assert found == payloads(LEVEL_7 - 1, plan, output, 0)
    assert len(found) == len(values)
    if inputs == (MAP_ITEM_REF,) and texts == (b"", b""):
        assert list(map(msgspec.json.decode, found)) == values


@pytest.mark.parametrize(
    ("level", "reason"),
    [
        (LEVEL_7 - 1, "the output of step find is no list to go through"),
        (LEVEL_7, "nobody can go through what step find returned: its output is so large"),
    ],
)
def test_a_large_output_that_the_cluster_does_not_have_is_no_list(level: int, reason: str) -> None:
    state = State()
    tell(state, c.RaiseLevel(level), c.RegisterWorker(WorkerSpec("w", 99, ("*",), ())))
    each = StepPlan("each", JobSpec("each"), (b"", b""), (MAP_ITEM_REF,), (Edge(0),), each=0)
    tell(state, SubmitWorkflow("flow", (FIND, each)))
    complete(state, [2], b'{"$stored":"s3://outputs/2-1-ab.json","bytes":6291456}')
    (flow,) = state.tables.workflows.by_id.values()
    assert flow.steps[1].state == flow.state == lifecycle.FAILED
    assert flow.steps[1].reason.startswith(reason)
    invariants.check_invariants(state)


def test_a_waiting_item_takes_about_as_much_space_as_a_waiting_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The size is measured in a snapshot, which stores the columns as they are in memory."""
    monkeypatch.setattr(items, "READ_AT_ONCE", 1_000)
    texts = [b'"%040d"' % n for n in range(50_000)]
    state = raised()
    empty = len(dump(state))
    tell(state, SubmitJobs([JobGroup(JobSpec("plain"), texts)]))
    plain = len(dump(state)) - empty
    state = raised()
    each = StepPlan("each", JobSpec("each"), (b"", b""), (MAP_ITEM_REF,), (Edge(0),), each=0)
    tell(state, SubmitWorkflow("flow", (FIND, each)))
    complete(state, [2], b"[%b]" % b",".join(texts))
    (flow,) = state.tables.workflows.by_id.values()
    assert flow.steps[1].unstarted_items == 40_000
    assert len(dump(state)) - empty <= 1.3 * plain


def test_a_retry_after_a_cancel_runs_failed_items_before_the_rest() -> None:
    state = raised()
    each = StepPlan(
        "each", JobSpec("each", max_retries=0), (b"", b""), (MAP_ITEM_REF,),
        items=b"[1, 2, 3, 4, 5, 6]", max_parallel=2,
    )  # fmt: skip
    tell(state, SubmitWorkflow("flow", (each,)))
    tell(state, c.AssignJobs(1, [2, 3]), c.FailJobs(1, [c.JobFailure(2, 1, "E", "broken", 0)]))
    tell(state, c.CompleteJobs(1, [3], [1]), CancelWorkflow(1, "enough"))
    state = snapshot.load([dump(state)])
    invariants.check_invariants(state)
    tell(state, RetryWorkflow(1))
    given = []
    while ids := ready(state):
        given += [state.tables.jobs[job_id].payload for job_id in ids[:1]]
        complete(state, ids[:1])
        invariants.check_invariants(state)
    (flow,) = state.tables.workflows.by_id.values()
    assert given == [b"1", b"3", b"4", b"5", b"6"]
    assert (flow.state, flow.steps[0].completed) == (lifecycle.COMPLETED, 6)


def test_the_stored_format_of_a_partly_read_list_is_stable() -> None:
    """Every later release must be able to read this snapshot format."""
    state = raised(13)
    each = StepPlan(
        "each",
        JobSpec("each"),
        (b"<", b">"),
        (MAP_ITEM_REF,),
        items=b"[1, 20, 3, 40, 5]",
        max_parallel=1,
    )
    tell(state, SubmitWorkflow("flow", (each,)))
    (flow,) = state.tables.workflows.by_id.values()
    written = msgspec.msgpack.decode(msgspec.msgpack.encode(flow.steps[0]))
    assert (written[10], written[23:26]) == ([b"<20>"], [3, [16, 13, 6], [b"<", b">"]])


@pytest.mark.parametrize(("level", "items"), [(12, 3), (13, 1)])
def test_items_outlive_the_output_that_they_come_from(level: int, items: int) -> None:
    """An operator retries the failed job whose failure triggered the step that made the list. From
    level 13 on, the outdated list starts no further items."""
    state = raised(level)
    broken = StepPlan("broken", JobSpec("broken", max_retries=0), (b"1",))
    find = StepPlan("find", JobSpec("find"), (b"1",), (), (Edge(0, "failure"),))
    each = StepPlan(
        "each", JobSpec("each"), (b"<", b">"), (MAP_ITEM_REF,), (Edge(1),), each=1, max_parallel=1
    )
    tell(state, SubmitWorkflow("flow", (broken, find, each)))
    tell(state, c.AssignJobs(1, [2]), c.FailJobs(1, [c.JobFailure(2, 1, "E", "broken", 0)]))
    complete(state, [3], b"[10,11,12]")
    tell(state, c.RetryJobs([2]))
    (flow,) = state.tables.workflows.by_id.values()
    assert flow.steps[1].outcome == b""
    given = []
    while ids := [i for i in ready(state) if state.tables.jobs[i].spec_row.spec.name == "each"]:
        given += [state.tables.jobs[job_id].payload for job_id in ids]
        complete(state, ids)
        invariants.check_invariants(state)
    assert given == [b"<10>", b"<11>", b"<12>"][:items]


def test_a_step_that_began_below_the_level_goes_on_above_it() -> None:
    state = State()
    tell(state, c.RaiseLevel(LEVEL_7 - 1), c.RegisterWorker(WorkerSpec("w", 99, ("*",), ())))
    each = StepPlan(
        "each", JobSpec("each"), (b"", b""), (MAP_ITEM_REF,), items=b"[1, 2, 3]", max_parallel=1
    )
    tell(state, SubmitWorkflow("flow", (each,)))
    (flow,) = state.tables.workflows.by_id.values()
    assert (flow.steps[0].items, flow.steps[0].unread) == ([b"3", b"2"], 0)
    tell(state, c.RaiseLevel(LEVEL_7))
    state = snapshot.load([dump(state)])
    while ids := ready(state):
        complete(state, ids)
    (flow,) = state.tables.workflows.by_id.values()
    assert (flow.state, flow.steps[0].completed) == (lifecycle.COMPLETED, 3)


def with_large_frames(level: int, monkeypatch: pytest.MonkeyPatch) -> State:
    """Returns a fan-out over 30 items that each get a result of 700 bytes. Ten of them exceed the
    limit for all items, and four the limit for open items."""
    monkeypatch.setattr(items, "ITEMS_BYTES_MAX", 6_500)
    monkeypatch.setattr(items, "OPEN_FRAMES_BYTES_MAX", 2_500)
    monkeypatch.setattr(items, "READ_AT_ONCE", 7)
    texts, inputs, shops = (b"[", b",", b"]"), (MAP_ITEM_REF, 0), msgspec.json.encode([*range(30)])
    plan = StepPlan("each", JobSpec("each"), texts, inputs, (Edge(0),), items=shops)
    state = raised(level)
    tell(state, SubmitWorkflow("flow", (FIND, plan)))
    complete(state, [2], b'"%b"' % (b"x" * 700))
    return state


def complete_items(state: State) -> list[int]:
    """Completes all items, with a restore before each, and returns them in that order."""
    done: list[int] = []
    while ids := sorted(ready(state)):
        assert len(ids) <= 3
        state = snapshot.load([dump(state)])
        item, result = msgspec.json.decode(state.tables.jobs[ids[0]].payload)
        assert result == "x" * 700
        done.append(item)
        complete(state, ids[:1])
        invariants.check_invariants(state)
    assert state.tables.workflows.by_id[1].state == lifecycle.COMPLETED
    return done


def test_only_the_jobs_that_exist_at_once_count_towards_the_size_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    step = with_large_frames(LEVEL_13, monkeypatch).tables.workflows.by_id[1].steps[1]
    assert step.state == lifecycle.FAILED and "6500 are allowed" in step.reason
    assert complete_items(with_large_frames(LEVEL_14, monkeypatch)) == [*range(30)]


def test_a_step_with_large_frames_stops_when_many_items_fail_and_a_retry_continues_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    state = with_large_frames(LEVEL_14, monkeypatch)
    while ids := ready(state):
        failure = c.JobFailure(ids[0], 1, "E", "broken", 0)
        tell(state, c.AssignJobs(1, ids[:1]), c.FailJobs(1, [failure]))
        invariants.check_invariants(state)
    step = state.tables.workflows.by_id[1].steps[1]
    assert len(state.tables.dead) == 12 and "18 of them have not started" in step.reason
    tell(state, RetryWorkflow(1, True))
    assert sorted(complete_items(state)) == [*range(30)]


def fanned_out(flows: int, allowance: LimitFanOuts) -> State:
    """Return a state in which the first step of each workflow has just returned 100 items."""
    state = State()
    each = StepPlan("each", JobSpec("item"), (b"", b""), (MAP_ITEM_REF,), (Edge(0),), each=0)
    tell(state, c.RaiseLevel(LEVEL_14), c.RegisterWorker(WorkerSpec("w", 999, ("*",), ())))
    tell(state, allowance, *[SubmitWorkflow("flow", (FIND, each))] * flows)
    complete(state, ready(state), msgspec.json.encode([*range(100)]))
    return state


def open_items(state: State) -> list[int]:
    invariants.check_invariants(state)
    return [flow.steps[1].open for flow in state.tables.workflows.by_id.values()]


def test_map_steps_share_the_allowance_and_get_the_next_one() -> None:
    state = fanned_out(4, LimitFanOuts(150))
    assert open_items(state) == [100, 50, 10, 10]
    state = snapshot.load(snapshot.dump(state))
    tell(state, LimitFanOuts(70))
    assert open_items(state) == [100, 100, 30, 10]
    tell(state, LimitFanOuts(None))
    assert open_items(state) == [100] * 4


def test_a_map_step_completes_on_a_full_node() -> None:
    state = fanned_out(1, LimitFanOuts(0, is_full=True))
    for _ in range(10):
        assert open_items(state) == [10]
        complete(state, ready(state))
    assert [flow.state for flow in state.tables.workflows.by_id.values()] == [lifecycle.COMPLETED]


def test_a_map_step_whose_items_fail_stops_on_a_full_node_until_it_is_retried() -> None:
    state = fanned_out(1, LimitFanOuts(0, is_full=True))
    (flow,) = state.tables.workflows.by_id.values()
    for _ in range(2):
        failures = [c.JobFailure(each, 1, "E", "no", 0) for each in ready(state)]
        tell(state, c.AssignJobs(1, ready(state)), c.FailJobs(1, failures))
    assert (flow.state, len(state.tables.dead)) == (lifecycle.FAILED, 19)
    assert "81 of them have not started, because the memory" in flow.steps[1].reason
    tell(state, LimitFanOuts(1_000), RetryWorkflow(flow.id))
    complete(state, ready(state))
    assert (flow.state, flow.steps[1].completed) == (lifecycle.COMPLETED, 100)


def with_undo(count: int, max_parallel: int = 0) -> SubmitWorkflow:
    each = StepPlan(
        "each",
        JobSpec("item"),
        (b"", b""),
        (MAP_ITEM_REF,),
        items=msgspec.json.encode([*range(1_000, 1_000 + count)]),
        max_parallel=max_parallel,
        undo=Callback(JobSpec("refund"), b"{"),
    )
    return SubmitWorkflow("flow", (each,))


def at_level(level: int) -> State:
    state = State()
    tell(state, c.RaiseLevel(level), c.RegisterWorker(WorkerSpec("w", 999, ("*",), ())))
    return state


def refunded_jobs(state: State) -> list[int]:
    """Complete all undo jobs, and return the ids of the jobs that they have undone."""
    undone = []
    while ids := sorted(ready(state)):
        payloads = [msgspec.json.decode(bytes(state.tables.jobs[i].payload)) for i in ids]
        undone += [int(each["job"]["id"]) for each in payloads]
        complete(state, ids)
    return undone


@pytest.mark.parametrize("completed", [0, 900])
def test_a_running_map_step_stays_within_the_memory_that_was_reserved_for_it(
    tmp_path: Path, completed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(items, "READ_AT_ONCE", 1_000)  # as outside of tests
    state, spiller = at_level(LEVEL_14), Spiller(tmp_path)

    def start() -> int:
        first_id = state.next_job_id
        tell(state, with_undo(1_000, max_parallel=10))
        for _ in range(completed // 10):
            complete(state, [job_id for job_id in ready(state) if job_id > first_id])
        spiller.spill_now(state, 1 << 30)
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    tracemalloc.start()
    try:
        sizes = [start() for _ in range(4)]
        definition, reserved = 7 << 10, 20 << 10
        assert sizes[3] - sizes[1] < 2 * (definition + reserved)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("level", [LEVEL_13, LEVEL_14])
def test_items_of_any_size_are_undone_in_reverse_order_after_an_upgrade_and_a_restart(
    tmp_path: Path, level: int
) -> None:
    state, rng, completed = at_level(level), random.Random(1), []
    tell(state, with_undo(61, max_parallel=1))
    for number in range(60):
        completed += ready(state)
        complete(state, ready(state), b'"%b"' % (b"x" * rng.choice((0, 0, 900, 3_000, 20_000))))
        if number % 25 == 24:
            tell(state, c.RaiseLevel(LEVEL_14), LimitFanOuts(0))
            state = snapshot.load(snapshot.dump(state))
            Spiller(tmp_path).spill_now(state, 1 << 30)
    tell(state, CancelWorkflow(1))
    assert len(ready(state)) == 10
    assert refunded_jobs(state) == completed[::-1]
    assert state.tables.workflows.by_id[1].state == lifecycle.CANCELLED


def with_held_undos() -> tuple[State, list[int]]:
    """Fail ten of 50 undo jobs on a full node. Also returns the jobs of the completed items."""
    state = at_level(LEVEL_14)
    tell(state, with_undo(51))
    completed = sorted(ready(state))[:50]
    complete(state, completed)
    tell(state, LimitFanOuts(0, is_full=True), CancelWorkflow(1))
    failures = [c.JobFailure(each, 1, "E", "no", 0) for each in ready(state)]
    tell(state, c.AssignJobs(1, ready(state)), c.FailJobs(1, failures))
    return state, completed


def test_held_undo_jobs_continue_after_a_purge_and_their_step_remembers_the_failures() -> None:
    state, completed = with_held_undos()
    assert run_to_end(measure_charges(state)).future_jobs(state) == 0  # So a replay is admitted.
    tell(state, c.PurgeDead([*state.tables.dead]), LimitFanOuts(0, is_full=True))
    assert len(ready(state)) == 10
    assert sorted(refunded_jobs(state)) == completed[:40]
    assert state.tables.workflows.by_id[1].steps[0].undo == lifecycle.FAILED


def test_undo_jobs_that_keep_failing_wait_for_memory_and_none_is_dropped() -> None:
    state, completed = with_held_undos()
    tell(state, LimitFanOuts(0, is_full=True))
    state = snapshot.load(snapshot.dump(state))
    invariants.check_invariants(state)
    flow = state.tables.workflows.by_id[1]
    assert (flow.state, len(state.tables.dead), ready(state)) == (lifecycle.RUNNING, 10, [])
    assert items.waits_for_memory(state, 1, 0)
    tell(state, LimitFanOuts(1_000))
    assert len(ready(state)) == 40
    tell(state, c.RetryJobs([*state.tables.dead]))
    assert sorted(refunded_jobs(state)) == completed
    assert (flow.state, flow.steps[0].undo) == (lifecycle.CANCELLED, lifecycle.COMPLETED)


def test_cancelled_undo_jobs_do_not_hold_the_others() -> None:
    state = at_level(LEVEL_14)
    tell(state, with_undo(31))
    complete(state, sorted(ready(state))[:30])
    tell(state, LimitFanOuts(0, is_full=True), CancelWorkflow(1))
    tell(state, c.CancelJobs(ready(state)))
    assert len(refunded_jobs(state)) == 20


def test_held_undos_resume_a_few_steps_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submit_pause_cancel_retry, "UNDO_BATCH_SIZE", 20)
    state, full = at_level(LEVEL_14), LimitFanOuts(0, is_full=True)
    for _ in range(3):
        tell(state, with_undo(21))
        complete(state, sorted(ready(state))[-20:])
    tell(state, full, *map(CancelWorkflow, state.tables.workflows.by_id))
    failures = [c.JobFailure(each, 1, "E", "no", 0) for each in ready(state)]
    tell(state, c.AssignJobs(1, ready(state)), c.FailJobs(1, failures))
    tell(state, c.PurgeDead([*state.tables.dead]))
    for count in (20, 10, 0):
        tell(state, full, full)
        assert len(refunded_jobs(state)) == count


def test_a_purged_undo_does_not_return_to_a_workflow_that_has_run_again() -> None:
    state, _ = with_held_undos()
    undo_id = opened(state)
    tell(state, c.PurgeDead([*state.tables.dead], undo_id), LimitFanOuts(None))
    refunded_jobs(state)
    tell(state, RetryWorkflow(1))
    complete(state, ready(state))
    assert state.tables.workflows.by_id[1].state == lifecycle.COMPLETED
    assert len(codes := undo_all(state, undo_id)) == 10 and all(codes.values())
    assert not state.tables.dead
