"""Tests check-ins: external work reports to the cluster, and is late when it does not."""

from typing import Any

import pytest
from api_fakes import Api

from cluster.actors.alerts.evaluator import defer_unreported_checkins
from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.schedule_timing_types import TimingPlan
from cluster.machine.stored.alerts.rows import Checkin
from cluster.machine.stored.alerts.tables import Checkins

HOUR_MS = 3_600_000
HOURLY = {"schedule": "30 * * * *", "grace_seconds": 600, "longest_seconds": 1200}


async def seen(api: Api) -> tuple[str, str]:
    """Returns the check-in's state and the time (HH:MM) at which it is expected next."""
    view = await api.get("/v1/checkins/backup")
    return view["state"], view["expected_at"][11:16]


async def made(api: Api, **fields: Any) -> str:
    answer = await api("PUT", "/v1/checkins/backup", fields or HOURLY)
    assert answer.status == 200, answer.json
    return str(answer.json["path"])


async def test_a_checkin_is_late_until_it_reports(api: Api) -> None:
    path = await made(api)  # at 11:06:40
    assert await seen(api) == ("new", "11:30")
    api.node.wall.advance(HOUR_MS // 2)
    assert await seen(api) == ("new", "11:30")
    api.node.wall.advance(240_000)
    assert await seen(api) == ("late", "11:30")
    assert (await api("GET", path)).status == 204  # at 11:40:40
    assert await seen(api) == ("ok", "12:30")


async def test_a_checkin_due_during_an_outage_is_deferred(api: Api) -> None:
    """The cluster was down when the report was due, and for longer than the reporter retries."""
    path, node = await made(api), api.node
    node.wall.advance(HOUR_MS * 2)  # it is 13:06:40, and no timer has fired
    await api("PUT", "/v1/checkins/other", HOURLY)
    assert await seen(api) == ("new", "11:30")
    await defer_unreported_checkins(node.raft, node.proposer, node.clock)
    assert await seen(api) == ("new", "13:30")
    node.wall.advance(HOUR_MS // 2)
    await api("PUT", "/v1/checkins/other", HOURLY)  # 7 minutes late: the report may still come
    node.wall.advance(HOUR_MS // 12)
    assert await seen(api) == ("late", "13:30")
    await api("GET", path)
    assert await seen(api) == ("ok", "14:30")


async def test_a_run_may_take_longer_than_until_the_next(api: Api) -> None:
    path = await made(api, **{**HOURLY, "longest_seconds": 7200})
    await api("GET", f"{path}/start")
    api.node.wall.advance(HOUR_MS)
    assert (await seen(api))[0] == "running"
    await api("GET", path)
    assert await seen(api) == ("ok", "12:30")


async def test_runs_that_begin_and_never_end_are_missed(api: Api) -> None:
    path = await made(api, **{**HOURLY, "longest_seconds": None})
    api.node.wall.advance(1_400_000)  # it is 11:30
    for state, minutes in (("running", 60), ("running", 11), ("late", 49), ("late", 1)):
        if minutes > 11:
            await api("GET", f"{path}/start")
        assert await seen(api) == (state, "12:30")
        api.node.wall.advance(minutes * 60_000)
    await api("GET", path)
    assert await seen(api) == ("ok", "14:30")


def test_a_clock_that_is_set_back_makes_none_late() -> None:
    table = Checkins()
    for name, heard_ms, due_ms in (("before", 900, 1_500), ("while", 8_000, 8_600)):
        table.put(Checkin(name, "x", TimingPlan(()), 0, due_ms=due_ms, heard_ms=heard_ms))
    table.set_back(ClockCorrection(from_ms=8_000, to_ms=1_000))
    assert [(row.heard_ms, row.due_ms) for row in table.rows()] == [(900, 1_500), (1_000, 1_600)]


async def test_a_slightly_early_report_counts(api: Api) -> None:
    """Clocks differ, so a report at 11:29:50 counts for 11:30."""
    path = await made(api)
    api.node.wall.advance(1_390_000)
    await api("GET", path)
    assert await seen(api) == ("ok", "12:30")


async def test_a_run_has_a_beginning_and_an_end(api: Api) -> None:
    path = await made(api)
    api.node.wall.advance(1_400_000)
    await api("GET", f"{path}/start")
    assert await seen(api) == ("running", "12:30")
    api.node.wall.advance(1_201_000)
    assert await seen(api) == ("overrunning", "12:30")
    assert (await api("POST", f"{path}/3", b"disk \xff full\n", type="text/x")).status == 204
    view = await api.get("/v1/checkins/backup")
    assert (view["state"], view["message"]) == ("failed", "disk � full")
    assert view["took_seconds"] == 1201
    await api("GET", f"{path}/0")
    assert (await api.get("/v1/checkins/backup"))["message"] == ""
    assert await seen(api) == ("ok", "12:30")


async def test_a_run_that_outlasts_its_hour_is_expected_at_the_next(api: Api) -> None:
    path = await made(api)
    api.node.wall.advance(1_400_000)
    await api("GET", f"{path}/start")
    api.node.wall.advance(HOUR_MS + 60_000)
    await api("GET", path)  # at 12:31
    assert await seen(api) == ("ok", "13:30")


async def test_an_interval_counts_from_the_last_time(api: Api) -> None:
    path = await made(api, every_seconds=7200)
    api.node.wall.advance(HOUR_MS)
    await api("GET", path)
    assert await seen(api) == ("ok", "14:06")


async def test_a_change_keeps_the_url_and_the_state(api: Api) -> None:
    path = await made(api)
    await api("GET", f"{path}/fail")
    assert await made(api, schedule="0 4 * * *", timezone="Europe/Berlin") == path
    assert await seen(api) == ("failed", "03:00")


async def test_rapid_reports_write_no_log_entries(api: Api) -> None:
    path = await made(api)
    await api("GET", path)
    before = api.node.raft.applied_index
    for _ in range(5):
        assert (await api("GET", path)).status == 204
    assert api.node.raft.applied_index == before


@pytest.mark.parametrize("end", ["x", "/nonsense", "/1234", "/start/"])
async def test_other_addresses_do_nothing(api: Api, end: str) -> None:
    path = await made(api)
    assert (await api("GET", path + end)).status in (404, 422)
    assert (await api("GET", "/v1/checkins/other/secret")).code == "unknown_checkin"
    assert (await seen(api))[0] == "new"


@pytest.mark.parametrize(
    ("fields", "told"),
    [
        ({}, "exactly one of schedule and every_seconds"),
        ({"schedule": "99 * * * *"}, "not a valid value for the minute"),
        ({"schedule": "0 0 30 2 *"}, "never"),
        ({"schedule": "@reboot"}, "@reboot"),
        ({"schedule": "0 0 * * *", "timezone": "Mars"}, "Mars"),
        ({"every_seconds": 0}, ">= 1"),
    ],
)
async def test_an_invalid_schedule_is_refused(api: Api, fields: dict[str, Any], told: str) -> None:
    answer = await api("PUT", "/v1/checkins/backup", fields)
    assert answer.status == 422
    assert told in answer.json["detail"]
    assert (await api.get("/v1/checkins"))["items"] == []


async def test_the_error_at_the_limit_of_checkins_says_what_to_do(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Checkins, "rows_max", 1)
    monkeypatch.setattr(Checkins, "rows_share", 1)
    await made(api)
    answer = await api("PUT", "/v1/checkins/other", HOURLY)
    assert answer.json["detail"].endswith("Delete one first.")


async def test_reporting_needs_only_the_secret_url(api: Api) -> None:
    """This holds with access control too. Only keys that may change the check-in see its URL."""
    admin = {"Authorization": f"Bearer {(await api('POST', '/v1/access/init', {})).json['key']}"}
    made = await api("PUT", "/v1/checkins/backup", HOURLY, **admin)
    reader = await api("POST", "/v1/keys", {"name": "r", "role": "viewer"}, **admin)
    viewer = {"Authorization": f"Bearer {reader.json['key']}"}
    assert (await api.get("/v1/checkins/backup", **viewer))["path"] is None
    assert (await api("GET", made.json["path"])).status == 204
    assert (await api.get("/v1/checkins/backup", **viewer))["state"] == "ok"


async def test_a_name_that_would_break_a_crontab_is_refused(api: Api) -> None:
    answer = await api("PUT", "/v1/checkins/50%25%20off", HOURLY)
    assert (answer.status, answer.code) == (422, "validation")
