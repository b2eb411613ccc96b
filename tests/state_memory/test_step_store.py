"""Tests that a replica with its step results on disk equals one that has them in memory."""

import asyncio
import errno
import os
import random
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from cluster.actors.durable_step_backpressure import StepCapacity
from cluster.machine import commands as c
from cluster.machine import invariants, snapshot
from cluster.machine.apply import apply
from cluster.machine.base.command_results import PerJobCodes, Rejected
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import HIGHEST_LEVEL, LEVEL_12
from cluster.machine.reducers.attempts.failed_attempts import cancellation_reason
from cluster.machine.reducers.before_images import recording
from cluster.machine.reducers.durable.cleanup_on_cancel import begin_clean_up
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import AdvanceFunctions, Save
from cluster.machine.stored.durable.rows import CLEAN_UP, Record
from cluster.machine.stored.durable.tables import functions as durable_functions
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.undo import tables as undo_log
from cluster.machine.stored.undo.commands import BeginUndo, Undo
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.settings import Settings
from cluster.state_memory import spilling
from cluster.state_memory.spilling import Spiller
from cluster.utils import scratch_files
from cluster.utils.scratch_files import SpilledBytes

JOBS = range(1, 41)


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(spilling, "RESIDENT_BYTES", 1)
    monkeypatch.setattr(spilling, "GARBAGE_BYTES_MIN", 1_000)
    monkeypatch.setattr(scratch_files, "FILE_BYTES", 20_000)


class Replicas:
    """`state` has a store, and `plain` has none."""

    def __init__(self, folder: Path, level: int = HIGHEST_LEVEL) -> None:
        self.state, self.plain, self.store = State(), State(), Spiller(folder)
        self.rng, self.number = random.Random(1), 0
        self.tell(c.RaiseLevel(level))
        self.tell(c.RegisterWorker(WorkerSpec("w", 100, ("*",), ())))
        self.tell(c.SubmitJobs([c.JobGroup(JobSpec("task"), [b"1"] * len(JOBS))]))
        self.tell(c.AssignJobs(1, [*JOBS]))

    def tell(self, command: c.Command) -> object:
        entry = c.encode_batch(c.Batch(1, 1_000, [command]))
        (result,), _ = apply(self.state, c.decode_batch(entry))
        assert apply(self.plain, c.decode_batch(entry))[0] == [result]
        self.store.end_generation(self.state)
        self.store.end_generation(self.state)  # The values of this command are now due.
        return result

    def save(self, size: int = 1_000) -> object:
        self.number += 1
        name = b"%d" % self.number
        saves = [Save(i, 1, self.number, Record(name, 0, self.rng.randbytes(size))) for i in JOBS]
        return self.tell(AdvanceFunctions(1, [*saves]))

    async def settle(self) -> None:
        await self.store.idle()
        invariants.check_invariants(self.state)
        assert self.state.digest == self.plain.digest
        assert [*snapshot.dump(self.state)] == [*snapshot.dump(self.plain)]

    @property
    def disk_bytes(self) -> float:
        return self.store.gauges()["quorate_step_results_disk_bytes"]


def effects_of(state: State) -> Effects:
    return apply(state, c.Batch(1, 1_000, []))[1]


def kinds(state: State) -> set[type]:
    rows = state.tables.functions.by_job.values()
    return {type(record.value) for row in rows for record in row.records}


async def test_large_values_leave_memory_and_a_snapshot_has_them(tmp_path: Path) -> None:
    replicas = Replicas(tmp_path)
    replicas.save()
    await asyncio.sleep(0)  # The next records arrive while these are written.
    replicas.save()
    await replicas.settle()
    assert kinds(replicas.state) == {SpilledBytes}
    loaded = snapshot.load(snapshot.dump(replicas.state), spill=Spiller(tmp_path).spill_now)
    assert kinds(loaded) == {SpilledBytes}
    assert [*snapshot.dump(loaded)] == [*snapshot.dump(replicas.plain)]


async def test_small_values_stay_in_memory(tmp_path: Path) -> None:
    replicas = Replicas(tmp_path)
    replicas.save(100)
    await replicas.settle()
    assert (kinds(replicas.state), replicas.disk_bytes) == ({bytes}, 0)


async def test_a_row_that_is_rewritten_during_a_write_keeps_its_new_records(tmp_path: Path) -> None:
    replicas = Replicas(tmp_path)
    replicas.save()
    await asyncio.sleep(0)
    for state in (replicas.state, replicas.plain):
        functions = state.tables.functions
        functions.put_records(functions.by_job[1], (Record(b"0", 0, b"n" * 500),))
    replicas.tell(AdvanceFunctions(1, []))
    await replicas.settle()
    assert kinds(replicas.state) == {SpilledBytes}


class RetainingExecutor(ThreadPoolExecutor):
    """A pool's thread keeps the arguments and the result of a call for a moment after it has
    reported the result. This pool keeps them forever."""

    def __init__(self) -> None:
        super().__init__()
        self.retained: list[object] = []

    def submit(self, function: Callable[..., object], /, *args: object) -> Future[object]:
        future = super().submit(function, *args)
        self.retained += [function, args, future]
        return future


async def test_the_space_of_finished_functions_returns(tmp_path: Path) -> None:
    asyncio.get_running_loop().set_default_executor(RetainingExecutor())
    replicas = Replicas(tmp_path)
    for _ in range(5):
        replicas.save()
        await replicas.settle()
    before = replicas.disk_bytes
    replicas.tell(c.CompleteJobs(1, [*JOBS[3:]], [1] * len(JOBS[3:])))
    replicas.tell(c.CompleteJobs(1, [3], [1]))  # The effects of the first held its records.
    await replicas.settle()
    assert replicas.disk_bytes < before / 3
    replicas.tell(c.CompleteJobs(1, [1, 2], [1, 1]))
    await replicas.settle()
    assert replicas.disk_bytes == 0


@pytest.mark.parametrize("room", [undo_log.BYTES_MAX, 30_000])
async def test_cancelled_functions_come_back_with_their_results_as_far_as_undo_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, room: int
) -> None:
    monkeypatch.setattr(undo_log, "BYTES_MAX", room)
    monkeypatch.setattr(recording, "PAGE_BYTES", 10_000)
    replicas = Replicas(tmp_path)
    replicas.save()
    replicas.tell(c.ReleaseJobs(1, [*JOBS], [1] * len(JOBS)))
    await replicas.settle()
    saved = {i: row.records for i, row in replicas.plain.tables.functions.by_job.items()}
    replicas.tell(BeginUndo("cancel"))
    log = replicas.state.tables.undo_log
    (undo_id,) = log.entries
    replicas.tell(c.CancelJobs([*JOBS], undo_id=undo_id))
    await replicas.settle()
    for page in log.restorable_pages(undo_id):
        replicas.tell(Undo(undo_id, page.number))
    await replicas.settle()
    entry, back = log.entries[undo_id], replicas.state.tables.functions.by_job
    assert (entry.jobs, entry.lost > 0) == (len(JOBS), room == 30_000)
    assert len(back) == len(JOBS) - entry.lost > 0
    assert all(row.records == saved[job_id] for job_id, row in back.items())


@pytest.mark.parametrize("action", ["cancel", "replay", "purge"])
async def test_many_small_step_results_fill_several_undo_pages(tmp_path: Path, action: str) -> None:
    """A page is encoded in memory, and one page for all functions could exceed its limit."""
    replicas = Replicas(tmp_path)
    for _ in range(150):
        replicas.save(size=250)
    if action != "cancel":
        failures = [c.JobFailure(i, 1, "Error", "it broke", 0) for i in JOBS]
        replicas.tell(c.FailJobs(1, failures))
    replicas.tell(BeginUndo(action))
    log = replicas.plain.tables.undo_log
    (undo_id,) = log.entries
    command = {"cancel": c.CancelJobs, "replay": c.RetryJobs, "purge": c.PurgeDead}[action]
    replicas.tell(command([*JOBS], undo_id=undo_id))
    await replicas.settle()
    assert log.entries[undo_id].jobs == len(JOBS)
    assert max(page.size for page in log.pages[undo_id].values()) < undo_log.PAGE_BYTES


async def test_a_full_disk_is_reported_once_and_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    replicas = Replicas(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "pwrite", full)
        for _ in range(3):
            replicas.save()
            await replicas.settle()
        patch.setattr(spilling, "UNWRITTEN_BYTES_MAX", 1_000)
        with pytest.raises(OSError, match="Free space"):
            snapshot.load(snapshot.dump(replicas.state), spill=Spiller(tmp_path).spill_now)
    assert kinds(replicas.state) == {bytes}
    assert caplog.text.count("No space left") == 1
    replicas.save()
    await replicas.settle()
    assert kinds(replicas.state) == {SpilledBytes}


async def test_a_replay_that_outruns_the_disk_waits_for_it(tmp_path: Path) -> None:
    replicas = Replicas(tmp_path)
    replicas.save()
    assert kinds(replicas.state) == {bytes}
    replicas.store.end_generation(replicas.state)
    replicas.store.end_generation(replicas.state)
    assert kinds(replicas.state) == {SpilledBytes}
    await replicas.settle()


@pytest.mark.parametrize("level", [LEVEL_12 - 1, LEVEL_12])
async def test_large_values_have_their_own_limit_from_level_12_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, level: int
) -> None:
    monkeypatch.setattr(durable_functions, "BYTES_MAX", 50_000)
    monkeypatch.setattr(durable_functions, "LARGE_BYTES_MAX", 80_000)
    replicas = Replicas(tmp_path, level)
    first, second = replicas.save(), replicas.save()
    assert isinstance(first, PerJobCodes)
    assert isinstance(second, PerJobCodes)
    assert (Rejected.FULL in first.codes) == (level < LEVEL_12)
    assert Rejected.FULL in second.codes
    await replicas.settle()


async def test_the_machine_reads_a_long_reason_for_a_cancellation_back(tmp_path: Path) -> None:
    replicas, reason = Replicas(tmp_path), "why " * 100
    replicas.tell(AdvanceFunctions(1, [Save(1, 1, 1, Record(b"0", CLEAN_UP))]))
    for state in (replicas.state, replicas.plain):
        assert begin_clean_up(state, state.tables.jobs.rows_of([1])[0], reason, effects_of(state))
    replicas.save()
    await replicas.settle()
    assert isinstance(replicas.state.tables.functions.by_job[1].records[1].value, SpilledBytes)
    assert cancellation_reason(replicas.state, replicas.state.tables.jobs.rows_of([1])[0]) == reason


async def test_a_cancelled_function_may_clean_up_when_others_wait_for_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.actors.durable_step_backpressure.PERMITS_MAX", 0)
    replicas = Replicas(tmp_path)
    state = replicas.state
    replicas.save(21_000)
    replicas.tell(AdvanceFunctions(1, [Save(1, 1, 2, Record(b"0", CLEAN_UP))]))
    assert StepCapacity(lambda: state, Settings()).pause_seconds(1) == 0
    room = StepCapacity(lambda: state, Settings(step_results_max_mb=1))
    assert room.pause_seconds(1) > 0
    begin_clean_up(state, state.tables.jobs.rows_of([1])[0], "stop", effects_of(state))
    assert (room.pause_seconds(1), room.pause_seconds(2) > 0) == (0, True)
    await replicas.store.idle()


async def test_permits_pass_on_and_stop_before_the_state_machines_limits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.actors.durable_step_backpressure.PERMITS_MAX", 1)
    replicas = Replicas(tmp_path)
    replicas.save(21_000)
    room = StepCapacity(lambda: replicas.state, Settings(step_results_max_mb=1))
    assert room.pause_seconds(2, takes_permit=False) > 0
    assert (room.pause_seconds(1), room.pause_seconds(2) > 0) == (0, True)
    monkeypatch.setattr("cluster.actors.durable_step_backpressure.PERMIT_IDLE_MS", 0)
    assert room.pause_seconds(2) == 0
    for limit in ("BYTES_MAX", "LARGE_BYTES_MAX"):
        with monkeypatch.context() as patch:
            patch.setattr(f"cluster.machine.stored.durable.tables.functions.{limit}", 32 << 20)
            assert room.pause_seconds(2) > 0
    await replicas.store.idle()
