"""Tests slices, which store jobs that started together as columns until one of them is accessed.
The reference is a machine that gives every job a row at once."""

import os
import random
from copy import copy
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from machine_moves import batch_of
from machine_replicas import Script, book, dump, facts, written
from machine_scripts import scripts

from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.base.command_results import NONE_REFUSED, Settled
from cluster.machine.commands import encode_batch
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.jobs.storage import attempt_start, bulk_fast_paths
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.jobs.storage import blocks, slices
from cluster.machine.stored.jobs.storage.sharded_id_dict import PAGE_BITS
from cluster.machine.stored.jobs.storage.slices import PACK_FACTOR, Slice
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.tables import Job
from quorate.wire.parsing.worker_price_label import PRICE_LABEL
from tests import nightly

EXAMPLES = int(os.environ.get("MACHINE_EXAMPLES", nightly.size(60, 150)))
NEVER = 1 << 40
WORKERS = (1, 2, 3)


def _both(monkeypatch: pytest.MonkeyPatch, jobs_min: int, state: State, model: State) -> Any:
    """Returns a function that applies an entry to both machines and returns both effects."""

    def tell(entry: bytes) -> tuple[Any, Any]:
        told = []
        for each, at_least in ((state, jobs_min), (model, NEVER)):
            monkeypatch.setattr(slices, "SLICE_JOBS_MIN", at_least)
            results, effects = book(each, entry)
            told.append((results, effects))
        assert told[0][0] == told[1][0]
        assert state.digest == model.digest
        assert not model.tables.jobs.unordered.in_slices
        return told[0][1], told[1][1]

    return tell


@settings(
    max_examples=EXAMPLES,
    deadline=None,
    derandomize="MACHINE_EXAMPLES" not in os.environ,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.function_scoped_fixture],
)
@given(script=scripts)
def test_random_commands_have_the_same_outcome_with_slices(
    monkeypatch: pytest.MonkeyPatch, script: Script
) -> None:
    monkeypatch.setattr(blocks, "BLOCK_JOBS_MIN", 1)
    monkeypatch.setattr(bulk_fast_paths, "BULK_JOBS_MIN", 1)
    monkeypatch.setattr(attempt_start, "SHARE_JOBS_MIN", 1)
    state, model = State(), State()
    tell = _both(monkeypatch, 1, state, model)
    for step, moves in script:
        tell(encode_batch(batch_of(model, step, moves)))
    assert dump(state) == dump(model)
    invariants.check_invariants(state)


def _command(chance: random.Random, model: State) -> c.Command:
    """Picks a command: mostly a bulk assignment or completion, sometimes a failure or a cancel."""
    jobs = model.tables.jobs
    ready = [job_id for block in jobs.blocks.values() for job_id in block.ids()]
    worker_id = chance.choice(WORKERS)
    running = [*model.tables.workers[worker_id].running]
    if chance.random() < 0.1:
        running.sort(reverse=chance.random() < 0.5)
    at = chance.choice((0, 0, 0, 0, chance.randrange(len(running) + 1)))
    some = running[at : at + chance.choice((1, 9, 60, 400))]
    attempts = [jobs[job_id].attempt for job_id in some]
    match chance.randrange(30):
        case 0 | 1:
            payloads = [b"x" * chance.choice((3, 3, n % 5)) for n in range(chance.randrange(300))]
            return c.SubmitJobs([c.JobGroup(JobSpec("mail", timeout_ms=5_000), payloads)])
        case 2 | 3 | 4 | 12 | 13:
            return c.AssignJobs(worker_id, ready[: chance.randrange(300)])
        case 5 | 6:
            few = ready[: chance.randrange(200)]
            return c.AssignMany([1, 3], [len(few) // 2, len(few) - len(few) // 2], few)
        case 7 if some:
            return c.FailJobs(worker_id, [c.JobFailure(some[0], attempts[0], "E", "", 0, "")])
        case 8:
            return c.CancelJobs(some[:12])
        case 9 if some:  # a stale attempt, and a job that is named twice
            return c.CompleteJobs(worker_id, [*some, some[0]], [*attempts[:-1], 7, attempts[0]])
        case 10:
            said = [None if n % 3 else b"%d" % n for n in range(len(some))]
            return c.CompleteJobs(0, some, attempts, said, ["log"] * len(some))
        case 11:
            said = [None if n % 3 else b"%d" % n for n in range(len(some))]
            return c.CompleteMany([worker_id], [len(some)], some, attempts, said)
        case _:
            return c.CompleteJobs(worker_id, some, attempts)


def _taken(state: State) -> list[Job]:
    """Materialises the rows of all jobs in blocks, as the leader does to dispatch them."""
    blocks_left = state.tables.jobs.blocks.values()
    return [job for block in blocks_left for job in block.materialise([*block.ids()])]


def _check_taken(state: State, taken: list[Job], *, is_looked_at: bool) -> None:
    """Checks that the leader finds running jobs by the rows that it has materialised."""
    jobs = state.tables.jobs
    for worker_id in WORKERS:
        held = [job for job in taken if job.state == lifecycle.RUNNING]
        held = [job for job in held if job.worker_id == worker_id]
        if held:
            assert jobs.all_running_on(worker_id, held)
            assert not jobs.all_running_on(worker_id, [copy(job) for job in held])
            assert not jobs.all_running_on(worker_id + 1, held)
    for job in taken if is_looked_at else ():
        assert jobs.get(job.id) is job or lifecycle.is_finished(job.state)


@pytest.mark.parametrize("seed", nightly.first(4, range(12)))
def test_slices_behave_like_rows_whenever_they_are_accessed(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    chance, state, model = random.Random(seed), State(), State()
    began = ended = in_turn = 0  # without rows
    tell = _both(monkeypatch, 8, state, model)
    has_prices = seed % 4 == 3
    prices = [{PRICE_LABEL: f"{n}/h"} if has_prices and n > 1 else {} for n in WORKERS]
    specs = [WorkerSpec("host", 400, ("*",), ("mail",), labels=price) for price in prices]
    raised = [c.RaiseLevel(HIGHEST_LEVEL)] * has_prices
    tell(encode_batch(c.Batch(1, 1_000, [*raised, *map(c.RegisterWorker, specs)])))
    assert len(state.tables.workers.rates) == 2 * has_prices
    for step in range(300):
        now_ms = model.now_ms + chance.choice((0, 1, 1, 1, 1, 300))
        taken = _taken(state) if chance.random() < 0.5 else []
        closed = [*state.tables.jobs.unordered.closed.values()]
        effects, expected = tell(encode_batch(c.Batch(1, now_ms, [_command(chance, model)])))
        _check_taken(state, taken, is_looked_at=chance.random() < 0.1)
        began += len(effects.jobs_assigned.lazy_runs)
        ended += len(effects.jobs_finished.lazy_runs)
        in_turn += any(some.ended_first for some in closed)
        counted = [[(fact.spec_row.lane, n) for fact, n in each.jobs_assigned.similar_runs()]
                   for each in (effects, expected)]  # fmt: skip
        assert counted[0] == counted[1]
        assert written(effects.jobs_finished) == written(expected.jobs_finished)
        if chance.random() < 0.1:
            assert facts(effects) == facts(expected)
        if step % 50 == 0:
            assert dump(state) == dump(model)
            invariants.check_invariants(state)
        if step == 100:
            state = snapshot.load([dump(state)])
            tell = _both(monkeypatch, 8, state, model)
    assert dump(state) == dump(model)
    assert began > 10
    assert ended > 2
    assert in_turn


def test_a_few_jobs_at_the_edge_of_a_block_do_not_force_rows_for_all() -> None:
    """A worker that is once 3 jobs out of step with the blocks stays out of step."""
    state, ids = State(), [*range(998, 2_003)]
    submit = c.SubmitJobs([c.JobGroup(JobSpec("mail"), [b"x"] * 3_000)])
    worker = c.RegisterWorker(WorkerSpec("host", 2_000, ("*",), ("mail",)))
    book(state, encode_batch(c.Batch(1, 1_000, [worker, submit, c.AssignJobs(1, ids)])))
    _, effects = book(state, encode_batch(c.Batch(1, 1_001, [_complete(ids)])))
    assert [len(each.ids) for each in effects.jobs_finished.lazy_runs.values()] == [3, 1_000, 2]


def test_slices_that_complete_in_order_are_not_indexed_by_job() -> None:
    state, first = State(), (1 << PAGE_BITS) - 300  # on two pages
    state.next_job_id = first
    ids = [*range(first, first + 900)]
    submit = c.SubmitJobs([c.JobGroup(JobSpec("mail"), [b"%d" % job_id for job_id in ids])])
    worker = c.RegisterWorker(WorkerSpec("host", 900, ("*",), ("mail",)))
    assign = [c.AssignJobs(1, ids[:500]), c.AssignJobs(1, ids[500:])]
    book(state, encode_batch(c.Batch(1, 1_000, [worker, submit, *assign])))
    apart, row = state.tables.jobs.unordered, state.tables.workers[1]
    for done in (ids[:10], ids[10:600], ids[600:620]):
        results, _ = book(state, encode_batch(c.Batch(1, 1, [_complete(done)])))
        assert results == [NONE_REFUSED]
        assert (len(apart.closed), len(row.slices)) == ((2, 2) if done[0] == first else (1, 1))
    assert len(apart) == apart.in_slices == 280
    twice = [*ids[620:640], ids[620]]
    results, _ = book(state, encode_batch(c.Batch(1, 1, [_complete(twice)])))
    assert results == [Settled([ids[620]])]
    assert [*row.running] == ids[640:]
    assert [job.payload for job in apart.values()] == [b"%d" % job_id for job_id in ids[640:]]


def _complete(ids: list[int]) -> c.CompleteJobs:
    return c.CompleteJobs(1, ids, [1] * len(ids))


def test_a_nearly_empty_slice_frees_its_payloads_and_gets_rows_on_access() -> None:
    state = State()
    submit = c.SubmitJobs([c.JobGroup(JobSpec("mail"), [b"%099d" % n for n in range(400)])])
    ids = [*range(1, 401)]
    worker = c.RegisterWorker(WorkerSpec("host", 400, ("*",), ("mail",)))
    book(state, encode_batch(c.Batch(1, 1_000, [worker, submit, c.AssignJobs(1, ids)])))
    apart = state.tables.jobs.unordered
    assert apart.in_slices == 400
    done = [job_id for job_id in ids if job_id % 100]
    book(state, encode_batch(c.Batch(1, 1_001, [c.CompleteJobs(1, done, [1] * len(done))])))
    assert apart.in_slices == 4
    some: Any = apart.by_number[0][100]
    assert isinstance(some, Slice)
    assert len(some.payloads) <= 4 * 99 * PACK_FACTOR
    assert state.tables.jobs[200].payload == b"%099d" % 199
    assert apart.in_slices == 0
    assert [(job.payload, job.state) for job in state.tables.jobs.values()] == [
        (b"%099d" % (job_id - 1), lifecycle.RUNNING) for job_id in (100, 200, 300, 400)
    ]


def test_the_last_running_job_does_not_retain_the_other_materialised_rows() -> None:
    state = State()
    submit = c.SubmitJobs([c.JobGroup(JobSpec("mail"), [b"mail"] * 400)])
    worker = c.RegisterWorker(WorkerSpec("host", 400, ("*",), ("mail",)))
    book(state, encode_batch(c.Batch(1, 1_000, [worker, submit])))
    taken, ids = _taken(state), [*range(1, 401)]
    book(state, encode_batch(c.Batch(1, 1_001, [c.AssignJobs(1, ids)])))
    apart = state.tables.jobs.unordered
    assert apart.in_slices == 400
    book(state, encode_batch(c.Batch(1, 1_002, [c.CompleteJobs(1, ids[:-1], [1] * 399)])))
    some: Any = apart.by_number[0][400]
    assert {id(row) for row in some.materialised} == {id(taken[-1])}
    assert apart[400] is taken[-1]
