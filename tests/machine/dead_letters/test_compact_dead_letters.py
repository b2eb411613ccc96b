"""Tests that a backlog takes little more memory when it fails or expires than when it waits."""

import random
import tracemalloc
from pathlib import Path

import pytest
from machine_undo import opened, undo_all

from cluster.history.background_writer import WriteBuffer
from cluster.history.job_rows_to_records import FinishedBatch, to_history_record
from cluster.machine import commands as c
from cluster.machine import invariants, snapshot, views
from cluster.machine.apply import apply
from cluster.machine.effects import Effects, EffectSubscribers
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LEVEL_12
from cluster.machine.reducers.dead_letters.retry_and_purge import scan_dead_letters
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import SaveCheckpoints
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.jobs.tables import checkpoints, dead_letters
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.state_memory.spilling import Spiller

WORKER = c.RegisterWorker(WorkerSpec("w", 10_000, ("*",), ()))


def run(state: State, now_ms: int, *commands: c.Command) -> Effects:
    return apply(state, c.decode_batch(c.encode_batch(c.Batch(1, now_ms, [*commands]))))[1]


def group(count: int, queue: str = "default", **times: int) -> c.JobGroup:
    return c.JobGroup(JobSpec("t", queue), [b'{"n":%d}' % n for n in range(count)], **times)


def tagged(ids: range) -> c.SubmitJobs:
    return c.SubmitJobs([c.JobGroup(JobSpec("t", tags=(f"order-{n}",)), [b"{}"]) for n in ids])


def fail(state: State, now_ms: int, ids: list[int], checkpoint: bytes = b"") -> None:
    attempts = [state.tables.jobs[each].attempt + 1 for each in ids]
    failures = [
        c.JobFailure(each, attempt, "E", f"job {each}", 0, log="line\n" * 40)
        for each, attempt in zip(ids, attempts, strict=True)
    ]
    saving = [SaveCheckpoints(1, ids, attempts, [checkpoint] * len(ids))] if checkpoint else []
    run(state, now_ms, c.AssignJobs(1, ids), *saving, c.FailJobs(1, failures))


def test_a_dead_letter_on_disk_takes_as_little_memory_as_a_waiting_job(tmp_path: Path) -> None:
    state, spiller, count = State(), Spiller(tmp_path), 4_000
    run(state, 1_000, c.RaiseLevel(HIGHEST_LEVEL), WORKER, c.SubmitJobs([group(2 * count)]))

    def bury(first: int) -> int:
        for start in range(first, first + count, 1_000):
            fail(state, 1_000, [*range(start, start + 1_000)])
            spiller.spill_now(state, 1 << 30)
        return tracemalloc.get_traced_memory()[0]

    tracemalloc.start()
    try:
        before = bury(1)
        assert bury(1 + count) - before < 20 * count
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("own", ["tag", "checkpoint"])
def test_what_only_one_dead_letter_has_moves_to_disk_with_it(tmp_path: Path, own: str) -> None:
    state, spiller, count = State(), Spiller(tmp_path), 2_000
    run(state, 1_000, c.RaiseLevel(HIGHEST_LEVEL), WORKER)

    def bury() -> int:
        ids = range(state.next_job_id, state.next_job_id + count)
        run(state, 1_000, tagged(ids) if own == "tag" else c.SubmitJobs([group(count)]))
        fail(state, 1_000, [*ids], b"17" if own == "checkpoint" else b"")
        spiller.spill_now(state, 1 << 30)
        return tracemalloc.get_traced_memory()[0]

    tracemalloc.start()
    try:
        sizes = [bury() for _ in range(4)]
        assert sizes[3] - sizes[1] < 2 * count * 30
    finally:
        tracemalloc.stop()


def test_a_dead_letter_is_found_and_replayed_by_a_tag_that_is_on_disk(tmp_path: Path) -> None:
    state = State()
    run(state, 1_000, c.RaiseLevel(HIGHEST_LEVEL), WORKER, tagged(range(1, 5)))
    run(state, 1_000, c.SubmitJobs([group(40), group(2, "other")]))
    fail(state, 1_000, [*range(1, 47)])
    before = [*snapshot.dump(state)]
    Spiller(tmp_path).spill_now(state, 1 << 30)
    invariants.check_invariants(state)
    assert [*snapshot.dump(state)] == before
    for job_id in range(1, 5):
        tag = f"order-{job_id}"
        (found,) = scan_dead_letters(state, views.JobFilter(tag=tag))
        assert [(each.id, each.spec.tags) for each in found] == [(job_id, (tag,))]
        run(state, 1_000, c.RetryJobs([job_id]))
        assert state.tables.jobs[job_id].spec_row.spec.tags == (tag,)


@pytest.mark.parametrize("level", [LEVEL_12, HIGHEST_LEVEL])
@pytest.mark.parametrize("size", [1, 5_000])
def test_a_replay_resumes_from_the_checkpoint_after_an_upgrade_and_a_restart(
    tmp_path: Path, level: int, size: int
) -> None:
    state, spiller = State(), Spiller(tmp_path)
    run(state, 1_000, c.RaiseLevel(level), WORKER, c.SubmitJobs([group(3, "red.default")]))
    fail(state, 1_000, [1, 3])
    fail(state, 1_000, [2], b"7" * size)
    run(state, 1_000, c.RaiseLevel(HIGHEST_LEVEL))
    spiller.spill_now(state, 1 << 30)
    state = snapshot.load(snapshot.dump(state))
    spiller.spill_now(state, 1 << 30)
    run(state, 1_000, c.RetryJobs([1, 2, 3]))
    invariants.check_invariants(state)
    (row,) = state.tables.checkpoints.rows()
    assert (row.job_id, bytes(row.state), row.attempt, row.owner) == (2, b"7" * size, 1, "red")


@pytest.mark.parametrize("command", [c.RetryJobs, c.PurgeDead])
def test_an_undo_restores_checkpoints_even_if_their_table_is_full(
    command: type[c.RetryJobs | c.PurgeDead], monkeypatch: pytest.MonkeyPatch
) -> None:
    state = State()
    run(state, 1_000, c.RaiseLevel(HIGHEST_LEVEL), WORKER, c.SubmitJobs([group(2)]))
    fail(state, 1_000, [1, 2], b"17")
    before = [letter.checkpoint for letter in state.tables.dead.values()]
    monkeypatch.setattr(checkpoints, "TOTAL_BYTES_MAX", 1)
    monkeypatch.setattr(checkpoints, "BYTES_SHARE", 0)
    undo_id = opened(state)
    run(state, state.now_ms, command([1, 2], undo_id=undo_id))
    assert undo_all(state, undo_id) == {1: 0, 2: 0}
    assert [letter.checkpoint for letter in state.tables.dead.values()] == before != [None, None]


@pytest.mark.parametrize("limit", ["expires_at_ms", "deadline_ms"])
def test_a_backlog_that_expires_at_once_gets_no_rows(limit: str) -> None:
    state, subscribers, count = State(), EffectSubscribers(), 8_000
    subscribers.add(lambda effects, index: None, (), in_parts=True)
    flow_step = c.JobGroup(JobSpec("other"), [b"{}"], expires_at_ms=2_001)
    run(state, 1_000, c.RaiseLevel(LEVEL_12), c.SubmitJobs([group(count, **{limit: 2_000})]))
    run(state, 1_000, c.SubmitJobs([flow_step]))
    tracemalloc.start()
    try:
        effects = run(state, 5_000)
        ended = effects.jobs_finished
        assert ended[count].job.id == count + 1
        parts = [each[1] for each in subscribers.deliveries(effects, at_once=True) if each]
        assert sum(len(part.jobs_finished) for part in parts) == count + 1
        del parts
        buffer = WriteBuffer()
        buffer.add(1, ended)
        found = buffer.find(77)
        assert found is not None and (found.status, found.payload) == ("failed", b'{"n":76}')
        assert sum(len(FinishedBatch.of(part)) for part in buffer.split(100_000, {})) == count + 1
        assert tracemalloc.get_traced_memory()[0] < 64 * count
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("limit", ["expires_at_ms", "deadline_ms"])
@pytest.mark.parametrize("run_at_ms", [0, 9_000])
def test_jobs_expire_in_their_blocks_as_they_do_alone(
    tmp_path: Path, limit: str, run_at_ms: int
) -> None:
    states, outcomes = (State(), State()), []
    times = {"expires_at_ms": 8_000, "deadline_ms": 8_000, "run_at_ms": run_at_ms} | {limit: 2_000}
    for state in states:
        run(state, 1_000, c.RaiseLevel(HIGHEST_LEVEL), WORKER)
    states[1].switch_off_fast_paths()
    for state in states:
        run(state, 1_000, c.SubmitJobs([group(40, **times), group(30, "other", **times)]))
        run(state, 1_000, c.CancelJobs([1, 20, 70]))
        ended = run(state, 5_000).jobs_finished
        assert bool(ended.lazy_runs) == state.uses_fast_paths
        values = FinishedBatch.of([(1, ended)]).values(0, len(ended))
        limits = [values[name][0] for name in ("expires_at_ms", "deadline_ms", "error_type")]
        records = [to_history_record(each, 1) for each in ended]
        Spiller(tmp_path).spill_now(state, 1 << 30)
        invariants.check_invariants(state)
        letters = [*state.tables.dead.records()]
        shown = [views.job(state, each) for each in state.tables.dead]
        run(state, 6_000, c.RetryJobs([2, 3]), c.PurgeDead([4]))
        outcomes.append((limits, records, letters, shown, state.digest, [*snapshot.dump(state)]))
    assert outcomes[0] == outcomes[1] and len(outcomes[0][1]) == 67


@pytest.mark.parametrize("seed", range(2))
def test_letters_in_pages_are_found_in_any_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(dead_letters, "PAGE_SIZE", 16)
    rng, spiller, state, plain = random.Random(seed), Spiller(tmp_path), State(), State()
    groups = [group(25, "a"), group(25, "b", expires_at_ms=1_005), group(25, "a")]
    for each in (state, plain):
        run(each, 1_000, c.RaiseLevel(HIGHEST_LEVEL), WORKER, c.SubmitJobs(groups))
    for now_ms in range(1_001, 1_013):
        run(state, now_ms)
        run(plain, now_ms)
        live, dead = sorted(plain.tables.jobs), [*plain.tables.dead]
        failing = rng.sample(live, min(len(live), 9))
        leaving = rng.sample(dead, len(dead) // 4)
        for each in (state, plain):
            fail(each, now_ms, failing)
            run(each, now_ms, c.RetryJobs(leaving[::2]), c.PurgeDead(leaving[1::2]))
        spiller.spill_now(state, 1 << 30)
        table, expected = state.tables.dead, sorted({*dead, *failing} - {*leaving})
        table.check()
        assert [*table] == [each for each in range(80) if each in table] == expected
        assert [*table.ids_below(40)] == [each for each in expected if each < 40][::-1]
        assert [*table.ids_in("b")] == [each for each in expected if 25 < each <= 50]
        assert [*snapshot.dump(state)] == [*snapshot.dump(plain)]
