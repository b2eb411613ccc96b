"""Alerts and the overview count late dates, and no repair or manual run costs another date."""

from datetime import date, timedelta
from unittest.mock import Mock

import pytest
from backfill_helpers import DAYS, JOB, ONE_STEP, backfill
from ledger_helpers import at_seven, dates_of, failures, items, later, night, own
from schedule_helpers import X, complete, copy_of, day, fail, fire, store, take

from cluster.actors.alerts.evaluator import AlertEvaluator
from cluster.machine.invariants import check_invariants
from cluster.machine.stored.schedules import rows as schedules_rows

PIPELINE_OF_JOBS = {**JOB, "keep_runs": 100}
both_kinds = pytest.mark.parametrize(
    "definition", [ONE_STEP, PIPELINE_OF_JOBS], ids=["workflow", "job"]
)


@pytest.fixture
async def worker(api):
    yield await api.worker()
    check_invariants(api.node.raft.state)
    check_invariants(copy_of(api.node.raft.state))


async def overview(api):
    return [each["late_dates"] for each in (await api.get("/v1/schedules?late=true"))["items"]]


async def cancel(api, worker, job):
    (run,) = [each for each in await items(api) if each["status"] == "running"]
    if run["workflow_id"]:
        await api("POST", f"/v1/workflows/{run['workflow_id']}/cancel", {})
    else:
        await api("DELETE", f"/v1/jobs/{job.job_id}")
    await complete(api, worker, job)


async def test_nights_behind_a_failed_backfill_count_and_name_it(api, worker):
    await store(api, ONE_STEP, depends_on_past=True)
    await night(api, worker)
    await api("POST", f"{X}/backfill", {"from": DAYS[0], "to": DAYS[2]})
    for end in (complete, fail):
        await end(api, worker, *await take(worker))
    for _ in range(4):
        await fire(api)
    later(api, 8)
    blocked = f"it waits until {DAYS[1]} has succeeded"
    assert failures(api).value == 5
    assert blocked in failures(api).text
    assert blocked in at_seven(api).text
    assert blocked in (await api.get(f"{X}/dates"))["items"][0]["text"]


@pytest.mark.parametrize("cause", ["pause", "cancellation"])
async def test_nights_behind_any_unfinished_date_count_until_it_is_skipped(api, worker, cause):
    await store(api, ONE_STEP, depends_on_past=True)
    first = await night(api, worker)
    if cause == "pause":
        await api("POST", f"{X}/pause")
        later(api, 26)
        await api("POST", f"{X}/resume")
    else:
        await night(api, worker, cancel)
    await fire(api)
    assert failures(api).value
    (_, unfinished, waiting) = await items(api)
    everything = {"from": day(first), "to": waiting["date"]}
    assert (await api("POST", f"{X}/skip", everything)).json["dates"] == [unfinished["date"]]
    await complete(api, worker, *await take(worker))
    assert not failures(api).value
    assert [each["is_skipped"] for each in await items(api)] == [False, True, False]


@pytest.mark.parametrize("definition", [ONE_STEP, JOB], ids=["workflow", "job"])
async def test_runs_that_the_next_night_always_cancels_count(api, definition):
    await store(api, definition, overlap="cancel_other")
    for _ in range(3):
        await fire(api)
    assert failures(api).value == 2
    assert "was cancelled" in failures(api).text


@both_kinds
async def test_dates_that_an_outage_has_lost_count_until_they_are_settled(api, worker, definition):
    await store(api, definition)
    await night(api, worker)
    assert await overview(api) == []
    await night(api, worker, hours=50)
    one, other = [each["date"] for each in await items(api) if each["is_late"]]
    assert failures(api).value == 2
    assert await overview(api) == [{"count": 2, "first": one, "last": other}]
    await backfill(api, worker, {"from": one, "to": one})
    for dry_run, left in ((True, 1), (False, 0)):
        await api("POST", f"{X}/skip", {"from": one, "to": other, "dry_run": dry_run})
        assert failures(api).value == len(await overview(api)) == left


@pytest.mark.parametrize("is_owned", [False, True])
async def test_old_failures_and_pauses_count(api, worker, is_owned):
    await store(api, ONE_STEP)
    if is_owned:
        own(api)
    await night(api, worker, fail)
    await night(api, worker)
    later(api, 8)
    assert (failures(api).value, bool(at_seven(api).value)) == (1, True)
    await api("POST", f"{X}/pause")
    later(api, 24)
    assert failures(api).value == 2
    assert (await overview(api))[0]["count"] == 2
    first, *_, last = await items(api)
    await api("POST", f"{X}/skip", {"from": first["date"], "to": last["date"]})
    assert not (failures(api).value or at_seven(api).value or await overview(api))


async def test_a_schedule_that_has_left_the_code_is_not_late(api, worker):
    await store(api, ONE_STEP)
    await night(api, worker)
    later(api, 1)
    await api("POST", f"{X}/pause")
    own(api, stopped_ms=api.node.wall.now_ms())
    later(api, 80)
    assert not (failures(api).value or at_seven(api).value or await overview(api))


async def test_a_run_that_hangs_for_a_whole_interval_is_late(api, worker):
    await store(api, ONE_STEP)
    own(api)
    await fire(api)
    later(api, 20)
    assert not failures(api).value
    later(api, 6)
    assert "is still running" in failures(api).text


async def test_a_range_of_missing_intervals_is_skipped_as_a_whole(api, worker):
    await store(api, ONE_STEP, schedule="* * * * *")
    first = await night(api, worker)
    await api("POST", f"{X}/pause")
    later(api, 72)
    assert (await overview(api))[0]["count"] > 500
    assert "skip all" in (await api("POST", f"{X}/skip", dates_of(first))).json["detail"]
    await api("POST", f"{X}/skip", {"from": day(first), "to": "2200-01-01"})
    assert await overview(api) == []


@pytest.mark.parametrize("verb", ["rerun", "backfill"])
async def test_repeating_a_date_that_met_its_deadline_misses_none(api, worker, verb):
    await store(api, ONE_STEP)
    job = await night(api, worker)
    (before,) = await items(api)
    later(api, 12)
    await api("POST", f"{X}/{verb}", dates_of(job))
    assert not (at_seven(api).value or failures(api).value)
    await fail(api, worker, *await take(worker))
    assert (at_seven(api).value, failures(api).value) == (0, 1)
    assert (await items(api))[0]["first_succeeded_at"] == before["finished_at"]


@pytest.mark.parametrize(
    ("definition", "path", "tonight"),
    [
        (ONE_STEP, "/v1/workflows/{workflow_id}/retry", "running"),
        (ONE_STEP, "/v1/dlq/replay", "running"),
        (PIPELINE_OF_JOBS, "/v1/jobs/{job_id}/retry", "running"),
        (JOB, "/v1/jobs/{job_id}/retry", "missing"),  # Its runs exclude each other.
    ],
)
async def test_a_repair_does_not_cost_tonights_run(api, worker, definition, path, tonight):
    await store(api, definition)
    await night(api, worker, fail)
    later(api, 22)
    body = {"all": True} if "dlq" in path else {}
    assert (await api("POST", path.format(**(await items(api))[0]), body)).status == 200
    await fire(api)
    assert [each["status"] for each in await items(api)] == ["running", tonight]


@both_kinds
async def test_a_partial_run_announces_and_marks_the_date_it_overwrites(api, worker, definition):
    await store(api, definition)
    job = await night(api, worker)
    (green,) = await items(api)
    later(api, 10)
    planned = (await api("POST", f"{X}/trigger", {"dry_run": True})).json
    assert planned["interval"]["start"] == planned["last_complete"]["end"] == green["interval_end"]
    assert day(job) in planned["warning"]
    assert await items(api) == [green]
    refused = await api("POST", f"{X}/trigger")
    assert (refused.code, await items(api)) == ("conflict", [green])
    started = await api("POST", f"{X}/trigger", {"allow_partial": True})
    assert day(job) in started.json["warning"]
    await complete(api, worker, *await take(worker))
    (marked,) = await items(api, "&status=partial")
    assert (marked["date"], marked["is_late"]) == (day(job), True)
    await api("POST", f"{X}/rerun-stale", {})
    await complete(api, worker, *await take(worker))
    assert await overview(api) == []


async def test_a_partial_run_needs_consent(api, worker):
    await store(api, ONE_STEP, schedule="0 22 * * *")
    await night(api, worker)
    later(api, 1)
    assert "--last-complete" in (await api("POST", f"{X}/trigger")).json["detail"]
    assert not api.node.raft.state.tables.jobs
    later(api, 9)  # The next date has no run yet.
    assert (await api("POST", f"{X}/trigger")).json["warning"] is None
    await complete(api, worker, *await take(worker))
    assert await overview(api) == []
    await night(api, worker)
    later(api, 1)
    assert (await api("POST", f"{X}/trigger", {"allow_partial": True})).status == 201


@pytest.mark.parametrize(("overlap", "third"), [("skip", "overlap"), ("buffer_all", "waiting")])
async def test_the_overlap_policy_begins_at_max_active_runs(api, worker, overlap, third):
    await store(api, ONE_STEP, max_active_runs=2, overlap=overlap)
    assert (await api("PATCH", X, {"jitter_seconds": 0})).json["max_active_runs"] == 2
    for _ in range(3):
        await fire(api)
    assert [each["reason"] for each in await items(api)] == [None, None, third]
    await complete(api, worker, (await take(worker, 2))[0])
    assert len(api.node.raft.state.tables.jobs) == 1 + (overlap == "buffer_all")


async def test_max_active_runs_refuses_what_contradicts_it(api):
    limited = {**ONE_STEP, "max_active_runs": 2}
    assert (await api("PUT", X, limited | {"overlap": "allow_all"})).pointer == "/overlap"
    assert (await api("PUT", X, limited | {"depends_on_past": True})).pointer == "/max_active_runs"


@pytest.mark.parametrize(
    "change", [{"timezone": "America/Los_Angeles"}, {"schedule": "30 0,12 * * *"}], ids=str
)
async def test_a_partial_run_finds_its_date_after_a_change_of_the_timing(api, worker, change):
    await store(api, ONE_STEP)
    own(api)
    jobs = [await night(api, worker) for _ in range(2)]
    later(api, 2)
    await api("PATCH", X, change)
    overwritten = day(jobs[0] if "timezone" in change else jobs[1])
    assert overwritten in (await api("POST", f"{X}/trigger")).json["detail"]
    answer = await api("POST", f"{X}/trigger", {"allow_partial": True})
    assert answer.json["last_complete"]["date"] == day(jobs[1])
    assert [each["date"] for each in await items(api, "&status=partial")] == [overwritten]


@both_kinds
@pytest.mark.parametrize("way", ["backfill", "replay", "skip"])
async def test_a_failure_counts_after_the_ledger_has_dropped_it(api, worker, definition, way):
    await store(api, definition, keep_runs=2)
    own(api)
    job = await night(api, worker, fail)
    for _ in range(3):
        await night(api, worker)
    later(api, 8)
    assert failures(api).value == 1
    assert day(job) in at_seven(api).text
    assert [each["date"] for each in await items(api, "&status=late")] == [day(job)]
    if way == "skip":
        assert (await api("POST", f"{X}/skip", dates_of(job))).json["dates"] == [day(job)]
    for end in () if way == "skip" else (fail, complete):
        if way == "backfill":
            await api("POST", f"{X}/backfill", dates_of(job))
        else:
            await api("POST", "/v1/dlq/replay", {"all": True})
        assert failures(api).value == 1
        await end(api, worker, *await take(worker))
    assert not (failures(api).value or at_seven(api).value or await overview(api))


async def test_a_rerun_repairs_a_failure_that_the_ledger_has_dropped(api, worker):
    await store(api, ONE_STEP, keep_runs=1)
    own(api)
    job = await night(api, worker, fail)
    await night(api, worker)
    assert (await api("POST", f"{X}/rerun", dates_of(job))).status == 200
    assert [each["status"] for each in await items(api, "&status=late")] == ["running"]
    await complete(api, worker, *await take(worker))
    assert not failures(api).value


async def test_a_backfill_repairs_a_dropped_failure_after_keep_runs_has_grown(api, worker):
    await store(api, ONE_STEP, keep_runs=1)
    own(api)
    job = await night(api, worker, fail)
    await night(api, worker)
    assert (await api("PATCH", X, {"keep_runs": 5})).status == 200
    await backfill(api, worker, dates_of(job))
    assert not failures(api).value


async def test_dropped_dates_are_listed_until_too_many_ranges_merge(api, worker, monkeypatch):
    monkeypatch.setattr(schedules_rows, "SETTLED_MAX", 3)
    await store(api, ONE_STEP, keep_runs=1)
    jobs = [await night(api, worker, end) for end in (complete, fail, complete, fail, complete)]
    await api("POST", f"{X}/skip", dates_of(jobs[1], jobs[3]))
    listed = await items(api, f"&from={day(jobs[0])}")
    found = {each["date"]: each["reason"] or each["status"] for each in listed}
    assert found == {day(jobs[2]): "completed", day(jobs[3]): "skipped", day(jobs[4]): "completed"}


async def test_a_skip_covers_the_dates_that_its_own_record_drops(api, worker):
    await store(api, ONE_STEP, keep_runs=2)
    own(api)
    first = await night(api, worker, fail)
    await night(api, worker, fail)
    await api("POST", f"{X}/pause")
    later(api, 50)
    await api("POST", f"{X}/skip", {"from": day(first), "to": "2999-01-01"})
    assert not failures(api).value


async def test_a_backfill_during_a_pause_hides_no_earlier_date(api, worker):
    await store(api, ONE_STEP, keep_runs=2)
    own(api)
    await night(api, worker)
    await api("POST", f"{X}/pause")
    later(api, 5 * 24 + 1)
    last = date.fromisoformat((await items(api))[-1]["date"])
    for days_before in (2, 1, 0):
        chosen = str(last - timedelta(days_before))
        await backfill(api, worker, {"from": chosen, "to": chosen})
    assert [each["reason"] for each in await items(api, "&status=late")] == ["paused"]


async def test_too_many_dropped_failures_become_a_range(api, worker, monkeypatch):
    monkeypatch.setattr(schedules_rows, "UNSETTLED_MAX", 2)
    await store(api, ONE_STEP, keep_runs=1)
    own(api)
    jobs = [await night(api, worker, fail) for _ in range(4)]
    await night(api, worker)
    assert [each["is_range"] for each in await items(api, "&status=late")] == [True, False]
    assert (failures(api).value, (await overview(api))[0]["count"]) == (4, 4)
    await api("POST", f"{X}/skip", dates_of(jobs[3]))
    assert "skip all" in (await api("POST", f"{X}/skip", dates_of(jobs[2]))).json["detail"]
    await backfill(api, worker, dates_of(jobs[0], jobs[2]))
    assert not failures(api).value


@pytest.mark.parametrize("is_owned", [False, True])
@pytest.mark.parametrize("verb", ["trigger", "backfill"])
async def test_tonights_run_waits_for_a_manual_run(api, worker, verb, is_owned):
    await store(api, ONE_STEP)
    if is_owned:
        own(api)
    job = await night(api, worker, fail)
    later(api, 23)
    body = {**dates_of(job), "overlap": "buffer_all"} if verb == "backfill" else {}
    assert (await api("POST", f"{X}/{verb}", body)).status == 201
    await fire(api)
    await complete(api, worker, *await take(worker))
    tonight = (await api.get(f"{X}/dates"))["items"][0]
    assert (tonight["reason"] or tonight["status"]) == "running"


async def test_a_rerun_keeps_to_max_active_runs(api, worker):
    await store(api, ONE_STEP, max_active_runs=2)
    jobs = [await night(api, worker) for _ in range(3)]
    await api("POST", f"{X}/rerun", dates_of(jobs[0], jobs[2]))
    assert len(api.node.raft.state.tables.jobs) == 2
    queued = [each for each in await items(api) if each["is_queued"]]
    assert [(each["date"], each["reason"]) for each in queued] == [(day(jobs[2]), "waiting")]


async def test_an_open_incident_names_the_current_cause(api, worker):
    async def incident():
        await evaluator.evaluate()
        (row,) = node.raft.state.tables.incidents.rows()
        return row

    node = api.node
    evaluator = AlertEvaluator(node.raft, node.proposer, node.wall, node.ready_queues, Mock())
    await store(api, ONE_STEP)
    own(api)
    await api("PUT", "/v1/alerts/late", {"watch": "failures", "limit": 1, "schedule": "x"})
    first, second = [await night(api, worker, fail) for _ in range(2)]
    later(api, 1)
    before = await incident()
    assert day(second) in before.text
    await backfill(api, worker, dates_of(second))
    after = await incident()
    assert day(first) in after.text
    assert (after.id, after.moves, after.notified_ms) == (before.id, 1, before.notified_ms)


@pytest.mark.parametrize("is_repaired", [True, False])
async def test_a_date_with_a_partial_run_is_rerun_once(api, worker, is_repaired):
    await store(api, ONE_STEP)
    job = await night(api, worker)
    later(api, 10)
    await api("POST", f"{X}/trigger", {"allow_partial": True})
    await complete(api, worker, *await take(worker))
    if is_repaired:
        await api("POST", f"{X}/rerun-stale", {})
        await complete(api, worker, *await take(worker))
    answer = await api("POST", f"{X}/rerun", dates_of(job))
    assert answer.status == 200, answer.json
    assert len(answer.json["runs"]) == 1
    await complete(api, worker, *await take(worker))
    assert await overview(api) == []


@both_kinds
async def test_a_backfill_counts_the_dates_that_are_running(api, worker, definition):
    await store(api, definition)
    await fire(api)
    (job,) = await take(worker)
    later(api, 1)
    answer = (await api("POST", f"{X}/backfill", dates_of(job))).json
    (backfill,) = (await api.get(f"{X}/backfills"))["items"]
    assert [each["reason"] for each in backfill["skipped_runs"]] == ["already_running"]
    assert answer["already_running"] == 1
