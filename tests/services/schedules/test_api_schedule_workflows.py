"""Schedules that start workflows, the logical time of their runs, and backfills by date."""

import json

import pytest
from api_fakes import serving
from schedule_helpers import (
    MARCH,
    NIGHTLY,
    STEPS,
    TIMING,
    X,
    complete,
    copy_of,
    day,
    fail,
    finish,
    fire,
    statuses,
    store,
    take,
)

from cluster.machine.invariants import check_invariants
from cluster.machine.reducers.time import jobs_due_soon
from quorate.cli.schedules.definition_file import READ_ONLY_FIELDS

TEMPLATE = {
    "parameters": {"run_date": {"type": "date"}, "until": {"type": "time"}, "n": {"default": "a"}},
    "workflow": {"name": "etl", "steps": [{"id": "a", "name": "t", "payload": [
        {"$param": "run_date"}, {"$param": "until"}, {"$param": "n"},
    ]}]},
}  # fmt: skip
USES_TEMPLATE = {**TIMING, "template": "etl", "parameters": {"until": "{{ quorate.interval_end }}"}}


@pytest.fixture(autouse=True)
def state_stays_valid(api):
    yield
    check_invariants(api.node.raft.state)
    check_invariants(copy_of(api.node.raft.state))


async def test_each_step_knows_the_run_and_the_schedule_waits_for_all_of_them(api):
    await store(api, on_failure={"name": "t"})
    worker = await api.worker()
    await fire(api)
    (extract,) = await take(worker)
    assert json.loads(extract.payload) == {"path": f"in/{day(extract)}.csv"}
    interval = extract.logical.data_interval
    assert (interval.end.hour, interval.end.minute, (interval.end - interval.start).days) == (
        0,
        30,
        1,
    )
    await complete(api, worker, extract)
    (load,) = await take(worker)
    assert load.logical == extract.logical
    await fire(api)
    schedule = await api.get(X)
    assert (schedule["running"], schedule["skipped_count"], schedule["starts"]) == (
        1,
        1,
        "workflow",
    )
    await fail(api, worker, load)
    (alarm,) = await take(worker)
    assert (alarm.logical, json.loads(alarm.payload)["job"]["status"]) == (load.logical, "failed")
    assert [each["outcome"] for each in (await api.get(X))["recent"]] == ["failed"]
    dropped, item = (await api.get(f"{X}/dates?steps=true"))["items"]
    assert (dropped["status"], dropped["reason"]) == ("missing", "overlap")
    assert item["steps"] == {"extract": "completed", "load": "failed"}
    workflow = await api.get(f"/v1/workflows/{item['workflow_id']}")
    assert (workflow["schedule_id"], workflow["run_date"]) == ("x", day(load))
    assert len((await api.get("/v1/workflows?schedule=x"))["items"]) == 1
    assert [job["status"] for job in (await api.get(f"{X}/runs"))["items"]] == ["failed"]

    await api("POST", f"/v1/workflows/{workflow['id']}/retry", {})
    assert await statuses(api) == {day(load): "running"}
    (again,) = await take(worker)
    assert again.logical == load.logical
    await complete(api, worker, again)
    assert await statuses(api) == {day(load): "completed"}


@pytest.mark.parametrize("overlap", ["cancel_other", "terminate_other"])
async def test_a_new_run_cancels_the_whole_previous_workflow(api, overlap):
    await store(api, overlap=overlap)
    worker = await api.worker()
    await fire(api)
    (old,) = await take(worker)
    await fire(api)
    (new,) = await take(worker)
    assert await statuses(api) == {day(old): "cancelled", day(new): "running"}
    assert new.logical.start_ms == old.logical.nominal_ms


async def test_runs_that_wait_keep_their_intervals_through_a_snapshot(api):
    await store(api, overlap="buffer_all", catchup="all")
    await fire(api, hours=50)
    state = api.node.raft.state
    assert copy_of(state).tables.schedules["x"].starts == state.tables.schedules["x"].starts
    worker, times = await api.worker(), []
    for _ in range(3):
        (job,) = await take(worker)
        times.append(job.logical)
        await fail(api, worker, job)
    assert [each.nominal_ms - each.start_ms for each in times] == [86_400_000] * 3
    assert [each.start_ms for each in times[1:]] == [each.nominal_ms for each in times[:-1]]


async def test_the_jobs_of_a_large_fan_out_and_undo_jobs_inherit_the_time(api):
    steps = [
        {"id": "a", "name": "t", "undo": {"name": "t"}},
        {"id": "b", "name": "u", "after": ["a"], "each": [*range(200)]},
    ]
    await store(api, workflow={"name": "etl", "steps": steps})
    worker = await api.worker()
    run = (await api("POST", f"{X}/trigger")).json["workflow_id"]
    (first,) = await take(worker)
    await complete(api, worker, first)
    jobs = copy_of(api.node.raft.state).tables.jobs
    assert [jobs[i].extra.logical for i in jobs] == [first.logical] * 200
    await api("POST", f"/v1/workflows/{run}/cancel", {})
    assert (await take(worker))[0].logical == first.logical
    assert [*(await statuses(api)).values()] == ["running"]


async def test_a_backfill_keeps_its_limit_and_a_slow_day_holds_up_no_other(api):
    await store(api)
    started = await api("POST", f"{X}/backfill", {**MARCH, "max_parallel": 2})
    assert started.json["dates"] == ["2026-03-28", "2026-03-29", "2026-03-30", "2026-03-31"]
    worker = await api.worker()
    slow, job = await take(worker, 2)
    await fail(api, worker, job)
    (job,) = await take(worker)
    assert job.logical.texts() == {
        "run_date": "2026-03-30", "nominal_at": "2026-03-30T00:30:00+02:00",
        "interval_start": "2026-03-29T00:30:00+01:00", "interval_end": "2026-03-30T00:30:00+02:00",
        "interval_start_date": "2026-03-29",
    }  # fmt: skip
    await finish(api, worker, job)
    await finish(api, worker, *await take(worker))
    progress = await api.get(started.headers["Location"])
    counts = [progress[name] for name in ("status", "running", "succeeded", "failed", "waiting")]
    assert counts == ["running", 1, 2, 1, 0]
    await fire(api)  # The overlap policy `skip` does not count the backfill's runs.
    await finish(api, worker, *await take(worker))
    await finish(api, worker, slow)
    assert (await api.get(started.headers["Location"]))["status"] == "finished"
    assert await statuses(api, "?status=failed") == {"2026-03-29": "failed"}

    again = (await api("POST", f"{X}/backfill", {**MARCH, "skip_succeeded": True})).json
    assert (again["dates"], again["already_succeeded"]) == (["2026-03-29"], 3)
    (job,) = await take(worker)
    assert job.logical.texts()["interval_start_date"] == "2026-03-28"
    await finish(api, worker, job)
    nothing = await api("POST", f"{X}/backfill", {**MARCH, "skip_succeeded": True})
    assert (nothing.status, nothing.json["backfill_id"]) == (200, None)
    page = await api.get(f"{X}/dates?from=2026-03-29&to=2026-03-31&limit=2")
    rest = await api.get(f"{X}/dates?from=2026-03-29&to=2026-03-31&cursor={page['next_cursor']}")
    assert [(each["date"][-2:], each["runs"]) for each in page["items"] + rest["items"]] == [
        ("31", 1), ("30", 1), ("29", 2),
    ]  # fmt: skip


async def test_a_backfill_runs_newest_first_skips_running_days_and_can_be_cancelled(api):
    await store(api)
    await api("POST", f"{X}/backfill", {**MARCH, "max_parallel": 2, "order": "newest_first"})
    worker = await api.worker()
    assert [*map(day, await take(worker, 2))] == ["2026-03-31", "2026-03-30"]
    await api("POST", f"{X}/backfill", {"from": "2026-03-30", "to": "2026-03-30"})
    assert (await api.get(f"{X}/backfills/2"))["skipped"] == 1
    assert (await api("DELETE", f"{X}/backfills/1")).status == 204
    assert (await api.get(f"{X}/backfills/1"))["running"] == 2
    assert (await api("DELETE", f"{X}/backfills/1?cancel_runs=true")).status == 204
    progress = await api.get(f"{X}/backfills/1")
    assert [progress[name] for name in ("status", "cancelled", "skipped")] == ["cancelled", 2, 2]
    assert await statuses(api) == {"2026-03-31": "cancelled", "2026-03-30": "cancelled"}


@pytest.mark.parametrize("keep_runs", [None, 10])
async def test_a_schedule_of_jobs_is_backfilled_and_listed_by_date_too(api, keep_runs):
    await store(api, {**TIMING, "name": "t", "max_retries": 0, "keep_runs": keep_runs})
    await api("POST", f"{X}/backfill", {**MARCH, "to": "2026-03-30"})
    worker = await api.worker()
    good, bad, slow = await take(worker, 3)
    await complete(api, worker, good)
    await fail(api, worker, bad)
    assert await statuses(api) == {day(good): "completed", day(bad): "failed", day(slow): "running"}
    asked = {**MARCH, "skip_succeeded": True, "dry_run": True}
    assert (await api("POST", f"{X}/backfill", asked)).json["already_succeeded"] == 1
    await api("POST", f"/v1/jobs/{bad.job_id}/retry", {})
    assert (await take(worker))[0].logical == bad.logical
    assert (await statuses(api))[day(bad)] == "running"
    assert (await api("PATCH", X, {"priority": 1})).json["keep_runs"] == keep_runs


async def test_the_index_keeps_the_newest_occurrences(api):
    await store(api, keep_runs=2)
    await api("POST", f"{X}/backfill", MARCH)
    assert [*await statuses(api)] == ["2026-03-31", "2026-03-30"]


BAD_BACKFILLS = [
    ({"from": "2026-03-02", "to": "2026-03-01"}, "/to", "must come after"),
    ({"from": "2026-02-30", "to": "2026-03-01"}, "/from", "neither a date"),
    ({"from": "", "to": "2026-03-01"}, "/from", "neither a date"),
    ({"from": "1969-01-01", "to": "2026-03-01"}, "/from", "before 1970"),
    ({"from": "2026-03-01", "to": "2099-01-01"}, "/to", "in the future"),
    ({"from": "2026-03-01", "to": "9999-12-31"}, "/to", "in the future"),
    ({"from": "2024-01-01", "to": "2025-12-31"}, "/to", "too many"),
    ({**MARCH, "max_parallel": 0}, "/max_parallel", ""),
    ({**MARCH, "max_parallel": 2, "overlap": "skip"}, "/max_parallel", "not both"),
    ({**MARCH, "order": "random"}, "/order", ""),
]


async def test_a_bad_backfill_starts_nothing(api):
    await store(api, {"every_seconds": 60, "anchor": "2020-01-01T00:00:00Z", "name": "t"})
    for body, pointer, words in BAD_BACKFILLS:
        answer = await api("POST", f"{X}/backfill", body)
        assert answer.status == 422, body
        assert answer.pointer == pointer
        assert words in answer.json["detail"]
    assert (await api.get(f"{X}/backfills"))["items"] == []


def with_step(**fields):
    return {"workflow": {"name": "etl", "steps": [{"id": "a", **fields}]}}


BAD_DEFINITIONS = [
    ({"queue": "other"}, "/queue"),
    ({"payload": 1}, "/payload"),
    ({"max_retries": 0}, "/max_retries"),
    ({"name": "other"}, "/name"),
    ({"template": "etl"}, "/workflow"),
    ({"parameters": {}}, "/parameters"),
    ({"workflow": {**NIGHTLY["workflow"], "key": "k"}}, "/workflow/key"),
    (with_step(name="t", after=["b"]), "/workflow/steps/0/after/0"),
    (with_step(name="t", payload="{{ quorate.ds }}"), "/workflow/steps"),
    (with_step(wait_for={"event": "in:{{ quorate.day }}"}), "/workflow/steps"),
    ({"workflow": None, "template": "none"}, "/template"),
    ({"workflow": None, "template": "etl"}, "/parameters/until"),
    ({"workflow": None, **USES_TEMPLATE, "template_version": 9}, "/template_version"),
    ({"workflow": None, "template": "etl", "parameters": {"until": "{{ quorate.run_date }}"}},
     "/parameters/until"),
    ({"workflow": None, "name": "t", "payload": "{{ quorate.ds }}"}, "/payload"),
]  # fmt: skip


async def test_a_bad_definition_is_not_stored(api):
    await api("PUT", "/v1/templates/etl", TEMPLATE)
    for fields, pointer in BAD_DEFINITIONS:
        answer = await api("PUT", X, {**NIGHTLY, **fields})
        assert answer.status == 422, fields
        assert answer.pointer == pointer, answer
    assert (await api("GET", X)).status == 404


async def test_a_definition_can_be_read_sent_back_and_changed(api):
    await store(api, tags=["a"])
    shown = {
        name: value for name, value in (await api.get(X)).items() if name not in READ_ONLY_FIELDS
    }
    assert (shown["name"], shown["workflow"]) == ("etl", NIGHTLY["workflow"])
    assert (await store(api, shown))["outcome"] == "unchanged"
    changed = (await api("PATCH", X, {"schedule": "0 1 * * *"})).json
    assert [each["field"] for each in changed["changes"]] == ["schedule"]
    assert (await api("POST", f"{X}/trigger", {"payload": 1})).pointer == "/payload"
    job = (await api("PATCH", X, {"name": "t"})).json
    assert (job["workflow"], job["starts"], job["tags"]) == (None, None, ["a"])
    assert (await api("PATCH", X, with_step(name="t", queue="q"))).json["queue"] == "q"


async def test_a_template_gets_the_time_as_parameters_and_its_active_version_runs(api):
    await api("PUT", "/v1/templates/etl", TEMPLATE)
    await store(api, USES_TEMPLATE)
    pinned = {**USES_TEMPLATE, "template_version": 1}
    await api("PUT", "/v1/schedules/pinned", pinned)
    parameters = {**TEMPLATE["parameters"], "n": {"default": "b"}}
    await api("PUT", "/v1/templates/etl", {**TEMPLATE, "parameters": parameters})
    worker = await api.worker()
    for path, value in ((X, "b"), ("/v1/schedules/pinned", "a")):
        await api("POST", f"{path}/backfill", {"from": "2026-03-30", "to": "2026-03-30"})
        (job,) = await take(worker)
        assert json.loads(job.payload) == ["2026-03-30", "2026-03-30T00:30:00+02:00", value]
    assert (await store(api, USES_TEMPLATE))["outcome"] == "unchanged"
    named = await store(api, {**TIMING, "name": "etl", "parameters": USES_TEMPLATE["parameters"]})
    assert (named["outcome"], named["template"]) == ("unchanged", "etl")


async def test_undoing_a_deletion_brings_back_the_workflow_the_dates_and_the_backfill(api):
    await store(api)
    await api("POST", f"{X}/backfill", {**MARCH, "max_parallel": 1})
    worker = await api.worker()
    (job,) = await take(worker)
    undo = (await api("DELETE", X)).headers["X-Quorate-Undo"]
    await finish(api, worker, job)
    assert (await api("POST", f"/v1/undo/{undo}", {})).status == 200
    assert day(*await take(worker)) == "2026-03-29"
    assert await statuses(api) == {"2026-03-29": "running", "2026-03-28": "completed"}


async def test_work_that_is_submitted_with_a_logical_time_passes_it_on(api):
    time = {"nominal_at": "2026-03-29T23:00:00Z", "timezone": "Europe/Berlin"}
    worker = await api.worker()
    await api("POST", "/v1/jobs/batch", [{"name": "t", "logical_time": time}] * 5)
    await api("POST", "/v1/workflows", {**NIGHTLY["workflow"], "logical_time": time})
    assert [*map(day, await take(worker, 6))] == ["2026-03-30"] * 6
    bad = await api("POST", "/v1/jobs", {"name": "t", "logical_time": {**time, "timezone": "X"}})
    assert bad.pointer == "/logical_time/timezone"


async def test_tenants_and_keys_for_some_queues_are_kept_apart(tenants):
    await tenants("red", "PUT", "/v1/templates/etl", TEMPLATE)
    assert (await tenants("red", "PUT", X, USES_TEMPLATE)).status == 201
    assert (await tenants("blue", "PUT", X, USES_TEMPLATE)).pointer == "/template"
    await tenants("red", "POST", f"{X}/backfill", MARCH)
    assert (await tenants("blue", "GET", f"{X}/dates")).status == 404
    runs = (await tenants.get("red", "/v1/workflows?schedule=x"))["items"]
    assert [each["schedule_id"] for each in runs] == ["x"] * 4
    tenants.keys["viewer"] = await tenants.key("red", role="viewer")
    assert (await tenants.get("viewer", X))["parameters"] is None

    steps = [STEPS[0], {**STEPS[1], "queue": "private"}]
    wide = {**TIMING, "workflow": {"name": "etl", "steps": steps}}
    await tenants("red", "PUT", X, wide)
    tenants.keys["narrow"] = await tenants.key("red", role="operator", queues=["default"])
    assert (await tenants("narrow", "POST", f"{X}/trigger")).status == 403
    assert (await tenants("narrow", "POST", f"{X}/backfill", MARCH)).status == 403
    assert (await tenants("narrow", "PUT", "/v1/schedules/y", wide)).status == 403


async def test_an_encrypted_workflow_is_stored_once_and_its_placeholders_are_filled(tmp_path):
    async with serving(tmp_path / "sealed", encryption_key=f"default={'cd' * 32}") as api:
        await api("PUT", "/v1/tenants/default/encryption", {})
        await store(api)
        assert (await store(api))["outcome"] == "unchanged"
        assert (await api.get(X))["workflow"] == NIGHTLY["workflow"]
        await api("POST", f"{X}/backfill", {"from": "2026-03-30", "to": "2026-03-30"})
        assert json.loads((await take(await api.worker()))[0].payload) == {
            "path": "in/2026-03-30.csv"
        }
        assert b".csv" not in b"".join(api.node.raft.snapshot())


async def test_scaling_expects_the_first_steps_and_not_a_job_named_like_the_workflow(api):
    await store(api)
    state = api.node.raft.state
    expected = jobs_due_soon._estimated_runs(state, "x", state.tables.schedules["x"].next_fire_ms)
    assert [(kind[:2], count) for kind, count in expected] == [(("default", "t"), 1)]


async def run_with_failed_undo(api):
    """Runs one date, whose last step and first undo fail. Returns the range of that date."""
    undo = {"name": "t", "max_retries": 0}
    steps = [
        {"id": "hold", "name": "t", "undo": undo},
        {"id": "charge", "name": "t", "undo": undo, "after": ["hold"]},
        {"id": "ship", "name": "t", "max_retries": 0, "after": ["charge"]},
    ]
    await store(api, workflow={"name": "etl", "steps": steps})
    dates = {"from": "2026-03-30", "to": "2026-03-30"}
    await api("POST", f"{X}/backfill", dates)
    worker = await api.worker()
    for end in (complete, complete, fail, fail, complete):
        await end(api, worker, *await take(worker))
    return dates


async def test_a_date_shows_the_step_whose_undo_has_failed(api):
    await run_with_failed_undo(api)
    (run,) = [each for each in (await api.get(f"{X}/dates?steps=true"))["items"] if each["runs"]]
    assert run["steps"] == {"hold": "undone", "charge": "undo_failed", "ship": "failed"}


async def test_a_backfill_past_a_failed_undo_needs_a_confirmation(api):
    dates = await run_with_failed_undo(api)
    refused = await api("POST", f"{X}/backfill", dates)
    assert (refused.status, refused.json.get("code")) == (409, "confirmation_required")
    assert "The undo of 'charge'" in refused.json["detail"]
    assert await statuses(api) == {dates["from"]: "failed"}
    await api("POST", f"{X}/backfill", {**dates, "confirm": refused.json["preview"]["digest"]})
    assert await statuses(api) == {dates["from"]: "running"}
