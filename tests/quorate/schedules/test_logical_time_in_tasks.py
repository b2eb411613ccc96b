"""A run's logical time reaches a stubbed context and a container, and changes no data."""

from datetime import UTC, date, datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from quorate import BeginAgain, Context, Scheduler
from quorate.contrib.engines.base import _environment
from quorate.testing import ContextStub, simulated

BERLIN = ZoneInfo("Europe/Berlin")
AFTER_CLOCK_CHANGE = datetime(2026, 3, 30, tzinfo=BERLIN)


def test_a_stub_has_the_date_and_the_interval_also_in_its_retry() -> None:
    first = ContextStub(nominal_at=AFTER_CLOCK_CHANGE)
    for context in (first, ContextStub(attempt=2, after=first)):
        assert (context.run_date, context.nominal_at) == (date(2026, 3, 30), AFTER_CLOCK_CHANGE)
        start, end = context.data_interval
        assert end - start == timedelta(hours=23)
    assert ContextStub().run_date is None


def test_a_stub_takes_the_start_of_its_interval() -> None:
    start, end = (datetime(2026, 3, 30, hour, tzinfo=UTC) for hour in (6, 12))
    assert ContextStub(nominal_at=end, interval_start=start).data_interval == (start, end)


@pytest.mark.parametrize("zone", [None, timezone(timedelta(hours=2))])
def test_a_stub_refuses_a_time_without_a_named_zone(zone: timezone | None) -> None:
    with pytest.raises(ValueError, match="needs a time zone"):
        ContextStub(nominal_at=AFTER_CLOCK_CHANGE.replace(tzinfo=zone))


async def test_a_container_gets_the_time_as_variables() -> None:
    variables = await _environment(ContextStub(nominal_at=AFTER_CLOCK_CHANGE), "mark", None, None)
    expected = {
        "QUORATE_RUN_DATE": "2026-03-30",
        "QUORATE_NOMINAL_AT": "2026-03-30T00:00:00+02:00",
        "QUORATE_INTERVAL_START": "2026-03-29T00:00:00+01:00",
        "QUORATE_INTERVAL_END": "2026-03-30T00:00:00+02:00",
        "QUORATE_INTERVAL_START_DATE": "2026-03-29",
        "QUORATE_SCHEDULE_ID": "test",
    }
    assert expected.items() <= variables.items()
    assert not expected.keys() & await _environment(ContextStub(), "mark", None, None)


async def test_text_that_a_run_passes_on_is_not_taken_for_a_placeholder() -> None:
    app, text = Scheduler(name="shop"), "{{ quorate.run_date }}"
    received = {}

    @app.task()
    async def child(data: list[str], ctx: Context) -> None:
        received[data[0]] = data[1], ctx.run_date

    @app.cron("0 0 * * *", payload=["schedule", text], max_executions=1)
    @app.task()
    async def nightly(data: list[str], ctx: Context) -> None:
        received[data[0]] = data[1], ctx.run_date
        if data[0] == "schedule":
            await child.submit(["submit", text])
            await child.submit_many([["many", text]])
            await app.client.workflows.submit(
                "flow", [{"id": "a", "name": "child", "payload": ["workflow", text]}]
            )
            await ctx.call("call", child, ["call", text])
            raise BeginAgain(["again", text])

    async with simulated(app) as world:
        await world.run("25h")
    filled, day = received.pop("schedule")
    assert filled == day.isoformat()
    assert received == dict.fromkeys(("submit", "many", "workflow", "call", "again"), (text, day))
