"""The steps of finished durable functions are part of a backup with history."""

import tracemalloc
from contextlib import closing
from io import BytesIO
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock
from zlib import crc32

import pytest
from backup_rig import FLAGS, write_backup
from msgspec import msgpack

from cluster.backup import open_backup_file
from cluster.backup.__main__ import main
from cluster.backup.errors import BackupError
from cluster.backup.job_history_backup import LENGTH, read_steps
from cluster.backup.log_archive import LogArchiveWriter
from cluster.backup.manifest import STATE
from cluster.backup.node_interface import BackupSource
from cluster.backup.take_backup import create_backup, write_file
from cluster.clock import ManualClock
from cluster.history import History
from cluster.history.sqlite_store import HistoryDatabase
from cluster.history.step_journals import StoredSteps
from cluster.machine import commands as c
from cluster.machine.apply import apply
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import AdvanceFunctions, Save
from cluster.machine.stored.durable.rows import Record
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec

JOBS = [1, 2, 3, 4]


def completion(*job_ids: int) -> c.Batch:
    return c.Batch(3, 2_000, [c.CompleteJobs(1, [*job_ids], [1] * len(job_ids))])


@pytest.fixture
async def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Jobs 1 and 2 complete before the snapshot, job 3 while the backup is taken, and job 4 after
    it. The archived log has the completions of jobs 3 and 4."""
    monkeypatch.setattr("cluster.history.step_journals.PAGE_ROWS", 1)
    state, history = State(), History.open(tmp_path / "h.sqlite", 0, ManualClock(2_000))
    commands = [
        c.RaiseLevel(HIGHEST_LEVEL),
        c.RegisterWorker(WorkerSpec("w", 8, ("*",), ())),
        c.SubmitJobs([c.JobGroup(JobSpec("task", max_retries=1), [b"1"] * len(JOBS))]),
        c.AssignJobs(1, JOBS),
        AdvanceFunctions(1, [Save(i, 1, 1, Record(b'"plan"', 0, b"%d" % i)) for i in JOBS]),
    ]
    apply(state, c.Batch(3, 1_000, commands))
    log = LogArchiveWriter(tmp_path / "kept")
    for index, batch in enumerate([completion(1, 2), completion(3), completion(4)], 2):
        _, effects = apply(state, batch)
        log.append([(index, state.digest, c.encode_batch(batch))])
        if index < 4:
            history.step_journals.add(effects.functions_ended, state.now_ms)
            history.add(index, effects.jobs_finished)
        if index == 2:
            write_backup(tmp_path / "bare.tar", state, index)
    log.close()
    with open_backup_file(tmp_path / "bare.tar") as bundle, bundle.open(STATE) as file:
        (tmp_path / "snap").write_bytes(file.read())
    newest = SimpleNamespace(path=tmp_path / "snap")
    consensus = SimpleNamespace(snapshot_now=AsyncMock(), newest_snapshot=newest)
    source = BackupSource(cast(Any, consensus), history, "n", "1")
    write_file(await create_backup(source, state, 2_000, with_history=True), tmp_path / "b.tar")
    await history.close()
    return tmp_path


def restored_steps(folder: Path, *flags: str) -> list[bytes]:
    data = folder / "data"
    assert main(["restore", str(folder / "b.tar"), *flags, "--", *FLAGS, "--data", str(data)]) == 0
    with closing(HistoryDatabase(data / "history.sqlite")) as store:
        found = filter(None, map(store.step_journal, JOBS))
        return [function.records[0].value for function in found]


async def test_a_restore_has_the_steps_of_the_jobs_that_had_finished(folder: Path) -> None:
    assert main(["verify", str(folder / "b.tar")]) == 0
    assert restored_steps(folder) == [b"1", b"2"]


async def test_the_kept_log_adds_the_steps_of_later_jobs(folder: Path) -> None:
    assert restored_steps(folder, "--log", str(folder / "kept")) == [b"1", b"2", b"3", b"4"]


def test_a_large_journal_is_read_from_a_backup_without_holding_it(tmp_path: Path) -> None:
    journal = Random(1).randbytes(4 << 20)
    record = msgpack.encode([StoredSteps(1, "default", 9, memoryview(journal))])
    (tmp_path / "steps").write_bytes(2 * (LENGTH.pack(len(record)) + record))
    tracemalloc.start()
    try:
        with (tmp_path / "steps").open("rb") as file:
            sums = [crc32(row.compressed) for (row,) in read_steps(file, tmp_path)]
        assert tracemalloc.get_traced_memory()[1] < len(journal) // 2
    finally:
        tracemalloc.stop()
    assert sums == [crc32(journal)] * 2
    with pytest.raises(BackupError, match="unreadable"):
        next(read_steps(BytesIO(LENGTH.pack(len(record)) + record[:-1]), tmp_path))
