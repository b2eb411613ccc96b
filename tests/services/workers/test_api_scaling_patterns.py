"""Scaling advice follows the daily and weekly pattern of arrivals, and a minimum by time of day."""

from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from api_fakes import Api

from cluster.history import hourly_and_daily_totals
from cluster.history.hourly_and_daily_totals import (
    DAY_MS,
    HOUR_MS,
    JobTotals,
    TotalsKey,
    write_totals,
)
from cluster.history.sqlite_store import HistoryDatabase, transaction
from cluster.insight.scaling.arrival_prediction import STEP_MS, STEPS_PER_DAY, expected_jobs

NOW = 100 * STEPS_PER_DAY
WEEKDAYS_BEFORE_MONDAY = (3, 4, 5, 6, 7, 10, 11, 12, 13, 14)
WEEKDAYS_BEFORE_SATURDAY = (1, 2, 3, 4, 5, 8, 9, 10, 11, 12)


@pytest.mark.parametrize(
    ("days_ago", "jobs"),
    [
        pytest.param((1, 2), 100, id="daily"),
        pytest.param((1,), 0, id="once yesterday"),
        pytest.param((7,), 0, id="once last week"),
        pytest.param((7, 14), 100, id="weekly"),
        pytest.param(WEEKDAYS_BEFORE_MONDAY, 100, id="Monday"),
        pytest.param(WEEKDAYS_BEFORE_SATURDAY, 0, id="Saturday"),
        pytest.param(range(3, 15), 0, id="ended three days ago"),
    ],
)
def test_a_peak_is_expected_if_it_repeats(days_ago: tuple[int, ...], jobs: int) -> None:
    arrivals = Counter({NOW - days * STEPS_PER_DAY: 100 for days in days_ago})
    assert expected_jobs(arrivals, NOW) == jobs
    assert expected_jobs(arrivals, NOW + 1) == 0


def test_a_peak_may_move_by_ten_minutes() -> None:
    assert (
        expected_jobs(Counter({NOW - STEPS_PER_DAY: 100, NOW - 2 * STEPS_PER_DAY - 1: 80}), NOW)
        == 80
    )


def arrive(api: Api, peak_ms: int, days_ago: tuple[int, ...], jobs: int, queue: str) -> None:
    """Writes the totals of earlier peaks, whose jobs ran for two seconds each."""
    sums = {}
    for at_ms in (peak_ms - days * DAY_MS for days in days_ago):
        total = JobTotals(jobs, jobs, jobs * 2_000, due={at_ms // STEP_MS: jobs})
        sums[at_ms - at_ms % HOUR_MS, TotalsKey("task", queue, "t", "completed")] = total
    store = api.node.history._writer_store
    with store.lock, transaction(store.db):
        write_totals(store.db, 0, 0, sums, [])


async def pools_at(api: Api, at_ms: int, query: str = "") -> list[dict[str, Any]]:
    api.node.wall.advance(at_ms - api.node.wall.now_ms())
    await api("PATCH", "/v1/queues/other", {"paused": False})  # This advances replicated time.
    return list((await api.get(f"/v1/scaling?{query}"))["items"])


@pytest.mark.parametrize("days_ago", [(1, 2), (7, 14)])
async def test_a_pool_at_zero_grows_just_before_the_usual_peak(
    api: Api, days_ago: tuple[int, ...]
) -> None:
    offer = {"tasks": ["t"], "slots": 4, "speaks": []}
    worker_id = (await api("POST", "/v1/workers", offer)).json["worker_id"]
    await api("DELETE", f"/v1/workers/{worker_id}")
    peak_ms = (api.node.wall.now_ms() // STEP_MS + 2) * STEP_MS
    arrive(api, peak_ms, days_ago, 6_000, "default")
    arrive(api, peak_ms, days_ago, 6_000, "deleted")  # No known pool would run these.
    (pool,) = await pools_at(api, peak_ms - 120_000)
    assert pool["wanted_workers"] == 0
    (pool,) = await pools_at(api, peak_ms - 50_000)
    assert (pool["expected_slots"], pool["wanted_slots"], pool["wanted_workers"]) == (20, 20, 5)
    assert pool["why"] == "slots usually needed at this time: 20"
    await api("PATCH", "/v1/queues/default", {"concurrency": 8})
    assert (await pools_at(api, peak_ms))[0]["wanted_workers"] == 2
    await api("PATCH", "/v1/queues/default", {"paused": True})
    assert (await pools_at(api, peak_ms + 60_000))[0]["wanted_workers"] == 0
    await api("PATCH", "/v1/queues/default", {"paused": False})
    assert (await pools_at(api, peak_ms + STEP_MS))[0]["wanted_workers"] == 0


def test_hourly_totals_of_tasks_outlive_those_of_tags(tmp_path: Path) -> None:
    db = HistoryDatabase(tmp_path / "history.sqlite").db
    for hour in range(16 * 24):
        keys = (TotalsKey(kind, "", "t", "completed") for kind in ("task", "tag"))
        write_totals(db, 0, 0, {(hour * HOUR_MS, key): JobTotals(1) for key in keys}, [])
    assert [
        len(hourly_and_daily_totals.read_encoded(db, HOUR_MS, 0, kind)) for kind in ("task", "tag")
    ] == [360, 49]
    hourly_and_daily_totals.prune(db, 16 * DAY_MS)
    assert len(hourly_and_daily_totals.read_encoded(db, HOUR_MS, 0, "task")) == 49


async def test_a_minimum_raises_workers_and_slots(api: Api) -> None:
    await api.worker(slots=4)
    (pool,) = (await api.get("/v1/scaling?minimum=00:00-24:00=3&timezone=Asia/Tokyo"))["items"]
    assert (pool["minimum_workers"], pool["wanted_workers"], pool["wanted_slots"]) == (3, 3, 12)
    assert (await api.get("/v1/scaling"))["items"][0]["wanted_workers"] == 0
    for query in ("minimum=3", "minimum=00:00-24:00=3&timezone=../x", "timezone=UTC"):
        refused = await api("GET", f"/v1/scaling?{query}")
        pointer = "/timezone" if "timezone" in query else "/minimum"
        assert (refused.status, refused.json["errors"][0]["pointer"]) == (422, pointer)
