"""Tests that the history keeps the step journals of finished functions for some days."""

from __future__ import annotations

from pathlib import Path

import pytest
from history_rig import job, lot, tidy

from cluster.clock import ManualClock
from cluster.history import History
from cluster.history.step_journals import RETENTION_MS
from cluster.machine.durable.step_journal import Function, Record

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
    assert await history.step_journals.find(1) == saved(8)
    await history.flushed(1)
    assert await history.step_journals.find(1) == saved(8)
    await history.close()
