"""The ledger of a schedule's intervals, through the API and as alerts read it."""

from datetime import timedelta
from unittest.mock import Mock

import pytest
from api_fakes import continuing
from backfill_helpers import DAY, DAYS, JOB, ONE_STEP, backfill
from ledger_helpers import at_seven, dates_of, failures, items, later, night, own, summary
from schedule_helpers import MARCH, X, complete, copy_of, day, fail, fire, store, take

from cluster.actors.alerts.evaluator import AlertEvaluator
from cluster.actors.alerts.schedule_health import without_cause
from cluster.machine.invariants import check_invariants
from cluster.machine.reducers.ledgers import capacity
from cluster.machine.reducers.schedules.views import last_successes
from cluster.machine.stored.schedules.tables import ledgers

both_kinds = pytest.mark.parametrize("definition", [ONE_STEP, JOB], ids=["workflow", "job"])


@pytest.fixture
async def worker(api):
    yield await api.worker()
    check_invariants(api.node.raft.state)
    check_invariants(copy_of(api.node.raft.state))


@both_kinds
async def test_only_a_repair_of_the_newest_date_ends_its_failure(api, worker, definition):
    await store(api, definition)
    good, bad = await night(api, worker), await night(api, worker, fail)
    reading, fresh = failures(api), last_successes(api.node.raft.state)()
    assert reading.value == 1
    assert reading.text.startswith(f"the run of {day(bad)} failed: ")
    ending = "no (job " if definition is JOB else "step extract failed: E: no (workflow "
    assert ending in reading.text
    assert "no" not in without_cause(reading.text)
    later(api, 1)
    for dates in (MARCH, dates_of(good)):
        await backfill(api, worker, dates)
        assert (failures(api), last_successes(api.node.raft.state)()) == (reading, fresh)
    await api("POST", f"{X}/backfill", dates_of(bad))
    assert failures(api).value == 1
    await complete(api, worker, *await take(worker))
    assert failures(api).value == 0
    assert last_successes(api.node.raft.state)() != fresh


@pytest.mark.parametrize(("definition", "remaining"), [(ONE_STEP, 1), (JOB, 0)])
async def test_a_trigger_does_not_repair_a_pipelines_date(api, worker, definition, remaining):
    await store(api, definition)
    await night(api, worker, fail)
    later(api, 1)
    await api("POST", f"{X}/trigger")
    await complete(api, worker, *await take(worker))
    assert failures(api).value == remaining


@both_kinds
async def test_dropped_nights_are_listed_and_count_as_failures(api, worker, definition):
    await store(api, definition)
    for _ in range(3):
        await fire(api)
    assert await summary(api) == ["running", "overlap", "overlap"]
    assert failures(api).value == (3 if definition is ONE_STEP else 2)  # The first run is late too.
    assert "was dropped: another run was still active" in failures(api).text


async def test_the_skips_of_a_frequent_job_are_no_failures(api, worker):
    await store(api, JOB, schedule="* * * * *")
    await night(api, worker)
    await fire(api)
    await fire(api)
    assert failures(api).value == 0


@both_kinds
async def test_pauses_and_outages_leave_missing_dates(api, worker, definition):
    await store(api, definition)
    first = await night(api, worker)
    await api("POST", f"{X}/pause")
    later(api, 50)
    assert await summary(api) == ["completed", "paused", "paused"]
    await api("POST", f"{X}/resume")
    assert failures(api).value == (
        2 if definition is ONE_STEP else 0
    )  # A pipeline needs each date.
    last = await night(api, worker, hours=50)
    await api("PATCH", X, {"schedule": "0 1 * * *"})
    assert await summary(api) == ["completed", *["paused"] * 2, *["merged"] * 2, "completed"]
    assert await backfill(api, worker, dates_of(first, last), skip_succeeded=True) == 4
    assert await summary(api) == ["completed"] * 6


@both_kinds
@pytest.mark.parametrize(
    ("before", "hours", "after", "expected"),
    [
        ("0 2 * * *", 12, "0 5 * * *", ["completed", "completed"]),
        ("0 5 * * *", 12, "0 2 * * *", ["completed", "completed"]),
        ("0 22 * * *", 16, "0 2 * * *", ["completed", "changed", "completed"]),
        ("0 2 * * *", 1, "0 5 * * *", ["completed"]),
        ("0 2 * * *", 12, "0 * * * *", ["completed", "completed"]),
    ],
)
async def test_a_new_cron_leaves_no_gap(api, worker, definition, before, hours, after, expected):
    await store(api, definition, schedule=before)
    first = await night(api, worker)
    later(api, hours)
    await api("PATCH", X, {"schedule": after})
    second = await night(api, worker)
    assert await summary(api) == expected
    if len(expected) < 3:
        is_same_date = len(expected) == 1
        assert second.logical.start_ms == (
            first.logical.start_ms if is_same_date else first.logical.nominal_ms
        )
    events = api.node.raft.state.tables.schedules["x"].events
    assert any(event.kind == "missed" for event in events) == ("changed" in expected)


@both_kinds
async def test_a_superseded_run_cannot_come_back(api, worker, definition):
    await store(api, definition)
    job = await night(api, worker, fail)
    (old,) = await items(api)
    later(api, 1)
    await backfill(api, worker, dates_of(job))
    assert not api.node.raft.state.tables.dead
    assert (await items(api))[0]["superseded"] == [old["workflow_id"] or old["job_id"]]
    verbs = {"retry": {}, "rerun": {}, "mark": {"step": "extract", "status": "skipped"}}
    for verb, body in verbs.items() if old["workflow_id"] else ():
        answer = await api("POST", f"/v1/workflows/{old['workflow_id']}/{verb}", body)
        assert (answer.status, "superseded" in answer.json["detail"]) == (409, True)


async def test_a_job_that_fails_after_it_was_superseded_is_not_replayed(api, worker):
    await store(api, JOB)
    await api("POST", f"{X}/backfill", DAY)
    (old,) = await take(worker)
    await backfill(api, worker, overlap="allow_all")
    await fail(api, worker, old)
    answer = await api("POST", f"/v1/jobs/{old.job_id}/retry", {})
    assert (answer.status, await summary(api)) == (409, ["completed"])


async def test_the_current_timing_supersedes_the_intervals_that_it_overlaps(api, worker):
    await store(api, ONE_STEP)
    await backfill(api, worker, MARCH)
    await api("PATCH", X, {"schedule": "0 5 * * *"})
    await backfill(api, worker, current_timing=True)
    assert await summary(api) == ["superseded", "completed", "superseded", "completed", "completed"]


async def test_the_list_has_the_dates_without_a_run(api, worker):
    await store(api, ONE_STEP)
    for date in (DAYS[0], DAYS[2]):
        await backfill(api, worker, {"from": date, "to": date})
    listed = {item["date"]: item["status"] for item in await items(api)}
    assert [listed[date] for date in DAYS[:3]] == ["completed", "missing", "completed"]


async def test_a_backfill_repeats_the_recorded_intervals(api, worker):
    await store(api, ONE_STEP)
    dates = {"from": DAYS[0], "to": DAYS[1]}
    await backfill(api, worker, dates)
    recorded = [each["interval_end"] for each in await items(api, f"&to={DAYS[1]}")]
    await api("PATCH", X, {"schedule": "0 5,17 * * *"})
    answer = await api("POST", f"{X}/backfill", dates | {"dry_run": True})
    assert answer.json["occurrences"][:2] == recorded[:2]
    assert answer.json["dates"].count(DAYS[0]) == 1
    answer = await api("POST", f"{X}/backfill", dates | {"dry_run": True, "current_timing": True})
    assert answer.json["dates"] == sorted(DAYS[:2] * 2)


async def test_a_backfill_of_an_interval_schedule_counts_backwards(api, worker):
    await store(api, {"every_seconds": 86_400, "name": "t"})
    times = {"from": "2026-03-01T00:00:00Z", "to": "2026-03-05T00:00:00Z"}
    assert "`anchor`" in (await api("POST", f"{X}/backfill", times)).json["detail"]
    assert await backfill(api, worker, MARCH) == 4
    assert [item["date"] for item in await items(api)] == DAYS


@both_kinds
@pytest.mark.parametrize("keep_runs", [None, 1])
async def test_dates_that_depend_on_the_past_wait_for_its_repair(
    api, worker, definition, keep_runs
):
    await store(api, definition, depends_on_past=True, keep_runs=keep_runs)
    previous = bad = await night(api, worker, fail)
    for _ in range(3):
        await fire(api)
    assert not api.node.raft.state.tables.jobs
    assert "depends_on_past" in (await api.get(f"{X}/dates"))["items"][0]["text"]
    assert (await api("POST", f"/v1/jobs/{bad.job_id}/retry", {})).status == 200
    await complete(api, worker, *await take(worker))
    for _ in range(3):
        assert len(api.node.raft.state.tables.jobs) == 1
        (job,) = await take(worker)
        assert job.logical.start_ms == previous.logical.nominal_ms
        await complete(api, worker, previous := job)


async def test_a_pause_holds_back_a_date_whose_previous_date_has_succeeded(api, worker):
    await store(api, JOB, depends_on_past=True)
    await fire(api)
    (first,) = await take(worker)
    await fire(api)
    await api("POST", f"{X}/pause")
    await complete(api, worker, first)
    assert not api.node.raft.state.tables.jobs
    await api("POST", f"{X}/resume")
    (second,) = await take(worker)
    assert second.logical.start_ms == first.logical.nominal_ms


@pytest.mark.parametrize("verb", ["rerun", "backfill"])
async def test_repeated_dates_keep_their_order_and_stop_at_a_failure(api, worker, verb):
    await store(api, ONE_STEP, depends_on_past=True)
    jobs = [await night(api, worker) for _ in range(3)]
    later(api, 1)
    await api("POST", f"{X}/{verb}", dates_of(jobs[0], jobs[-1]))
    await fail(api, worker, *await take(worker))
    await fire(api)
    assert not api.node.raft.state.tables.jobs
    await api("POST", f"{X}/{verb}", dates_of(jobs[0]))
    for item in await items(api):
        assert len(api.node.raft.state.tables.jobs) == 1
        (job,) = await take(worker)
        assert day(job) == item["date"]
        await complete(api, worker, job)


async def test_options_that_contradict_the_order_are_refused(api, worker):
    await store(api, JOB, depends_on_past=True)
    assert (await api("PATCH", X, {"priority": 1})).json["depends_on_past"] is True
    assert (await api("PATCH", X, {"overlap": "allow_all"})).pointer == "/overlap"
    for name, value in {"order": "newest_first", "max_parallel": 2, "overlap": "skip"}.items():
        assert (await api("POST", f"{X}/backfill", {**MARCH, name: value})).pointer == f"/{name}"


@pytest.mark.parametrize(("cron", "hours"), [("0 4 * * *", 2), ("0 22 * * *", 7)])
async def test_a_date_must_be_done_by_the_next_deadline(api, worker, cron, hours):
    await store(api, ONE_STEP, schedule=cron)
    await fire(api)
    (job,) = await take(worker)
    later(api, hours)
    assert not at_seven(api).value
    later(api, 4)
    assert at_seven(api).value
    assert f"by 07:00, because the run of {day(job)} is still running" in at_seven(api).text
    await complete(api, worker, job)
    assert not at_seven(api).value
    await api("POST", f"{X}/pause")
    for _ in range(3):
        later(api, 24)
        assert "the schedule was paused" in at_seven(api).text


async def test_each_deadline_alert_has_its_own_time(api, worker):
    node = api.node
    await store(api, ONE_STEP)
    for name, hour in {"early": 3, "late": 9}.items():
        alert = {"watch": "deadline", "limit": hour * 3600, "schedule": "*"}
        assert (await api("PUT", f"/v1/alerts/{name}", alert)).status == 200
    await night(api, worker, fail)
    evaluator = AlertEvaluator(node.raft, node.proposer, node.wall, node.ready_queues, Mock())
    for firing in ([], ["early"], ["late", "early"]):
        await evaluator.evaluate()
        assert [each["alert"] for each in (await api.get("/v1/incidents"))["items"]] == firing
        later(api, 5)


async def test_a_year_of_missed_seconds_is_one_range(api, worker):
    await store(api, {"every_seconds": 1, "workflow": ONE_STEP["workflow"]})
    first = await night(api, worker)
    await api("POST", f"{X}/pause")
    later(api, 365 * 24)
    await api("POST", f"{X}/resume")
    await night(api, worker)
    assert [item["is_range"] for item in await items(api)] == [False, True, False]
    minute = f"{first.logical.run_date + timedelta(9)}T12:00"
    assert await backfill(api, worker, {"from": f"{minute}:00Z", "to": f"{minute}:02Z"}) == 2
    assert await summary(api) == ["completed", "paused", "completed"] * 2


async def test_a_small_ledger_still_counts_failures_and_lists_the_history(api, worker, monkeypatch):
    monkeypatch.setattr(capacity, "DEFAULT_TOTAL", 1)
    await store(api, JOB)
    for end in (fail, complete, *[fail] * 5):
        await night(api, worker, end)
    await backfill(api, worker)
    assert len(api.node.raft.state.tables.ledgers.by_id["x"].intervals) == ledgers.DEFAULT_MIN
    assert failures(api).value == 5
    assert len((await api.get(f"{X}/dates?status=failed"))["items"]) == 6


async def test_a_change_of_a_declared_schedule_warns(api):
    await store(api, JOB)
    assert (await api("PATCH", X, {"priority": 1})).json["warning"] is None
    own(api)
    assert "shop" in (await api("PATCH", X, {"priority": 2})).json["warning"]


async def test_a_declared_notification_is_stored(api, worker):
    page = {"id": "b", "name": "t", "after": [{"step": "a", "on": "failure"}]}
    steps = [{"id": "a", "name": "t"}, page | {"handles_failure": False}]
    await store(api, workflow={"name": "etl", "steps": steps})
    await fire(api)
    await api("POST", "/v1/workflows", {"name": "etl", "steps": steps})
    flows = api.node.raft.state.tables.workflows.by_id.values()
    assert [flow.plans[1].handles_failure for flow in flows] == [False] * 2


async def test_the_runs_of_feature_level_12_continue_in_the_ledger(tmp_path):
    """Release 0.7.0 wrote the log at feature level 12, with `stored_logs/make.py`."""
    async with continuing(tmp_path, "runs_without_ledger") as (api, jobs):
        assert await summary(api) == ["completed", "merged", "completed", "running"]
        assert (await api("POST", f"/v1/jobs/{jobs['failed']}/retry", {})).status == 409
        await api("PUT", f"/v1/jobs/{jobs['running']}/fail", {"attempt": 1, "error": "no"})
        assert await summary(api) == ["completed", "merged", "completed", "failed"]
        assert failures(api).value == 1
        check_invariants(copy_of(api.node.raft.state))


@both_kinds
async def test_a_waiting_second_run_yields_to_the_next_date(api, worker, definition):
    await store(api, definition, depends_on_past=True)
    await fire(api)
    later(api, 1)
    await api("PATCH", X, {"schedule": "0 5 * * *"})
    await fire(api)
    await fire(api)
    bounds = [item["interval_end"] for item in await items(api)]
    for _ in range(2):
        await complete(api, worker, *await take(worker))
    assert await summary(api) == ["completed"] * 2
    assert [item["interval_end"] for item in await items(api)] == bounds


async def test_a_second_run_yields_to_a_waiting_backfill(api, worker):
    await store(api, ONE_STEP)
    first, second = await night(api, worker), await night(api, worker)
    later(api, 1)
    await api("POST", f"{X}/backfill", {**dates_of(first, second), "max_parallel": 1})
    await api("PATCH", X, {"schedule": "0 5 * * *"})
    await fire(api)
    assert len(api.node.raft.state.tables.jobs) == 1
    for _ in range(2):
        await complete(api, worker, *await take(worker))
    await night(api, worker)
    assert await summary(api) == ["completed"] * 3


async def test_a_backfill_that_cannot_begin_holds_no_other_date_back(api, worker):
    await store(api, ONE_STEP)
    for date in (DAYS[0], DAYS[3]):
        await backfill(api, worker, {"from": date, "to": date})
    await night(api, worker)
    await api("PATCH", X, {"depends_on_past": True})
    await api("POST", f"{X}/backfill", {"from": DAYS[2], "to": DAYS[2]})
    assert not api.node.raft.state.tables.jobs
    await fire(api)
    assert (await summary(api))[-1] == "running"


@pytest.mark.parametrize("meanwhile", ["nothing", "cancelled again", "evicted", "recreated"])
async def test_a_new_run_waits_for_the_cancelled_attempts_of_its_date(api, worker, meanwhile):
    tables = api.node.raft.state.tables

    async def cancel_newest():
        await api("POST", f"/v1/workflows/{max(tables.workflows.by_id)}/cancel", {})

    await store(api, ONE_STEP)
    await api("POST", f"{X}/backfill", DAY)
    (stale,) = await take(worker)
    await cancel_newest()
    if meanwhile == "cancelled again":
        await api("POST", f"{X}/backfill", DAY)
        await cancel_newest()
    elif meanwhile == "evicted":
        tables.workflows.forget(*tables.workflows.by_id.values())
    elif meanwhile == "recreated":
        await api("DELETE", X)
        await store(api, ONE_STEP)
    await api("POST", f"{X}/backfill", {**DAY, "confirm": "yes"})
    assert not tables.jobs
    check_invariants(copy_of(api.node.raft.state))
    await backfill(api, worker, {"from": DAYS[1], "to": DAYS[1]})
    await complete(api, worker, stale)
    (fresh,) = await take(worker)
    assert day(fresh) == DAYS[0]


async def test_a_superseded_run_keeps_the_dead_letter_of_its_teardown(api, worker):
    teardown = {"id": "b", "name": "t", "after": ["a"], "teardown_of": ["a"], "max_retries": 0}
    await store(api, workflow={"name": "etl", "steps": [{"id": "a", "name": "t"}, teardown]})
    await backfill(api, worker)
    (job,) = await take(worker)
    await fail(api, worker, job)
    await api("POST", f"{X}/backfill", DAY)
    assert (await items(api))[0]["superseded"]
    assert job.job_id in api.node.raft.state.tables.dead


@both_kinds
async def test_a_backfill_of_its_date_supersedes_a_triggered_run(api, worker, definition):
    await store(api, definition)
    await night(api, worker)
    later(api, 1)
    await api("POST", f"{X}/trigger", {"allow_partial": True})
    for dates, status in ((DAY, 200), (None, 409)):
        (job,) = await take(worker)
        await fail(api, worker, job)
        await backfill(api, worker, dates or dates_of(job))
        assert (await api("POST", f"/v1/jobs/{job.job_id}/retry", {})).status == status


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (("0 22 * * *", "America/New_York"), ("0 1 * * *", "UTC"), ["changed", "completed"]),
        (("0 0 * * *", "Europe/Berlin"), ("0 22 * * *", "America/New_York"), []),
    ],
)
async def test_a_new_time_zone_neither_skips_nor_repeats_a_date(
    api, worker, before, after, expected
):
    await store(api, ONE_STEP, schedule=before[0], timezone=before[1])
    await night(api, worker)
    first = (await night(api, worker)).logical.run_date - timedelta(1)
    api.node.wall.advance(60_000)
    await api("PATCH", X, {"schedule": after[0], "timezone": after[1]})
    if not expected:  # The next occurrence would have the date before the last run's.
        await fire(api)
        assert not api.node.raft.state.tables.jobs
    for _ in range(2):
        await night(api, worker)
    assert await summary(api) == ["completed", "completed", *expected, "completed"]
    dates = [item["date"] for item in await items(api)]
    assert dates == [str(first + timedelta(days)) for days in range(len(dates))]
