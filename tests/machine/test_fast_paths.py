"""A replica without fast paths agrees with the others, so the setting may differ between nodes."""

from collections import Counter
from cProfile import Profile
from pstats import Stats
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from machine_moves import batch_of
from machine_replicas import Script, book, dump
from machine_scripts import EXAMPLES, hunt, scripts

from chaos.sim.fast_paths import contents, counting, low_thresholds, outcome
from cluster.actors.dispatch.queues.withheld_credit import WithheldCredit
from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.base.command_results import AssignedIds
from cluster.machine.base.feature_levels import LEVEL_15
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LEVEL_12
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import AdvanceFunctions, Save
from cluster.machine.stored.durable.rows import COMPLETED, Record
from cluster.machine.stored.jobs.commands import AssignNext, KeyJobs, SingleJob, SubmitEach
from cluster.machine.stored.jobs.rows import JobKey, JobSpec, KeySet
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.limits.rows import NO_RATE, Rate
from cluster.machine.stored.limits.tables.limits import rate_of
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workflows.commands import SubmitWorkflow
from cluster.machine.stored.workflows.rows import MAP_ITEM_REF, Edge, StepPlan


class Pair:
    """Two replicas, one with fast paths and one without, which must agree after every entry."""

    def __init__(self, level: int = HIGHEST_LEVEL) -> None:
        self.fast, self.plain = State(), State()
        self.plain.switch_off_fast_paths()
        worker = WorkerSpec("w", 99, ("*",), ("find", "work"))
        self.tell(c.RaiseLevel(level), c.RegisterWorker(worker))

    def tell(self, *commands: c.Command) -> list[Any]:
        return self.apply(c.Batch(1, self.fast.now_ms + 1, [*commands]))

    def apply(self, batch: c.Batch) -> list[Any]:
        entry = c.encode_batch(batch)
        (results, effects), (same, plain) = book(self.fast, entry), book(self.plain, entry)
        assert results == same
        assert outcome(effects) == outcome(plain)
        assert self.fast.digest == self.plain.digest
        assert contents(self.fast) == contents(self.plain)
        invariants.check_invariants(self.plain)
        return results


def submit(count: int, queue: str = "default", run_at_ms: int = 0) -> c.SubmitJobs:
    return c.SubmitJobs([c.JobGroup(JobSpec("work", queue), [b"1"] * count, run_at_ms)])


@settings(hunt, max_examples=EXAMPLES // 3)
@given(script=scripts)
def test_any_log_has_the_same_outcome(script: Script) -> None:
    with low_thresholds():
        pair = Pair()
        for step, moves in script:
            pair.apply(batch_of(pair.plain, step, moves))
    assert not pair.plain.tables.jobs.blocks


def test_the_items_of_a_large_map_step_are_left_to_the_dispatcher_both_ways() -> None:
    each = StepPlan(
        "each", JobSpec("work"), (b"", b""), (MAP_ITEM_REF,), (Edge(0, "success"),), each=0
    )
    for count, assigned in ((7, [3, 4]), (8, [])):
        pair = Pair()
        find = StepPlan("find", JobSpec("find"), (b"1",))
        pair.tell(SubmitWorkflow("flow", (find, each)), c.AssignJobs(1, [2]))
        items = str([0] * count).encode()
        assert pair.tell(c.CompleteJobs(1, [2], [1], [items]), AssignNext(1, 2))[1] == AssignedIds(
            assigned
        )


def test_queues_become_idle_in_the_order_of_a_cancellation() -> None:
    pair = Pair()
    pair.tell(submit(10, "a"), submit(10, "b"))
    pair.tell(c.CancelJobs([*range(20, 0, -1)]))
    assert [*pair.fast.tables.queues] == ["b", "a"]


def test_jobs_that_return_into_a_gap_of_their_block_get_rows() -> None:
    pair, taken = Pair(), Counter[str]()
    undo_id = pair.tell(submit(30), BeginUndo("cancel", "ann"))[1].number
    with counting(taken):
        pair.tell(c.CancelJobs([*range(5, 20)], "", undo_id))
        pair.tell(Undo(undo_id, 0))
    assert taken == {"cancel blocks": 1, "restore rows": 1}
    assert len(pair.fast.tables.jobs) == 30


def test_below_the_isolation_level_every_replica_uses_blocks() -> None:
    """There, a step of a waiting job is refused with a code that depends on the job's form."""
    pair = Pair(LEVEL_12 - 1)
    pair.tell(submit(10))
    pair.tell(AdvanceFunctions(1, [Save(1, 1, 1, Record(b'"s"', COMPLETED, b"1"))]))
    assert pair.plain.tables.jobs.blocks


def test_the_blocks_of_a_snapshot_become_rows() -> None:
    pair = Pair()
    pair.tell(submit(10), submit(10, run_at_ms=50))
    pair.plain = snapshot.load([dump(pair.fast)])
    pair.plain.switch_off_fast_paths()
    assert not pair.plain.tables.jobs.blocks
    pair.apply(c.Batch(1, 50, [c.AssignJobs(1, [*range(1, 21)])]))
    assert len(pair.plain.tables.workers[1].running) == 20


def for_customers(count: int) -> KeyJobs:
    sets = [KeySet((JobKey("customer", str(number), 1),)) for number in range(count)]
    return KeyJobs(sets, [*range(1, count + 1)])


def with_idle_rate_limiters(pair: Pair) -> Pair:
    """Starts the jobs 1 to 40 for as many customers, and lets their rate limiters run out."""
    pair.tell(SetLimit("key", "customer", rate=rate_of(10, 1_000, 0)))
    pair.tell(submit(40, "keyed"), for_customers(40))
    pair.tell(c.AssignJobs(1, [*range(1, 41)]))
    pair.apply(c.Batch(1, 5_000, []))
    assert len(pair.fast.tables.starts) == 40
    return pair


@pytest.mark.parametrize("has_keys", [False, True])
@pytest.mark.parametrize("concurrency", [0, 5])
@pytest.mark.parametrize("rate", [rate_of(100, 1_000, 0), rate_of(30, 1_000, 0), rate_of(9, 90, 9)])
def test_a_block_starts_under_a_rate_as_rows_do(
    rate: Rate, concurrency: int, has_keys: bool
) -> None:
    pair = with_idle_rate_limiters(Pair())
    pair.tell(SetLimit("queue", "default", "", concurrency, rate))
    keys = [for_customers(30)] if has_keys else []
    pair.tell(submit(30), *keys)
    assert pair.fast.tables.jobs.blocks
    for now_ms in (6_000, 6_120, 6_240):  # Late starts let a low rate catch up.
        pair.apply(c.Batch(1, now_ms, [c.AssignJobs(1, [*range(41, 71)])]))
    assert pair.fast.tables.queues["default"].running >= 5


def test_at_level_15_each_setting_prunes_rate_limiters_as_release_0_5_does() -> None:
    pair = with_idle_rate_limiters(Pair(LEVEL_15))
    pair.tell(SetLimit("queue", "default", rate=rate_of(100, 1_000, 10)), submit(10))
    entry = c.encode_batch(c.Batch(1, 6_000, [c.AssignJobs(1, [*range(41, 51)])]))
    book(pair.fast, entry)
    book(pair.plain, entry)
    assert len(pair.fast.tables.starts) == 39
    assert len(pair.plain.tables.starts) == 21


@pytest.mark.parametrize("seed", range(40))
def test_a_block_starts_under_several_changing_rates_as_rows_do(seed: int) -> None:
    dice = Random(seed)
    pair = with_idle_rate_limiters(Pair())
    if seed % 2:
        pair.tell(SetLimit("key", "customer", concurrency=1, rate=NO_RATE))
    keys = [for_customers(200)] if seed % 3 == 0 else []
    pair.tell(submit(200), *keys)
    queue, task = pair.fast.tables.jobs.find(41).spec_row.lane
    now_ms = 6_000
    for _ in range(6):
        kind, name = dice.choice([("queue", queue), ("task", task)])
        rate = rate_of(dice.choice([7, 90, 5_000]), 1_000, dice.choice([1, 2, 7, 30]))
        limit = SetLimit(kind, name, "", dice.choice([0, 0, 50]), rate)
        now_ms += dice.choice([0, 3, 200, 5_000])
        pair.apply(c.Batch(1, now_ms, [limit, c.AssignJobs(1, [*range(41, 241)])]))
        assert [*pair.fast.tables.starts.rows()] == [*pair.plain.tables.starts.rows()]
    assert pair.fast.tables.queues[queue].running


LANES = [(queue, task) for queue in ("red.a", "red.b", "default") for task in ("find", "work")]
SUBJECTS = [("queue", "red.a"), ("queue", "default"), ("tenant", "red"), ("task", "find")]


def single_jobs(dice: Random, places: list[int], has_keys: bool = False) -> SubmitEach:
    """Returns requests for the LANES at these places, whose jobs are all assigned."""
    jobs = [SingleJob(b"1", f"r{dice.random()}", 1, 60_000) for _ in places]
    keyed_jobs = dice.sample(jobs, len(jobs) // 2) if has_keys else []
    for job in keyed_jobs:
        job.keys = (JobKey("customer", f"c{dice.randrange(9)}"),)
        job.unique_key = dice.choice(["", f"u{dice.randrange(200)}"])
    options = [c.JobGroup(JobSpec(task, queue), []) for queue, task in LANES]
    return SubmitEach(options, places, jobs, [1] * len(jobs))


@pytest.mark.parametrize("seed", range(60))
def test_jobs_that_share_a_check_start_as_if_each_were_checked(seed: int) -> None:
    dice = Random(seed)
    pair = with_idle_rate_limiters(Pair())
    if seed % 2:
        pair.tell(SetLimit("key", "customer", concurrency=4, rate=NO_RATE))
    now_ms = 6_000
    for _ in range(8):
        rate = rate_of(dice.choice([7, 90, 5_000]), 1_000, dice.choice([0, 1, 2, 7, 30]))
        concurrency = dice.choice([0, 0, 1, 15, 50])
        limit = SetLimit(
            *dice.choice(SUBJECTS), "", concurrency, dice.choice([rate, rate, NO_RATE])
        )
        places = dice.choices(range(dice.choice([2, 4, 6])), k=dice.randrange(2, 20))
        if dice.random() < 0.3:  # A block starts between the rows.
            places[1:1] = [dice.randrange(len(LANES))] * 9
        command = single_jobs(dice, places, has_keys=seed % 3 > 0)
        now_ms += dice.choice([0, 3, 200, 5_000])
        pair.apply(c.Batch(1, now_ms, [limit, command]))
        assert [*pair.fast.tables.starts.rows()] == [*pair.plain.tables.starts.rows()]


def test_a_block_uses_up_the_room_that_an_earlier_check_found() -> None:
    pair = Pair()
    places = [0, *[1] * 9, 0, 1, 0, 1]
    pair.tell(SetLimit("queue", "red.a", concurrency=11), single_jobs(Random(0), places))
    assert pair.fast.tables.queues["red.a"].running == 11


def test_a_command_checks_the_limits_of_each_queue_once() -> None:
    pair = Pair()
    rate = rate_of(9_000, 1_000, 9_000)
    pair.tell(SetLimit("queue", "red.a", "", 9_000, rate), SetLimit("tenant", "red", "", 9_000))
    pair.tell(SetLimit("task", "another", concurrency=1))
    command = single_jobs(Random(0), [0, 2, 1, 3] * 7)
    with Profile() as profile:
        book(pair.fast, c.encode_batch(c.Batch(1, 6_000, [command])))
    calls = Counter({key[2]: row[0] for key, row in Stats(profile).stats.items()})
    assert pair.fast.tables.tenants_running["red"] == len(command.jobs)
    assert (calls["_check_and_admit"], calls["record"], calls["remember_request"]) == (2, 1, 0)


def test_limits_with_room_cost_a_block_no_call_for_each_job() -> None:
    pair = Pair()
    pair.tell(SetLimit("queue", "default", "", 9_000, rate_of(9_000, 1_000, 9_000)), submit(1_000))
    ids = [*range(1, 1_001)]
    entry = c.encode_batch(c.Batch(1, 6_000, [c.AssignJobs(1, ids)]))
    results = [(job_id, 1) for job_id in ids]
    session = SimpleNamespace(worker_id=1, sink=None)
    with Profile() as profile:
        book(pair.fast, entry)
        assert WithheldCredit().withhold(pair.fast, session, results, len(ids)) == 0
    calls = {key: row[0] for key, row in Stats(profile).stats.items() if "limit" in key[0]}
    assert pair.fast.tables.queues["default"].running == len(ids)
    assert 0 < sum(calls.values()) < 100


@pytest.mark.parametrize("kind", ["queue", "task"])
def test_a_full_limit_withholds_the_credit_of_a_whole_block(kind: str) -> None:
    pair = Pair()
    pair.tell(submit(30))
    queue, task = pair.fast.tables.jobs.find(1).spec_row.lane
    pair.tell(SetLimit(kind, queue if kind == "queue" else task, concurrency=20))
    pair.tell(c.AssignJobs(1, [*range(1, 21)]))
    results = [(job_id, 1) for job_id in range(1, 21)]
    session = SimpleNamespace(worker_id=1, sink=None)
    assert WithheldCredit().withhold(pair.fast, session, results, 20) == 20
