"""Tests where an interval schedule starts counting, and where `max_executions` ends it."""

import pytest

MONDAY = "2027-01-04T08:00:00.000Z"  # 09:00 in Berlin
WEEKLY = {"name": "t", "every_seconds": 604_800, "start_at": MONDAY}


async def utc(api, query="count=3", name="x"):
    return [each["utc"] for each in (await api.get(f"/v1/schedules/{name}/next?{query}"))["next"]]


@pytest.mark.parametrize(
    "when", [WEEKLY, {"name": "t", "any_of": [{"every_seconds": 604_800}], "start_at": MONDAY}]
)
async def test_an_interval_counts_from_its_start(api, when):
    answer = await api("PUT", "/v1/schedules/x", when)
    assert answer.json["next_run"] == MONDAY
    assert await utc(api) == [MONDAY, "2027-01-11T08:00:00.000Z", "2027-01-18T08:00:00.000Z"]
    again = await api("PUT", "/v1/schedules/x", when)
    assert again.json["outcome"] == "unchanged"
    moved = await api("PATCH", "/v1/schedules/x", {"start_at": "2027-01-05T10:00:00Z"})
    assert moved.json["next_run"] == "2027-01-05T10:00:00.000Z"
    free = await api("PATCH", "/v1/schedules/x", {"start_at": None})
    assert free.json["next_run"].endswith("T10:00:00.000Z")  # the interval keeps its phase


async def test_an_anchor_that_was_given_stays(api):
    anchor = "2027-01-01T00:00:00.000Z"
    await api("PUT", "/v1/schedules/x", {**WEEKLY, "anchor": anchor})
    assert (await utc(api))[0] == "2027-01-08T00:00:00.000Z"
    changed = await api("PATCH", "/v1/schedules/x", {"start_at": "2027-01-09T00:00:00Z"})
    assert (changed.json["anchor"], changed.json["next_run"][:10]) == (anchor, "2027-01-15")


async def test_the_last_run_is_the_last_that_is_shown(api):
    await api("PUT", "/v1/schedules/x", {**WEEKLY, "max_executions": 2})
    answer = await api.get("/v1/schedules/x/next?count=4")
    assert [each["utc"][:10] for each in answer["next"]] == ["2027-01-04", "2027-01-11"]
    assert answer["complete"] is True
    assert (await api.get("/v1/schedules/x/next?count=1"))["complete"] is False
    assert await utc(api, "after=2027-01-05T00:00:00Z") == ["2027-01-11T08:00:00.000Z"]
    assert await utc(api, "after=2027-02-01T00:00:00Z") == []
    preview = await api("POST", "/v1/schedules/preview", {**WEEKLY, "max_executions": 3})
    assert (len(preview.json["next"]), preview.json["complete"]) == (3, True)


async def test_omitted_occurrences_do_not_count_as_executions(api):
    holiday = {"from": "2027-01-11T00:00:00Z", "to": "2027-01-12T00:00:00Z"}
    body = {**WEEKLY, "max_executions": 2, "blackouts": [holiday]}
    await api("PUT", "/v1/schedules/x", body)
    assert [day[:10] for day in await utc(api, "count=9")] == ["2027-01-04", "2027-01-18"]
    shown = (await api.get("/v1/schedules/x/next?count=9&omitted=true"))["next"]
    assert [each["runs"] for each in shown] == [True, False, True]


async def test_diff_shows_the_runs_that_a_lower_max_executions_removes(api):
    await api("PUT", "/v1/schedules/x", {**WEEKLY, "max_executions": 3})
    answer = await api("POST", "/v1/schedules/x/diff", {"max_executions": 1})
    assert [each["utc"][:10] for each in answer.json["removed"]] == ["2027-01-11", "2027-01-18"]
    assert answer.json["added"] == []


async def test_a_schedule_that_has_run_shows_what_is_left(api, node):
    every = {"name": "t", "every_seconds": 60, "max_executions": 3, "overlap": "allow_all"}
    await api("PUT", "/v1/schedules/x", every)
    node.raft.state.tables.schedules["x"].executions = 2
    assert len(await utc(api)) == 1


async def test_a_blackout_may_name_its_zone(api):
    zoned = {
        "from": "2027-01-04T00:00:00+01:00[Europe/Berlin]",
        "to": "2027-01-05T00:00:00+01:00[Europe/Berlin]",
    }
    await api("PUT", "/v1/schedules/x", {**WEEKLY, "blackouts": [zoned]})
    assert (await utc(api))[0] == "2027-01-11T08:00:00.000Z"


@pytest.mark.parametrize("line", ["0 0 9 * * * 2027", "0 9 * * FRI#L", "0 9 1 * +MON"])
async def test_a_cron_line_may_have_a_year_a_last_weekday_or_a_plus(api, line):
    body = {"name": "t", "any_of": [{"schedule": line}, {"every_seconds": 60}]}
    assert (await api("PUT", "/v1/schedules/x", body)).status == 201
