"""Tests the planner, which lists a schedule's occurrences for the API without blocking."""

import asyncio
from typing import Any

import pytest
from actor_rig import Rig, virtual

from cluster.actors.schedules.fire_time_calculator import FireTimeCalculator
from cluster.machine.base.schedule_timing_types import MissedRange, TimeSpan, TimingPlan, Trigger
from cluster.machine.commands import PutCalendar
from cluster.policy.timing import Occurrence, OmittedInstant, TimingError

START_MS = 1_767_225_600_000  # 2026-01-01T00:00:00Z
MINUTE_MS, DAY_MS = 60_000, 86_400_000


def minutely(**fields: Any) -> TimingPlan:
    return TimingPlan((Trigger(cron="* * * * *"),), **fields)


def planner() -> FireTimeCalculator:
    rig = Rig()
    return FireTimeCalculator(rig.raft, rig.clock)


def minutes(*numbers: int) -> list[int]:
    return [START_MS + number * MINUTE_MS for number in numbers]


@virtual
async def test_the_first_occurrence_skips_what_the_plan_omits() -> None:
    dark = TimeSpan(START_MS, START_MS + 10 * MINUTE_MS)
    _, plain = await planner().plan_put(minutely(), "s", START_MS)
    _, first = await planner().plan_put(minutely(blackouts=(dark,)), "s", START_MS)
    assert plain is not None and plain.nominal_ms == minutes(1)[0]
    assert first is not None and first.nominal_ms == minutes(10)[0]


@virtual
async def test_an_invalid_plan_is_refused() -> None:
    with pytest.raises(TimingError):
        await planner().plan_put(TimingPlan((Trigger(cron="61 * * * *"),)), "s", START_MS)


@virtual
async def test_the_calendars_are_those_of_the_state() -> None:
    rig = Rig()
    await rig.lead()
    await rig.proposer.propose(PutCalendar("de", [START_MS // DAY_MS], ["New Year"]))
    plan = minutely(calendars=("de",), on_holiday="skip")
    _, first = await FireTimeCalculator(rig.raft, rig.clock).plan_put(plan, "s", START_MS)
    assert first is not None and first.nominal_ms == START_MS + DAY_MS


@virtual
async def test_a_preview_lists_what_is_omitted_if_asked() -> None:
    plan = minutely(blackouts=(TimeSpan(*minutes(2, 4)),), end_ms=minutes(6)[0])
    found, is_all = await planner().preview(plan, "s", START_MS, 10)
    assert [what.nominal_ms for what in found] == minutes(1, 4, 5)
    assert is_all
    found, is_all = await planner().preview(plan, "s", START_MS, 3, omitted=True)
    assert [what.nominal_ms for what in found] == minutes(1, 2, 3)
    assert [type(what) for what in found] == [Occurrence, OmittedInstant, OmittedInstant]
    assert not is_all


@virtual
async def test_a_range_includes_its_start_and_excludes_its_end() -> None:
    found = await planner().nominals(minutely(), "s", *minutes(1, 4), 10)
    assert found == (minutes(1, 2, 3), True)
    found = await planner().nominals(minutely(), "s", *minutes(1, 4), 3)
    assert found == (minutes(1, 2, 3), True)
    found = await planner().nominals(minutely(), "s", *minutes(1, 4), 2)
    assert found == (minutes(1, 2), False)


@virtual
async def test_resuming_records_missed_occurrences_and_launches_none() -> None:
    dark = TimeSpan(*minutes(3, 5))
    plan = minutely(blackouts=(dark,), catchup="all")
    decision = await planner().resume(plan, "s", minutes(1)[0], minutes(7)[0])
    assert (decision.launches, decision.late) == ([], [])
    assert decision.missed == [
        MissedRange("paused", *minutes(2, 2)),
        MissedRange("blackout", *minutes(3, 4), 2),
        MissedRange("paused", *minutes(5, 7), 3),
    ]
    assert decision.next is not None and decision.next.nominal_ms == minutes(8)[0]


@virtual
async def test_others_run_while_thousands_are_listed() -> None:
    turns = 0

    async def other() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    task = asyncio.create_task(other())
    found, _ = await planner().nominals(minutely(), "s", START_MS, START_MS + DAY_MS, 10_000)
    task.cancel()
    assert len(found) == 1_440
    assert turns > 10
