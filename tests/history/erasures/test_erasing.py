"""Tests that erasing a deleted tenant removes its jobs from the history, and no other jobs."""

import random
from pathlib import Path

import pytest

from cluster.clock import ManualClock
from cluster.history import FinishedJob, History, ScheduleEventRecord
from cluster.history.hourly_and_daily_totals import DAY_MS
from tests.history.history_rig import job, lot, tidy

NOW_MS = 1_700_000_000_000
QUEUES = ("red.mail", "red.web", "blue.mail", "redder.mail", "mail", "red")
SCHEDULES = ("red.nightly", "blue.nightly")


def some_jobs(first: int, count: int, at_ms: int) -> list[FinishedJob]:
    rng = random.Random(first)
    found = []
    for job_id in range(first, first + count):
        queue = rng.choice(QUEUES)
        schedule = f"{queue.partition('.')[0]}.nightly" if job_id % 3 == 0 else ""
        found.append(
            job(job_id, first, queue=queue, finished_ms=at_ms, schedule_id=schedule, output=b"1")
        )
    return found


async def held(history: History) -> dict[int, str]:
    """Returns the queue of each listed job, by job id."""
    found: dict[int, str] = {}
    while rows := await history.list(before_id=min(found, default=None), limit=500):
        found |= {row.job_id: row.queue for row in rows}
    return found


@pytest.mark.parametrize("is_counted", [False, True])
async def test_erase_removes_only_the_tenants_older_jobs(tmp_path: Path, is_counted: bool) -> None:
    clock = ManualClock(NOW_MS + 3 * DAY_MS)
    history = History.open(tmp_path / "history.sqlite", 0, clock)
    old, new = some_jobs(1, 5_000, NOW_MS), some_jobs(5_001, 500, NOW_MS + 2 * DAY_MS)
    for rows in (old[:3_000], old[3_000:], new):
        history.add(rows[0].index, lot(rows))
    history.add_schedule_events(
        9_000,
        [ScheduleEventRecord(n, each, NOW_MS, "paused") for n, each in enumerate(SCHEDULES, 1)],
    )
    await history.flushed(9_000)
    if is_counted:
        tidy(history)
    await history.erase(9_000, "red", NOW_MS + DAY_MS)
    tidy(history)
    gone = {row.job_id for row in old if row.queue.startswith("red.")}
    left = {row.job_id: row.queue for row in (*old, *new) if row.job_id not in gone}
    assert 1_000 < len(gone) < 3_000
    assert await held(history) == left
    assert await history.lookup(min(gone)) is None
    runs = await history.runs("red.nightly", None, None, 500)
    assert {row.job_id for row in runs}.isdisjoint(gone) and runs
    told = [await history.schedule_events(each, None, 9) for each in SCHEDULES]
    assert [len(each) for each in told] == [0, 1]
    sums = await history.totals(DAY_MS, 0, "task")
    for queue in QUEUES:
        jobs = sum(total.jobs for key, total in sums.items() if key.queue == queue)
        assert jobs == [*left.values()].count(queue), queue
    await history.close()


async def test_a_new_cell_keeps_only_its_tenants_jobs_and_later_jobs(tmp_path: Path) -> None:
    history = History.open(tmp_path / "history.sqlite", 0, ManualClock(NOW_MS + 3 * DAY_MS))
    old, new = some_jobs(1, 600, NOW_MS), some_jobs(601, 100, NOW_MS + 2 * DAY_MS)
    for rows in (old, new):
        history.add(rows[0].index, lot(rows))
    names = ("nightly", "red-x.nightly", "red.nightly", "red0.nightly", "blue.nightly")
    events = [ScheduleEventRecord(n, each, NOW_MS, "paused") for n, each in enumerate(names, 1)]
    history.add_schedule_events(9_000, events)
    await history.flushed(9_000)
    history.keep_only(("redder", "red"), NOW_MS + DAY_MS)
    kept = [row for row in old if row.queue.startswith(("red.", "redder."))]
    shown = [row for row in (*old, *new) if await history.lookup(row.job_id)]
    assert shown == [*kept, *new], "the others are hidden before they are erased"
    tidy(history)
    assert await held(history) == {row.job_id: row.queue for row in (*kept, *new)}
    assert [name for name in names if await history.schedule_events(name, None, 9)] == [names[2]]
    await history.close()
