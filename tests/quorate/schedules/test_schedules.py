"""Tests the SDK's schedules: the requests that it sends and the objects that it returns."""

from datetime import UTC, datetime, time, timedelta
from typing import Any

import pytest
from observed_nodes import ObservedNode

from quorate import Conflict, NotFound, Scheduler, SyncClient, TaskDefinitionError

NOON = datetime(2027, 1, 1, 12, tzinfo=UTC)
HOLIDAYS = {"name": "de", "days": ["2027-03-27"]}  # In Berlin, summer time begins on the next day.
BEFORE_HOLIDAY = datetime(2027, 3, 26, 12, tzinfo=UTC)


def sent(observed: ObservedNode, method: str) -> Any:
    """The body of the last request of this method."""
    return [request for request in observed.requests if request.method == method][-1].json


async def test_every_option_reaches_the_wire(observed: ObservedNode, app: Scheduler) -> None:
    await observed.api("POST", "/v1/calendars", HOLIDAYS)
    await app.client.schedules.create(
        "report",
        "30 2 * * *",
        id="nightly",
        payload={"a": 1},
        except_=["0 0 1 1 *", {"at": [NOON]}],
        timezone="Europe/Berlin",
        dst={"gap": "skip"},
        calendars=["de"],
        on_holiday="next",
        windows=[("22:00", time(6)), {"from": "12:00", "to": "13:00", "weekdays": ["mon"]}],
        outside_window="skip",
        blackouts=[(NOON, NOON + timedelta(days=1)), (time(1), time(2))],
        start_at=NOON,
        end_at="2028-01-01T00:00:00Z",
        max_executions=3,
        jitter="90s",
        overlap="buffer_one",
        catchup="all",
        catchup_window=timedelta(hours=1),
        catchup_max_runs=7,
        paused=True,
        note="not yet",
        queue="q",
        timeout="5m",
        tags=["x"],
    )
    assert sent(observed, "POST") == {
        "name": "report",
        "schedule": "30 2 * * *",
        "id": "nightly",
        "payload": {"a": 1},
        "except": [{"schedule": "0 0 1 1 *"}, {"at": ["2027-01-01T12:00:00.000Z"]}],
        "timezone": "Europe/Berlin",
        "dst": {"gap": "skip"},
        "calendars": ["de"],
        "on_holiday": "next",
        "windows": [
            {"from": "22:00", "to": "06:00:00"},
            {"from": "12:00", "to": "13:00", "weekdays": ["mon"]},
        ],
        "outside_window": "skip",
        "blackouts": [
            {"from": "2027-01-01T12:00:00.000Z", "to": "2027-01-02T12:00:00.000Z"},
            {"from": "01:00:00", "to": "02:00:00"},
        ],
        "start_at": "2027-01-01T12:00:00.000Z",
        "end_at": "2028-01-01T00:00:00.000Z",
        "max_executions": 3,
        "jitter_seconds": 90.0,
        "overlap": "buffer_one",
        "catchup": "all",
        "catchup_window_seconds": 3600.0,
        "catchup_max_runs": 7,
        "paused": True,
        "note": "not yet",
        "queue": "q",
        "timeout_seconds": 300.0,
        "tags": ["x"],
    }


@pytest.mark.parametrize(
    ("when", "body"),
    [
        ({"every": "5m"}, {"every_seconds": 300.0}),
        ({"every_seconds": 5, "anchor": NOON},
         {"every_seconds": 5, "anchor": "2027-01-01T12:00:00.000Z"}),
        ({"at": NOON}, {"at": ["2027-01-01T12:00:00.000Z"]}),
        ({"any_of": ["@daily", {"every": 60}], "windows": "off_peak"},
         {"any_of": [{"schedule": "@daily"}, {"every_seconds": 60.0}], "windows": "off_peak"}),
    ],
)  # fmt: skip
async def test_triggers_reach_the_wire(
    when: dict[str, Any], body: dict[str, Any], observed: ObservedNode, app: Scheduler
) -> None:
    await app.client.schedules.create("t", **when)
    assert sent(observed, "POST") == {"name": "t", **body}


async def test_invalid_arguments_are_refused_before_any_request(app: Scheduler) -> None:
    schedules = app.client.schedules
    with pytest.raises(ValueError, match="exactly one"):
        await schedules.create("t")
    with pytest.raises(ValueError, match="exactly one"):
        await schedules.put("x", "t", "@daily", every=5)
    with pytest.raises(TypeError, match="unknown job option 'timezome'"):
        await schedules.create("t", "@daily", timezome="UTC")  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="a list of names"):
        await schedules.create("t", "@daily", calendars="de")
    with pytest.raises(TypeError, match="several triggers"):
        await schedules.create("t", any_of="@daily")
    with pytest.raises(ValueError, match="needs a zone"):
        await schedules.create("t", at=datetime(2027, 1, 1))


async def test_put_and_change_tell_what_they_did(observed: ObservedNode, app: Scheduler) -> None:
    schedules = app.client.schedules
    made = await schedules.put("x", "t", "@daily", queue="q")
    again = await schedules.put("x", "t", "@daily", queue="q")
    assert (made.outcome, again.outcome, again.version) == ("created", "unchanged", 1)
    changed = await schedules.change("x", queue=None, jitter="1m", windows=None)
    assert sent(observed, "PATCH") == {"queue": None, "jitter_seconds": 60.0, "windows": None}
    assert {c.field: (c.before, c.after) for c in changed.changes} == {
        "queue": ("q", "default"),
        "jitter_seconds": (0.0, 60.0),
    }
    assert (await schedules.change("x", overlap="allow_all", if_version=2)).version == 3
    with pytest.raises(Conflict) as refused:
        await schedules.change("x", overlap="skip", if_version=2)
    assert refused.value.code == "version_mismatch"


async def test_next_preview_and_diff_give_reasons(observed: ObservedNode, app: Scheduler) -> None:
    schedules = app.client.schedules
    await observed.api("POST", "/v1/calendars", HOLIDAYS)
    berlin: dict[str, Any] = {"timezone": "Europe/Berlin", "calendars": ["de"]}
    await schedules.create("t", "30 2 * * *", id="x", **berlin)
    following = await schedules.next("x", 1, after=BEFORE_HOLIDAY)
    (night,) = following.next
    assert (night.notes[0].code, night.utc.hour) == ("gap", 1)
    assert "02:30" in following.explanation
    both = await schedules.preview(
        "30 2 * * *", omitted=True, count=2, after=BEFORE_HOLIDAY, **berlin
    )
    assert [(each.runs, each.reason) for each in both.next] == [(False, "holiday"), (True, None)]
    assert sent(observed, "POST") == {
        "schedule": "30 2 * * *", "count": 2, "omitted": True, **berlin,
        "after": "2027-03-26T12:00:00.000Z",
    }  # fmt: skip
    diff = await schedules.diff("x", 5, schedule="0 3 * * *")
    assert {each.utc.minute for each in diff.removed} == {30}
    assert {each.utc.minute for each in diff.added} == {0}


async def test_runs_beside_the_plan(observed: ObservedNode, app: Scheduler) -> None:
    schedules = app.client.schedules
    await schedules.create("t", "@daily", id="x")
    assert await schedules.trigger("x", payload=[1], priority="high", timeout="1m") == "1"
    assert sent(observed, "POST") == {"payload": [1], "priority": "high", "timeout_seconds": 60.0}
    assert await schedules.trigger("x", overlap="skip") is None
    (run,) = (await schedules.runs("x")).items
    assert (await schedules.runs("x", nominal=run.nominal_at)).items == [run]
    assert (await schedules.runs("x", nominal=NOON)).items == []
    skipped = [event for event in await schedules.timeline("x") if event.kind == "skipped"]
    assert [(event.count, event.reason) for event in skipped] == [(1, "overlap")]
    past = NOON.replace(year=2026)
    planned = await schedules.backfill("x", past, past + timedelta(days=1), dry_run=True)
    assert (planned.backfill_id, planned.count) == (None, 1)
    started = await schedules.backfill("x", past, "2026-01-10T12:00:00Z", per_minute=6)
    assert started.backfill_id == 1
    assert sent(observed, "POST")["per_minute"] == 6
    (progress,) = await schedules.backfills("x")
    assert (progress.launched, progress.total) == (0, 9)
    await schedules.stop_backfill("x", 1)
    with pytest.raises(NotFound):
        await schedules.stop_backfill("x", 2)
    await schedules.pause("x", "holiday")
    assert (await schedules.get("x")).note == "holiday"
    observed.api.node.wall.advance(2 * 86_400_000)
    resumed = await schedules.resume("x")
    assert (resumed.paused, resumed.left_out) == (False, 2)


async def test_all_pages_are_listed(observed: ObservedNode, app: Scheduler) -> None:
    for name in "edcba":
        await app.client.schedules.create("t", "@daily", id=name)
    observed.page_size = 2
    assert [view.schedule_id for view in await app.client.schedules.list()] == [*"abcde"]
    assert len(observed.requests) == 5 + 3


async def test_declared_schedules_are_stored_once_and_follow_the_code(
    observed: ObservedNode, app: Scheduler
) -> None:
    @app.every("90s", id="often", payload={"a": 1}, overlap="allow_all", timeout="1h")
    @app.cron("*/5 * * * *", timezone="Europe/Berlin", windows="off_peak")
    @app.task(queue="mail", timeout="5m")
    async def sweep(payload: dict[str, int] | None = None) -> None: ...

    await app.sync_schedules()
    swept, often = (await observed.schedule("sweep")), (await observed.schedule("often"))
    assert (swept["schedule"], swept["timezone"]) == ("*/5 * * * *", "Europe/Berlin")
    assert (swept["queue"], swept["timeout_seconds"]) == ("mail", 300.0)
    assert (often["every_seconds"], often["overlap"]) == (90, "allow_all")
    assert (often["queue"], often["timeout_seconds"]) == ("mail", 3600.0)
    await app.client.schedules.trigger("often")
    await app.client.schedules.change("often", every=30)
    await app.client.schedules.pause("often")
    views = await app.sync_schedules()
    counts = [("sweep", 0), ("often", 1)]  # A named application returns them in the order of ids.
    assert [(view.schedule_id, view.run_count) for view in views] == (
        sorted(counts) if app.name else counts
    )
    often = await observed.schedule("often")
    # With a name, only the next version overwrites a change that was made by hand.
    assert (often["every_seconds"], often["paused"]) == (30 if app.name else 90, True)
    assert (await observed.schedule("sweep"))["version"] == 1


def test_an_invalid_declaration_fails_immediately() -> None:
    app = Scheduler("http://127.0.0.1:1", name="shop")
    with pytest.raises(TaskDefinitionError, match="timezome"):
        app.cron("@daily", timezome="UTC")  # type: ignore[call-arg]
    with pytest.raises(TaskDefinitionError, match="duration"):
        app.every("5m", jitter="soon")


@pytest.mark.real
async def test_the_sync_client_manages_schedules_too(observed: ObservedNode) -> None:
    import asyncio

    def use() -> tuple[str, int, list[str]]:
        with SyncClient(observed.urls) as client:
            client.schedules.put("x", "t", "@daily")
            forecast = client.schedules.next("x")
            listed = [view.schedule_id for view in client.schedules.iterate()]
            return client.schedules.change("x", queue="q").outcome, len(forecast.next), listed

    assert await asyncio.to_thread(use) == ("changed", 10, ["x"])


def test_a_declared_workflow_has_the_steps_that_are_added_later() -> None:
    app = Scheduler(name="shop")
    flow = app.workflow("etl")
    app.every("1h", timeout="30m", tags=["a"])(flow)

    @flow.task()
    async def extract() -> None: ...

    body = app.schedules[0].body()
    assert (body["every_seconds"], body["tags"], "name" in body) == (3600, ["a"], False)
    workflow = body["workflow"]
    assert (workflow["name"], workflow["timeout_seconds"]) == ("etl", 1800)
    assert [step["id"] for step in workflow["steps"]] == ["extract"]
    with pytest.raises(TaskDefinitionError, match="has no queue: set that option on its steps"):
        app.cron("@daily", id="other", queue="q")(flow)
