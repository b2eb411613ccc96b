"""Tests the estimates of a state's size, the disk budgets, and snapshots that copy few pages."""

import os
import random
import signal
import tracemalloc
from collections import deque
from collections.abc import Iterator
from functools import partial
from itertools import chain
from pathlib import Path

import pytest
from msgspec import msgpack
from sortedcontainers import SortedDict

from cluster.actors.storage.account import SnapshotForecast, Trend
from cluster.actors.storage.object_sizes import SAMPLE_SIZE, SizeEstimator, sample_of
from cluster.actors.storage.state_sizes import measure_charges, measure_state
from cluster.consensus.log.file_system_interface import OS_FILES
from cluster.consensus.snapshots.store import SnapshotStore
from cluster.machine import commands as c
from cluster.machine import snapshot
from cluster.machine.apply import apply
from cluster.machine.base.snapshot_record_splitting import (
    DictRecords,
    RecordsInParts,
    rows_of_dict,
    rows_of_sequence,
)
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.jobs.storage.memory_per_queue import ROW_BYTES, bytes_per_queue
from cluster.machine.state import State
from cluster.machine.stored.jobs.commands import KeyColumns
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.state_memory.bounded_copying import encode_in_readers
from cluster.state_memory.spilling import Spiller
from cluster.utils.dict_cursor import DictCursor, ValuePositions, positions_of
from cluster.vitals.budgets import MIB, UNLIMITED, Budgets


def run(state: State, *commands: c.Command) -> None:
    apply(state, c.decode_batch(c.encode_batch(c.Batch(1, 1_000, [*commands]))))


def backlog(jobs: int) -> State:
    state, rng = State(), random.Random(1)
    payloads = [rng.randbytes(rng.randrange(100, 900)) for _ in range(jobs)]
    keys = [rng.randbytes(19).hex() for _ in range(jobs)]
    group = c.JobGroup(JobSpec("t"), payloads, unique_keys=keys, unique_ttl_ms=86_400_000)
    customers = KeyColumns(("customer",), [[f"c{n % 50}" for n in range(jobs)]])
    run(state, c.RaiseLevel(HIGHEST_LEVEL), c.SubmitJobs([group]), customers)
    return state


@pytest.mark.parametrize("spills", [False, True])
def test_the_estimates_are_within_a_fifth_of_the_real_sizes(spills: bool, tmp_path: Path) -> None:
    spiller = Spiller(tmp_path)
    backlog(1)  # fills the caches of the codecs
    tracemalloc.start()
    try:
        state = backlog(8_000)
        spiller.spill_now(state, spills << 30)
        allocated = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    sizes = run_to_end(measure_state(state)).by_kind.values()
    assert sum(size.memory for size in sizes) == pytest.approx(allocated, rel=0.2)
    assert sum(size.scratch for size in sizes) == pytest.approx(spiller.live_bytes, rel=0.2)
    written = sum(map(len, snapshot.dump(state)))
    assert sum(size.snapshot for size in sizes) == pytest.approx(written, rel=0.2)


def test_pages_of_keys_leave_memory_and_are_still_found(tmp_path: Path) -> None:
    state = backlog(1_024)
    holders = {key: record.job_id for key, record in state.tables.uniques.items()}
    run(state, c.CancelJobs([*holders.values()]))
    Spiller(tmp_path).spill_now(state, 1 << 30)
    assert run_to_end(measure_state(state)).by_kind["keys"].scratch > 19 * len(holders)
    assert {key: state.tables.uniques[key].job_id for key in holders} == holders


def test_a_sample_finds_the_size_of_each_queue() -> None:
    state = backlog(8_000)
    run(state, c.SubmitJobs([c.JobGroup(JobSpec("t", "small"), [b"{}"])]))
    sizes = run_to_end(bytes_per_queue(state))
    assert sizes["default"] == pytest.approx(8_000 * (ROW_BYTES + 500), rel=0.1)
    assert 0 < sizes["small"] < 10_000


def test_one_large_row_in_the_sample_does_not_stand_for_many() -> None:
    rows = [[bytes(100)] for _ in range(10_000)]
    sample_of(rows, SAMPLE_SIZE)[7].append(bytes(4 * MIB))
    size = run_to_end(SizeEstimator([]).size_of(rows))
    assert 4 * MIB < size.snapshot < size.memory < 7 * MIB


def test_a_cursor_skips_deleted_items() -> None:
    rows = {n: str(n) for n in range(1_000)}
    for n in (*range(300), *range(400, 900, 2), 999):
        del rows[n]
    assert positions_of(rows) == range(300, 999) and not positions_of({})
    assert [*DictCursor(500).items(rows)] == [item for item in rows.items() if item[0] >= 500]


def test_a_snapshot_reads_every_table_in_parts() -> None:
    state = State()
    runs: list[object] = [table.records_in_parts() for table in state.tables.standalone.values()]

    def note(records: RecordsInParts, _encode: object) -> list[bytes]:
        runs.append(records)
        return []

    assert not [*snapshot.dump(state, note)]
    assert [run for run in runs if not isinstance(run, RecordsInParts)] == []


def test_lock_queues_are_written_in_the_order_of_their_positions() -> None:
    queues = State().tables.lock_queues
    for job_id in (6, 5, 4, 3, 2, 1, 1):
        queues.add(job_id, ("lock",))
    for position, job_id in enumerate((4, 2, 6, 3, 5), 10):
        queues.join(job_id, ("default", "t", 0), position)
    queues.leave(3)
    queues.forget(6)
    queues.check()
    (record,) = queues.records_in_parts()
    assert [row[0] for row in msgpack.decode(msgpack.encode(record))] == [1, 3, 4, 2, 5]


def test_a_sequence_is_read_across_its_pages() -> None:
    records = rows_of_sequence(deque(range(2_500)))
    assert msgpack.decode(msgpack.encode([*chain.from_iterable(records)])) == [*range(2_500)]


def test_the_positions_of_values_are_found() -> None:
    rows = {n: [n] for n in range(5_000)}
    for n in range(0, 5_000, 3):
        del rows[n]
    positions = ValuePositions(rows)
    assert [positions[id(row)] for row in rows.values()] == [*range(len(rows))]


@pytest.mark.real
def test_a_reader_of_large_rows_ends_after_one_record() -> None:
    records = rows_of_dict(SortedDict({-n: bytes([n]) * 30_000 for n in range(6)}))
    sent = encode_in_readers(1, records, lambda rows: msgpack.encode((os.getpid(), rows)))
    rows_by_pid = dict(map(msgpack.decode, sent))
    assert [[row[0] for row in rows] for rows in rows_by_pid.values()] == [[5, 4], [3, 2], [1, 0]]


def test_expired_jobs_move_to_disk_although_no_command_has_their_size(tmp_path: Path) -> None:
    state, spiller = State(), Spiller(tmp_path)
    spiller.set_budget(MIB)
    state.level = HIGHEST_LEVEL
    state.switch_off_fast_paths()
    group = c.JobGroup(JobSpec("t"), [b"{}"] * 1_000, expires_at_ms=2_000)
    run(state, c.SubmitJobs([group]))
    apply(state, c.Batch(1, 5_000, []))
    spiller.spill_now(state, 0)
    assert len(state.tables.dead) == 1_000 and spiller.live_bytes


def test_the_charge_covers_jobs_with_keys_that_fail(tmp_path: Path) -> None:
    state, spiller, ids = State(), Spiller(tmp_path), [*range(1, 2_001)]

    def needed() -> float:
        spiller.spill_now(state, 1 << 30)
        sizes = run_to_end(measure_state(state)).by_kind.values()
        charge = run_to_end(measure_charges(state)).total_bytes(state)
        return charge + sum(size.memory for size in sizes)

    worker = c.RegisterWorker(WorkerSpec("host", 2_000, ("*",), ()))
    group = c.JobGroup(JobSpec("t"), [b'{"n":%d}' % n for n in ids], expires_at_ms=10**9)
    run(state, c.RaiseLevel(HIGHEST_LEVEL), worker)
    run(state, c.SubmitJobs([group]), KeyColumns(("customer",), [["c"] * len(ids)]))
    at_admission = needed()
    for attempt, retry_at_ms in ((1, 1_000), (2, 0)):
        error = {"error_type": "E", "error_message": "no", "log": "line\n" * 40}
        failures = [
            c.JobFailure(
                job_id=n, attempt=attempt, outcome="failed", retry_at_ms=retry_at_ms, **error
            )
            for n in ids
        ]
        run(state, c.AssignJobs(1, ids), c.FailJobs(1, failures))
        assert needed() < 1.1 * at_admission


@pytest.mark.parametrize(("expires_at_ms", "bytes_per_job"), [(0, 0), (10**9, 80)])
def test_a_plain_job_is_charged_only_for_a_time_limit(
    expires_at_ms: int, bytes_per_job: int
) -> None:
    state, payloads = State(), [b'{"order":%d}' % n for n in range(10_000, 13_000)]
    group = c.JobGroup(JobSpec("t"), payloads, expires_at_ms=expires_at_ms)
    run(state, c.RaiseLevel(HIGHEST_LEVEL), c.SubmitJobs([group]))
    charge = run_to_end(measure_charges(state)).total_bytes(state)
    assert charge / len(payloads) == pytest.approx(bytes_per_job, abs=2)


@pytest.mark.real
def test_readers_write_the_same_snapshot() -> None:
    state = backlog(2_500)
    run(state, c.RegisterWorker(WorkerSpec("host", 2_000, ("*",), ())))
    run(state, c.SubmitJobs([c.JobGroup(JobSpec("t"), [b"{}"] * 2_000)]))
    run(state, c.AssignJobs(1, [*range(2_501, 4_001)]))
    loaded = snapshot.load(snapshot.dump(state, partial(encode_in_readers, 1)))
    assert [*snapshot.dump(loaded)] == [*snapshot.dump(snapshot.load(snapshot.dump(state)))]


@pytest.mark.real
@pytest.mark.parametrize(("allowance", "readers"), [(1, (30, 30)), (1 << 40, (3, 1))])
def test_a_reader_ends_when_it_has_copied_its_allowance(
    allowance: int, readers: tuple[int, int]
) -> None:
    records = DictRecords(
        [dict.fromkeys(range(n, n + 1_500)) for n in (0, 1_500)], lambda rows: [rows]
    )
    pids = [*encode_in_readers(allowance, records, lambda _: b"%d" % os.getpid())]
    assert (len(pids), len({*pids})) == readers


@pytest.mark.real
@pytest.mark.parametrize("fault", ["killed", "bad sector"])
def test_a_reader_that_fails_fails_the_snapshot(fault: str) -> None:
    def records(_rows: object) -> Iterator[bytes]:
        yield b"first"
        if fault == "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        raise OSError(fault)

    with pytest.raises(OSError, match=fault):
        [*encode_in_readers(1, DictRecords([{1: None}], records), bytes)]


@pytest.mark.parametrize(
    ("sizes", "seconds"),
    [
        ([60 * n for n in range(30)], 5_000),
        ([60 * n for n in range(4)], None),
        ([0] * 25 + [900] * 5, None),
        ([10_000 + n % 17 for n in range(34)], None),
    ],
    ids=["steady", "too short", "one burst", "noise"],
)
def test_only_steady_growth_predicts_a_full_node(sizes: list[int], seconds: int | None) -> None:
    trend = Trend()
    for minute, size in enumerate(sizes):
        trend.note(minute * 60_000, size)
    assert trend.seconds_until_used(5_000) == seconds


def test_only_what_a_snapshot_has_compressed_counts_as_compressible() -> None:
    forecast = SnapshotForecast()
    assert forecast.size(10, 1_000, snapshot_index=0, snapshot_bytes=0) == 1_000
    assert forecast.size(20, 1_300, snapshot_index=11, snapshot_bytes=100) == 400
    assert forecast.size(30, 50, snapshot_index=11, snapshot_bytes=100) == 50


def test_the_kept_log_yields_before_the_history_as_the_state_grows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: (100 * MIB, 8 * MIB, 92 * MIB))
    (tmp_path / "history.sqlite").write_bytes(os.urandom(8 * MIB))
    budgets, found = Budgets(0, tmp_path, MIB), []
    assert budgets.history_bytes == budgets.kept_log_bytes == UNLIMITED
    for state_mib in (0, 10, 20):
        budgets.next_snapshot_bytes = state_mib * MIB
        budgets.measure()
        found.append((round(budgets.kept_log_bytes / MIB), round(budgets.history_bytes / MIB)))
    assert found == [(51, 59), (0, 3), (0, 0)]


def test_the_history_yields_to_a_snapshot_from_the_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: (100 * MIB, 48 * MIB, 52 * MIB))
    (tmp_path / "history.sqlite").write_bytes(os.urandom(8 * MIB))
    budgets = Budgets(0, tmp_path, MIB)
    store = SnapshotStore(OS_FILES, tmp_path, b"cluster", budgets)
    for size_mib, yields in ((50, False), (70, False), (55, True)):
        budgets.measure()
        assert store.free_bytes(size_mib * MIB) == 52 * MIB
        budgets.measure()
        assert (budgets.history_bytes < 8 * MIB) == yields


def test_an_interim_snapshot_takes_no_space_from_anything_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    budgets = Budgets(0, tmp_path, MIB)
    store = SnapshotStore(OS_FILES, tmp_path / "snapshots", b"cluster", budgets)
    store.folder.mkdir()

    def usage(_: Path) -> tuple[int, int, int]:
        used = sum(path.stat().st_blocks * 512 for path in store.folder.iterdir())
        return 100 * MIB, used, 100 * MIB - used

    monkeypatch.setattr("shutil.disk_usage", usage)
    without = budgets.measure()
    store.interim_path.write_bytes(os.urandom(2 * MIB))
    assert budgets.measure() == without
    assert store.free_bytes(99 * MIB) == 100 * MIB
