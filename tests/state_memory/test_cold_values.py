"""Tests that a replica with jobs, dead letters and events on disk equals one without."""

import asyncio
import errno
import os
import random
import tracemalloc
from pathlib import Path

import pytest

from cluster.history.job_rows_to_records import FinishedBatch, to_history_record
from cluster.insight.replay.upgrade_rehearsal import diff_states
from cluster.machine import commands as c
from cluster.machine import invariants, snapshot, views
from cluster.machine.apply import apply
from cluster.machine.cold_fields import all_fields
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LEVEL_12
from cluster.machine.reducers.jobs.checkpoints import checkpoint_of
from cluster.machine.state import State
from cluster.machine.stored.hooks.commands import SendEvent
from cluster.machine.stored.jobs.commands import NoteJobs, SaveCheckpoints
from cluster.machine.stored.jobs.rows import JobChanges, JobSpec
from cluster.machine.stored.jobs.tables.notes import Notes, Search
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.state_memory import spilling
from cluster.state_memory.bounded_copying import ForkBrake
from cluster.state_memory.spilling import Spiller
from cluster.utils import scratch_files
from cluster.vitals import Vitals


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spilling, "RESIDENT_BYTES", 0)
    monkeypatch.setattr(spilling, "GARBAGE_BYTES_MIN", 20_000)
    monkeypatch.setattr(scratch_files, "FILE_BYTES", 50_000)


def resident(state: State) -> set[str]:
    """Return the names of the fields that have a large value in memory."""
    values = [(name, getattr(row, name)) for row, name in filter(None, all_fields(state))]
    return {
        name
        for name, value in values
        if isinstance(value, list | tuple) or (isinstance(value, bytes | str) and len(value) > 256)
    }


class Replicas:
    """`state` has a spiller, and `plain` has none."""

    def __init__(self, folder: Path, level: int = HIGHEST_LEVEL) -> None:
        self.state, self.plain, self.spiller = State(), State(), Spiller(folder)
        self.rng = random.Random(1)
        self.tell(c.RaiseLevel(level))
        self.tell(c.RegisterWorker(WorkerSpec("w", 1_000, ("*",), ())))

    def tell(self, *commands: c.Command) -> None:
        entry = c.encode_batch(c.Batch(1, 1_000, [*commands]))
        outcomes = []
        for state in (self.state, self.plain):
            results, effects = apply(state, c.decode_batch(entry))
            if ended := effects.jobs_finished:
                batch = FinishedBatch.of([(1, ended)])
                assert batch.cold_bytes(0, len(ended)) >= 600 * len(ended)
                column = batch.values(0, len(ended))["payload"]
                assert scratch_files.SpilledBytes not in map(type, column)
            outcomes.append(repr((results, [to_history_record(each, 1) for each in ended])))
        assert outcomes[0] == outcomes[1]
        self.spiller.end_generation(self.state)

    def submit(self, count: int, *, as_rows: bool, size: int = 600) -> list[int]:
        ids = [*range(self.state.next_job_id, self.state.next_job_id + count)]
        payloads = [self.rng.randbytes(size + job_id % 3) for job_id in ids]
        keys = [*map(str, ids)] if as_rows else None
        notes = [Notes(metadata={"order": str(job_id)}).text for job_id in ids]
        self.tell(
            c.SubmitJobs([c.JobGroup(JobSpec("task"), payloads, unique_keys=keys)]),
            NoteJobs(notes, [*range(1, count + 1)]),
        )
        return ids

    def fail(self, ids: list[int], *, retries: bool) -> None:
        self.tell(c.AssignJobs(1, ids))
        failures = [
            c.JobFailure(
                i, self.plain.tables.jobs[i].attempt, "OSError", f"{i} refusé " * 40,
                int(retries), log="ü" + self.rng.randbytes(1_000).hex(),
            )
            for i in ids
        ]  # fmt: skip
        self.tell(c.FailJobs(1, failures))

    def save_checkpoints(self, ids: list[int]) -> dict[int, bytes]:
        self.tell(c.AssignJobs(1, ids))
        saved = {job_id: self.rng.randbytes(4_000) for job_id in ids}
        attempts = [self.plain.tables.jobs[job_id].attempt for job_id in ids]
        self.tell(SaveCheckpoints(1, ids, attempts, [*saved.values()]))
        return saved

    async def settle(self) -> set[str]:
        """Let all values grow old, compare the replicas, and return what stays in memory."""
        await self.spiller.idle()
        self.spiller.end_generation(self.state)
        await self.spiller.idle()
        invariants.check_invariants(self.state)
        assert self.state.digest == self.plain.digest
        assert [*snapshot.dump(self.state)] == [*snapshot.dump(self.plain)]
        for job_id in range(self.state.next_job_id):
            assert repr(views.job(self.state, job_id)) == repr(views.job(self.plain, job_id))
        return resident(self.state)


@pytest.mark.parametrize("level", [LEVEL_12, HIGHEST_LEVEL])
@pytest.mark.parametrize("as_rows", [True, False])
async def test_jobs_stay_on_disk_through_failures_replays_and_undo(
    tmp_path: Path, as_rows: bool, level: int
) -> None:
    replicas = Replicas(tmp_path, level)
    ids = replicas.submit(64, as_rows=as_rows)
    dead, done, waiting = ids[:20], ids[20:40], ids[40:]
    replicas.tell(SendEvent("paid", b"1" * 2_000, 60_000))
    assert not await replicas.settle()
    for retries in (True, True, False):
        replicas.fail(dead, retries=retries)
        assert not await replicas.settle()
    replicas.tell(c.AssignJobs(1, done))
    replicas.tell(c.CompleteJobs(1, done, [1] * len(done)))
    log = replicas.state.tables.undo_log
    for command, jobs in ((c.RetryJobs, dead), (c.PurgeDead, dead), (c.CancelJobs, waiting[:20])):
        replicas.tell(BeginUndo("bulk"))
        undo_id = max(log.entries)
        replicas.tell(command(jobs, undo_id=undo_id))
        assert not await replicas.settle()
        loaded = snapshot.load(snapshot.dump(replicas.state), spill=Spiller(tmp_path).spill_now)
        assert not resident(loaded)
        assert [*snapshot.dump(loaded)] == [*snapshot.dump(replicas.plain)]
        for page in log.restorable_pages(undo_id):
            replicas.tell(Undo(undo_id, page.number))
        assert not await replicas.settle()
        assert ([*replicas.state.tables.dead], sorted(replicas.state.tables.jobs)) == (
            dead,
            waiting,
        )
    replicas.tell(c.RetryJobs(dead, changes=JobChanges(b"2" * 500)))
    assert not await replicas.settle()


def checkpoints_on_disk(state: State) -> dict[int, bytes]:
    rows = filter(None, [checkpoint_of(state, job_id) for job_id in range(state.next_job_id)])
    return {row.job_id: bytes(row.state) for row in rows if type(row.state) is not bytes}


@pytest.mark.parametrize("level", [LEVEL_12, HIGHEST_LEVEL])
async def test_checkpoints_stay_on_disk_through_retries_restarts_and_undo(
    tmp_path: Path, level: int
) -> None:
    replicas = Replicas(tmp_path, level)
    ids = replicas.submit(3, as_rows=True)
    for attempt, retry_at_ms in ((1, 1), (2, 0)):
        saved = replicas.save_checkpoints(ids)
        replicas.tell(c.FailJobs(1, [c.JobFailure(i, attempt, "E", "", retry_at_ms) for i in ids]))
        await replicas.settle()
        assert checkpoints_on_disk(replicas.state) == saved
    loaded = snapshot.load(snapshot.dump(replicas.state), spill=Spiller(tmp_path).spill_now)
    assert checkpoints_on_disk(loaded) == saved
    log = replicas.state.tables.undo_log
    replicas.tell(BeginUndo("bulk"))
    undo_id = max(log.entries)
    replicas.tell(c.PurgeDead(ids, undo_id=undo_id))
    assert not replicas.state.tables.checkpoints
    for page in log.restorable_pages(undo_id):
        replicas.tell(Undo(undo_id, page.number))
    await replicas.settle()
    assert checkpoints_on_disk(replicas.state) == saved


async def test_repeating_a_checkpoint_that_is_on_disk_is_no_progress(tmp_path: Path) -> None:
    replicas = Replicas(tmp_path)
    saved = replicas.save_checkpoints(replicas.submit(2, as_rows=True))
    await replicas.settle()
    assert checkpoints_on_disk(replicas.state) == saved
    replicas.tell(c.ReleaseJobs(1, [1, 2], [1, 1]), c.AssignJobs(1, [1, 2]))
    replicas.tell(SaveCheckpoints(1, [1, 2], [2, 2], [saved[1], saved[2][::-1]]))
    await replicas.settle()
    table = replicas.state.tables.checkpoints
    assert [table.was_advanced_by(job_id, 2) for job_id in (1, 2)] == [False, True]


async def test_a_checkpoint_that_changes_during_a_write_is_kept(tmp_path: Path) -> None:
    replicas = Replicas(tmp_path)
    replicas.save_checkpoints(replicas.submit(2, as_rows=True))
    await replicas.spiller.idle()
    replicas.spiller.end_generation(replicas.state)
    await asyncio.sleep(0)
    replicas.tell(SaveCheckpoints(1, [1, 2], [1, 1], [b"1" * 4_000, b""]))
    await replicas.settle()
    assert checkpoints_on_disk(replicas.state) == {1: b"1" * 4_000}


async def test_a_few_checkpoints_do_not_hold_the_space_of_the_rest(tmp_path: Path) -> None:
    replicas = Replicas(tmp_path)
    ids = replicas.submit(20, as_rows=True)
    saved = replicas.save_checkpoints(ids)
    await replicas.settle()
    before = replicas.spiller.disk_bytes
    replicas.tell(c.CompleteJobs(1, ids[1:], [1] * 19))
    await replicas.settle()
    assert checkpoints_on_disk(replicas.state) == {1: saved[1]}
    assert replicas.spiller.disk_bytes < before / 5


async def test_a_job_that_ends_within_a_generation_is_never_written(tmp_path: Path) -> None:
    replicas = Replicas(tmp_path)
    ids = replicas.submit(10, as_rows=True)
    await replicas.spiller.idle()
    assert (resident(replicas.state), replicas.spiller.disk_bytes) == ({"payload"}, 0)
    replicas.tell(c.CancelJobs(ids))
    await replicas.settle()
    assert replicas.spiller.disk_bytes == 0


async def test_an_attempt_that_ends_during_a_write_is_kept(tmp_path: Path) -> None:
    replicas = Replicas(tmp_path)
    ids = replicas.submit(10, as_rows=True)
    replicas.fail(ids, retries=True)
    replicas.spiller.end_generation(replicas.state)
    await asyncio.sleep(0)
    replicas.fail(ids, retries=False)
    assert not await replicas.settle()


@pytest.mark.parametrize("as_rows", [True, False])
async def test_a_few_survivors_do_not_hold_the_space_of_the_rest(
    tmp_path: Path, as_rows: bool
) -> None:
    replicas = Replicas(tmp_path)
    ids = replicas.submit(200, as_rows=as_rows)
    replicas.fail(ids[:100], retries=False)
    await replicas.settle()
    before = replicas.spiller.disk_bytes
    for part, bytes_max in (([i for i in ids if i % 20], before / 5), (ids, 0)):
        replicas.tell(c.PurgeDead(part))
        replicas.tell(c.CancelJobs(part))
        assert not await replicas.settle()
        assert replicas.spiller.disk_bytes <= bytes_max


async def test_compaction_waits_while_a_snapshot_would_copy_the_rows(tmp_path: Path) -> None:
    replicas, brake = Replicas(tmp_path), ForkBrake(Vitals())
    replicas.spiller.until_allowed = brake.until_off
    ids = replicas.submit(200, as_rows=True)
    await replicas.settle()
    before, brake.is_on = replicas.spiller.disk_bytes, True
    replicas.tell(c.CancelJobs([i for i in ids if i % 20]))
    settled = asyncio.create_task(replicas.settle())
    await asyncio.sleep(60)
    assert not settled.done() and replicas.spiller.disk_bytes > before / 2
    brake.is_on = False
    await settled
    assert replicas.spiller.disk_bytes <= before / 5


async def test_values_wait_in_memory_while_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fill_up(descriptor: int, data: bytes, offset: int) -> int:
        pwrite(descriptor, data[:100], offset)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    replicas, pwrite = Replicas(tmp_path), os.pwrite
    ids = replicas.submit(20, as_rows=True)
    await replicas.settle()
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", fill_up)
        replicas.submit(20, as_rows=False)
        replicas.fail(ids, retries=False)
        assert await replicas.settle() == {"payloads", "letters", "texts"}
    assert not await replicas.settle()


async def test_a_snapshot_loads_without_holding_its_payloads(tmp_path: Path) -> None:
    replicas = Replicas(tmp_path)
    replicas.submit(6_000, as_rows=True, size=10_000)
    replicas.spiller.close()
    records = [*snapshot.dump(replicas.plain)]
    tracemalloc.start()
    try:
        snapshot.load(records, spill=Spiller(tmp_path).spill_now)
        assert tracemalloc.get_traced_memory()[1] < sum(map(len, records)) / 2
    finally:
        tracemalloc.stop()


async def test_a_compressed_snapshot_is_smaller_and_loads_the_same_state(tmp_path: Path) -> None:
    replicas = Replicas(tmp_path)
    replicas.fail(replicas.submit(40, as_rows=True), retries=False)
    await replicas.settle()
    plain = b"".join(snapshot.dump(replicas.plain))
    packed = b"".join(snapshot.dump(replicas.state, compresses=True))
    assert len(packed) < 0.7 * len(plain)
    assert b"".join(snapshot.dump(snapshot.load([packed]))) == plain
    with pytest.raises(ValueError, match="malformed"):
        snapshot.load([packed[:9_000] + bytes(8) + packed[9_008:]])


@pytest.mark.parametrize("as_rows", [True, False])
async def test_metadata_on_disk_is_found(tmp_path: Path, as_rows: bool) -> None:
    replicas = Replicas(tmp_path)
    replicas.submit(128, as_rows=as_rows)
    assert not await replicas.settle()
    notes = replicas.state.tables.job_notes
    assert bytes not in map(type, notes.by_job.values())
    assert [*notes.matching_ids(Search.of([("order", "70")], ()), 1_000)] == [[70]]


async def test_a_rehearsal_sees_no_difference_in_where_values_are(tmp_path: Path) -> None:
    replicas = Replicas(tmp_path)
    replicas.fail(replicas.submit(20, as_rows=True)[:10], retries=False)
    await replicas.settle()
    replicas.plain.epoch += 1
    assert len([*diff_states(replicas.state, replicas.plain)]) == 1
