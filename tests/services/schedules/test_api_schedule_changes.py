"""The dates of a pipeline stay correct when its schedule is edited, deleted or partly run."""

import pytest
from backfill_helpers import DAY, DAYS, JOB, ONE_STEP, backfill
from schedule_helpers import (
    MARCH,
    X,
    complete,
    copy_of,
    day,
    fail,
    fire,
    statuses,
    store,
    take,
)

from cluster.machine.invariants import check_invariants


@pytest.fixture
async def worker(api):
    yield await api.worker()
    check_invariants(api.node.raft.state)
    check_invariants(copy_of(api.node.raft.state))


async def listed(api, date=DAYS[0]):
    """Returns the statuses of a date's runs, and how many of its occurrences have not started."""
    page = await api.get(f"{X}/dates?from={date}&to={date}")
    return [item["status"] for item in page["items"]], len(page["not_started"])


async def test_a_date_lists_the_occurrences_that_have_not_started(api, worker):
    await store(api, ONE_STEP, schedule="0 */6 * * *")
    assert await listed(api) == ([], 4)
    await backfill(api, worker, {"from": DAYS[0], "to": f"{DAYS[0]}T07:00:00+01:00"})
    assert await listed(api) == (["completed"] * 2, 2)
    assert await backfill(api, worker, skip_succeeded=True) == 2
    assert await listed(api) == (["completed"] * 4, 0)
    await api("POST", f"{X}/backfill", {**DAY, "per_minute": 1})
    await complete(api, worker, *await take(worker))
    assert await listed(api) == (["completed"] * 4, 3)


async def test_a_triggered_run_does_not_stand_for_an_occurrence(api, worker):
    await store(api, ONE_STEP)
    await api("POST", f"{X}/trigger")
    (job,) = await take(worker)
    await complete(api, worker, job)
    assert await listed(api, day(job)) == (["completed"], 1)


@pytest.mark.parametrize("definition", [ONE_STEP, JOB, {**JOB, "keep_runs": 10}])
@pytest.mark.parametrize("changed", ["0 0 * * *", "0 23 * * *"])
async def test_the_latest_run_of_a_date_counts_after_a_new_time(api, worker, definition, changed):
    await store(api, definition)
    await backfill(api, worker, MARCH, failing={0})
    await api("PATCH", X, {"schedule": changed})
    assert await listed(api, DAYS[1]) == (["completed"], 0)
    assert await backfill(api, worker, MARCH, skip_succeeded=True) == 1
    assert await listed(api) == (["completed"], 0)
    assert await statuses(api, "?status=failed") == {}
    items, cursor = [], ""
    while cursor is not None:
        page = await api.get(f"{X}/dates?limit=1&cursor={cursor}")
        items, cursor = items + page["items"], page["next_cursor"]
    assert [(item["date"], item["runs"]) for item in items[::-1]] == [
        *zip(DAYS, (2, 1, 1, 1), strict=True)
    ]


async def test_a_rerun_selects_one_run_of_a_date_after_two_changes(api, worker):
    for hour in (2, 3):
        await store(api, ONE_STEP, schedule=f"0 {hour} * * *")
        await backfill(api, worker, failing={0} if hour == 2 else ())
    await store(api, ONE_STEP, schedule="0 4 * * *")
    answer = (await api("POST", f"{X}/rerun", {**DAY, "dry_run": True})).json
    assert [run["nominal_at"][11:13] for run in answer["runs"]] == ["01"]  # as first recorded
    assert answer["warnings"] == []


@pytest.mark.parametrize(
    ("before", "until", "failing", "after", "missing", "repeated", "runs"),
    [
        ("0 */6 * * *", "23", {1}, "30 */6 * * *", 1, 2, 5),
        ("0 */6 * * *", "23", (), "0 5-23/6 * * *", 1, 1, 5),
        ("0 */6 * * *", "07", (), "30 */6 * * *", 3, 3, 5),
        ("0 */6 * * *", "23", (), "0 2 * * *", 0, 0, 4),
        ("0 */6 * * *", "23", {3}, "0 2 * * *", 0, 1, 4),
        ("0 */6 * * *", "07", (), "0 2 * * *", 0, 0, 2),
        ("0 */6 * * *", "23", (), "0 0 * * *", 0, 0, 4),
        ("0 2 * * *", "23", (), "0 */6 * * *", 3, 3, 4),
        ("0 2 * * *", "23", {0}, "0 */6 * * *", 3, 4, 4),
    ],
)
async def test_new_times_continue_the_recorded_intervals(
    api, worker, before, until, failing, after, missing, repeated, runs
):
    await store(api, ONE_STEP, schedule=before)
    await backfill(api, worker, {**DAY, "to": f"{DAYS[0]}T{until}:00:00+01:00"}, failing)
    await api("PATCH", X, {"schedule": after})
    assert (await listed(api))[1] == missing
    assert await backfill(api, worker, skip_succeeded=True) == repeated
    assert await listed(api) == (["completed"] * runs, 0)
    await backfill(api, worker, {"from": DAYS[1], "to": DAYS[1]})
    items = (await api.get(f"{X}/dates"))["items"]
    assert {item["status"] for item in items} == {"completed"}
    assert [i["interval_start"] for i in items[:-1]] == [i["interval_end"] for i in items[1:]]


async def test_runs_keep_their_dates_when_the_time_zone_changes(api, worker):
    await store(api, ONE_STEP)
    await api("POST", f"{X}/backfill", {**MARCH, "max_parallel": 1})
    await api("PATCH", X, {"timezone": "UTC"})
    assert await listed(api, DAYS[3]) == (["missing"], 1)
    for date in DAYS:
        (job,) = await take(worker)
        assert day(job) == date
        await complete(api, worker, job)
    assert await statuses(api) == dict.fromkeys(DAYS, "completed")
    assert await listed(api) == (["completed"], 0)
    assert await backfill(api, worker, MARCH, skip_succeeded=True) == 0
    await api("POST", f"{X}/rerun", {"from": DAYS[1], "to": DAYS[1]})
    assert day(*await take(worker)) == DAYS[1]


async def test_a_buffered_run_keeps_its_time_zone(api, worker):
    await store(api, ONE_STEP, overlap="buffer_all")
    await fire(api)
    await fire(api)
    await api("PATCH", X, {"timezone": "UTC"})
    row = copy_of(api.node.raft.state).tables.schedules["x"]
    assert [*row.zones.values()] == ["Europe/Berlin"]
    await complete(api, worker, *await take(worker))
    assert (await take(worker))[0].logical.timezone == "Europe/Berlin"


async def test_a_range_rerun_limits_unfinished_runs_too(api, worker):
    await store(api)
    await api("POST", f"{X}/backfill", MARCH)
    for job in await take(worker, 4):
        await fail(api, worker, job)
    for limit in (4, 1):  # The second rerun finds four unfinished runs.
        answer = await api("POST", f"{X}/rerun", {**MARCH, "max_parallel": limit})
    flows = [await api.get(f"/v1/workflows/{run['workflow_id']}") for run in answer.json["runs"]]
    assert [flow["status"] for flow in flows] == ["running", "paused", "paused", "paused"]


async def test_an_unfinished_run_that_is_rerun_still_counts_for_the_overlap_policy(api, worker):
    await store(api, overlap="buffer_all")
    await fire(api)
    await fire(api)
    (date,) = await statuses(api)
    await api("POST", f"{X}/rerun", {"from": date, "to": date})
    assert await statuses(api) == {date: "running"}


@pytest.mark.parametrize("definition", [ONE_STEP, JOB])
async def test_a_backfill_waits_for_the_runs_of_a_deleted_schedule(api, worker, definition):
    await store(api, definition)
    await api("POST", f"{X}/backfill", {**MARCH, "max_parallel": 2})
    orphans = await take(worker, 2)
    await api("DELETE", X)
    (undo,) = (await api.get("/v1/undo"))["items"]
    assert undo["schedule_id"] == "x"
    api.node.wall.advance(1_000)
    await store(api, definition)
    await api("POST", f"{X}/backfill", {**MARCH, "max_parallel": 3})
    for date in DAYS[2:]:
        (job,) = await take(worker)
        assert day(job) == date
        await complete(api, worker, job)
    check_invariants(api.node.raft.state)
    for orphan in orphans:
        await complete(api, worker, orphan)
        (job,) = await take(worker)
        assert day(job) == day(orphan)
        await complete(api, worker, job)
    assert (await api.get(f"{X}/backfills/1"))["succeeded"] == 4


async def test_a_backfill_lists_the_dates_that_it_skips(api, worker):
    await store(api)
    for dates in (DAY, MARCH):
        await api("POST", f"{X}/backfill", dates)
    (skipped,) = (await api.get(f"{X}/backfills/2"))["skipped_runs"]
    assert (skipped["date"], skipped["reason"]) == (DAYS[0], "already_running")
