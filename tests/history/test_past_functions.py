"""Tests that the history keeps the step journals of finished functions for some days."""

import errno
import tempfile
import tracemalloc
import zlib
from contextlib import closing
from io import BytesIO
from pathlib import Path
from random import Random
from unittest.mock import DEFAULT, Mock

import pytest
from msgspec import msgpack

from cluster.backup.job_history_backup import FrozenHistory, read_steps
from cluster.clock import ManualClock
from cluster.history import History
from cluster.history.record_types import HistoryError
from cluster.history.step_journals import RETENTION_MS, StoredSteps
from cluster.machine.stored.durable.rows import Function, Record
from tests.history.history_rig import job, lot, tidy

NOW_MS = 1_700_000_000_000


def saved(job_id: int) -> Function:
    return Function(job_id, (Record(b'"plan"', 0, b"%d" % job_id),), restarts=1, size=7)


async def test_a_step_journal_expires_or_is_erased_with_its_tenant(tmp_path: Path) -> None:
    clock = ManualClock(NOW_MS)
    history = History.open(tmp_path / "history.sqlite", 0, clock)
    queues = {1: "mail", 2: "red.mail", 3: "redder.mail", 4: "mail"}
    for job_id, queue in queues.items():
        if job_id == 4:
            clock.advance(RETENTION_MS // 2)
        (ended,) = rows = lot([job(job_id, job_id, queue=queue, finished_ms=clock.now_ms())])
        history.step_journals.add([(ended.job, saved(job_id))], clock.now_ms())
        assert await history.step_journals.find(job_id) == saved(job_id), (
            "it is not in the file yet"
        )
        history.add(job_id, rows)

    async def left() -> list[int]:
        return [job_id for job_id in queues if await history.step_journals.find(job_id) is not None]

    await history.flushed(4)
    assert (await left(), await history.step_journals.find(9)) == ([1, 2, 3, 4], None)
    await history.erase(4, "red", clock.now_ms())
    tidy(history)
    assert await left() == [1, 3, 4]
    clock.advance(RETENTION_MS // 2 + 60_000)
    tidy(history)
    assert await left() == [4]
    assert await history.lookup(1) is not None, "the job itself stays for longer"
    await history.close()


async def test_step_journals_beyond_the_buffer_limit_are_dropped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.history.step_journals.WAITING_BYTES_MAX", 10)
    history = History.open(tmp_path / "history.sqlite", 0, ManualClock(NOW_MS))
    rows = lot([job(1), job(2)])
    history.step_journals.add([(each.job, saved(each.job.id)) for each in rows], NOW_MS)
    assert await history.step_journals.find(2) is None
    history.add(1, rows)
    await history.flushed(1)
    history.step_journals.add([(rows[1].job, saved(2))], NOW_MS)
    assert await history.step_journals.find(2) == saved(2), "there is room again"
    await history.close()


async def test_a_function_that_ends_again_has_the_steps_of_its_last_end(tmp_path: Path) -> None:
    history = History.open(tmp_path / "history.sqlite", 0, ManualClock(NOW_MS))
    (ended,) = lot([job(1)])
    for steps in (saved(7), saved(8)):  # cancelled, undone and completed before the next write
        history.step_journals.add([(ended.job, steps)], NOW_MS)
    assert await history.step_journals.find_stored(2) is None
    for _ in ("in the buffer", "in the file"):
        assert await history.step_journals.find(1) == saved(8)
        for_peer = await history.step_journals.find_stored(1)
        assert for_peer is not None
        assert for_peer.function() == saved(8)
        await history.flushed(1)
    await history.close()


def large(job_id: int) -> Function:
    values = [Random(number).randbytes(250_000) for number in range(64)]
    records = tuple(
        Record(b"%d" % number, 0, value, number, NOW_MS, event="e" * number)
        for number, value in enumerate([*values, b"1"])
    )
    return Function(job_id, records, restarts=1, size=sum(each.size for each in records))


async def test_a_large_journal_is_written_read_and_backed_up_in_parts(tmp_path: Path) -> None:
    history = History.open(tmp_path / "history.sqlite", 0, ManualClock(NOW_MS))
    rows, functions = (
        lot([job(1), job(2), job(3), job(4)]),
        [saved(1), large(2), large(3), saved(4)],
    )
    tracemalloc.start()
    try:
        history.step_journals.add(zip([row.job for row in rows], functions, strict=True), NOW_MS)
        history.add(1, rows)
        await history.flushed(1)
        found = await history.step_journals.find(2)
        with closing(FrozenHistory(history, 1)) as frozen, (tmp_path / "steps").open("wb") as file:
            file.writelines(frozen.steps())
        assert tracemalloc.get_traced_memory()[1] < functions[1].size // 2
    finally:
        tracemalloc.stop()
    await history.close()
    assert found is not None
    assert [each.size for each in found.records] == [each.size for each in functions[1].records]
    pages = read_steps(BytesIO((tmp_path / "steps").read_bytes()))
    # Earlier releases decode a journal like this.
    encoded = [zlib.decompress(row.compressed) for page in pages for row in page]
    assert [msgpack.decode(each, type=Function) for each in encoded] == functions


async def test_a_large_journal_is_written_once_the_disk_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    outcomes = [OSError(errno.ENOSPC, "No space left on device"), DEFAULT]
    opener = Mock(wraps=tempfile.TemporaryFile, side_effect=outcomes)
    monkeypatch.setattr(tempfile, "TemporaryFile", opener)
    monkeypatch.setattr("cluster.history.step_journals.WHOLE_BYTES_MAX", 1)
    history = History.open(tmp_path / "history.sqlite", 0, ManualClock(NOW_MS))
    (ended,) = rows = lot([job(1)])
    history.step_journals.add([(ended.job, saved(1))], NOW_MS)
    history.add(1, rows)
    await history.flushed(1)
    assert (opener.call_count, await history.step_journals.find(1)) == (2, saved(1))
    await history.close()


def test_a_large_journal_of_an_earlier_release_is_read_unless_it_is_damaged() -> None:
    function = large(1)
    compressed = zlib.compress(msgpack.encode(function), 0)
    wanted = range(len(function.records))
    assert StoredSteps(1, "mail", NOW_MS, memoryview(compressed)).function(wanted) == function
    flipped = compressed[:-1] + bytes([compressed[-1] ^ 1])
    for damaged in (compressed[:-2], compressed[: len(compressed) // 2], flipped):
        with pytest.raises(HistoryError, match="are damaged"):
            StoredSteps(1, "mail", NOW_MS, memoryview(damaged)).function()
