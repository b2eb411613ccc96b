"""Tests that the search jumps over long periods without runs, and finds what stepping finds."""

from collections.abc import Generator
from datetime import UTC, datetime
from importlib import import_module
from itertools import islice
from typing import Any

import pytest

from cluster.machine.base.schedule_timing_types import TimeSpan, TimingPlan, Trigger, Window
from cluster.policy.timing import (
    Occurrence,
    TimingError,
    iter_instants,
    next_occurrence,
    search_in_steps,
    validate_plan,
    walk_in_steps,
)
from cluster.policy.timing.catchup import CatchupDecision, decide_catchup
from quorate.wire.parsing.cron.errors import GaveUp
from tests import nightly

EVERY_SECOND = Trigger(cron="* * * * * *")
DAY_MS = 86_400_000


def at(text: str) -> int:
    return int(datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp() * 1000)


def run(work: Generator[None, None, Any]) -> tuple[Any, int]:
    steps = 0
    while True:
        try:
            next(work)
        except StopIteration as done:
            return done.value, steps
        steps += 1


DARK_MAY = TimeSpan(at("2026-05-01"), at("2026-06-01"))
DAILY_DARK = (Window(0, 23 * 3600), Window(22 * 3600, 86_400))


@pytest.mark.parametrize(
    ("plan", "after", "first"),
    [
        (TimingPlan((EVERY_SECOND,), blackouts=(DARK_MAY,)), "2026-05-01", "2026-06-01"),
        (
            TimingPlan((EVERY_SECOND,), unless=(Trigger(cron="* * * 2-12 *"),)),
            "2026-02-03T12:00:30",
            "2026-02-03T12:00:31",
        ),
        (
            TimingPlan((EVERY_SECOND,), unless=(Trigger(cron="* * * * 2-12 *"),)),
            "2026-02-03T12:00",
            "2027-01-01",
        ),
        (
            TimingPlan((Trigger(every_ms=1000),), unless=(Trigger(cron="* * * * 2-12 *"),)),
            "2026-02-03T12:00",
            "2027-01-01",
        ),
        (
            TimingPlan((Trigger(cron="*/5 * * * *"),), unless=(Trigger(cron="* * * * mon-sat"),)),
            "2026-05-04T09:00",
            "2026-05-10",
        ),
    ],
)
def test_a_long_stretch_without_runs_takes_few_steps(
    plan: TimingPlan, after: str, first: str
) -> None:
    found, steps = run(search_in_steps(plan, "s", at(after), {}))
    assert found is not None and found.nominal_ms == at(first)
    assert steps < 2_000
    assert validate_plan(plan, "s", at(after), {}) == plan


@pytest.mark.parametrize("timezone", nightly.first(1, ["America/Santiago", "Europe/Berlin", "UTC"]))
@pytest.mark.parametrize(
    "fields",
    [
        {"unless": (Trigger(cron="* * * * mon-fri"), Trigger(cron="*/2 0-12 * * *"))},
        {"blackout_windows": (Window(3600, 79_200), Window(7200, 1800, (0, 3, 6)))},
        {
            "unless": (Trigger(cron="* * * * sat"),),
            "calendars": ("work",),
            "on_holiday": "next",
        },
        {"unless": (Trigger(cron="* * * * sun"),), "windows": (Window(0, 3600),)},
    ],
)
def test_jumps_find_what_steps_find(timezone: str, fields: dict[str, Any]) -> None:
    """The periods cover the clock changes in March or April and in September or October."""
    triggers = (Trigger(cron="*/7 * * * *"), Trigger(cron="30 1-3 * * *"))
    plan = TimingPlan(triggers, timezone=timezone, **fields)
    calendars = {"work": frozenset(range(20_540, 20_544))}
    for start in ("2026-03-27", "2026-04-03", "2026-09-04", "2026-10-23"):
        after_ms, until_ms = at(start), at(start) + 4 * DAY_MS
        stepped: list[int] = []
        for what in iter_instants(plan, "s", after_ms, calendars):
            if what.nominal_ms >= until_ms:
                break
            if isinstance(what, Occurrence):
                stepped.append(what.nominal_ms)
        jumped: list[int] = []
        while True:
            try:
                found = next_occurrence(plan, "s", after_ms, calendars)
            except GaveUp:
                break
            if found is None or found.nominal_ms >= until_ms:
                break
            jumped.append(after_ms := found.nominal_ms)
        assert jumped == stepped
        walked = walk_in_steps(plan, "s", at(start), calendars, skip_omitted=True)
        runs = (what.nominal_ms for what in walked if isinstance(what, Occurrence))
        assert list(islice(runs, len(stepped))) == stepped


def test_decades_without_a_run_are_searched_in_few_steps() -> None:
    triggers = tuple(Trigger(cron=f"{second} * * * * *") for second in range(20))
    plan = TimingPlan(triggers, unless=(EVERY_SECOND,))
    found, steps = run(search_in_steps(plan, "s", at("2026-05-04"), {}))
    assert found is None
    assert steps < 1_000
    assert len([*walk_in_steps(plan, "s", at("2026-05-04"), {}, skip_omitted=True)]) < 1_000


def test_the_last_run_before_a_long_blackout_is_launched_at_once() -> None:
    due_ms = DARK_MAY.from_ms - 1000
    for jitter_ms in (0, 500):
        plan = TimingPlan((EVERY_SECOND,), blackouts=(DARK_MAY,), jitter_ms=jitter_ms)
        work = decide_catchup(plan, "s", (due_ms, due_ms + jitter_ms), due_ms + jitter_ms + 5, {})
        decision, steps = run(work)
        assert isinstance(decision, CatchupDecision)
        assert decision.launches == [due_ms]
        assert decision.next is not None and decision.next.nominal_ms == DARK_MAY.until_ms
        assert steps < 100


def test_a_step_before_a_long_blackout_is_small_with_jitter() -> None:
    plan = TimingPlan((EVERY_SECOND,), blackouts=(DARK_MAY,), jitter_ms=500)
    steps = iter_instants(plan, "s", DARK_MAY.from_ms - 1001, {})
    first = next(steps)
    assert isinstance(first, Occurrence) and first.nominal_ms == DARK_MAY.from_ms - 1000
    assert next(steps).nominal_ms == DARK_MAY.from_ms


def test_giving_up_the_search_does_not_end_the_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    """The search cannot jump over excluded instants at fractions of a second."""
    monkeypatch.setattr(
        import_module("cluster.policy.timing.occurrence_iterator"), "STEPS_MAX", 10_000
    )
    every = Trigger(every_ms=500, anchor_ms=250)
    plan = TimingPlan((every, Trigger(at_ms=(at("2030-01-01"),))), unless=(every,))
    with pytest.raises(GaveUp):
        next_occurrence(plan, "s", at("2026-01-01"), {})
    with pytest.raises(TimingError, match="next 10000 planned times") as refused:
        validate_plan(plan, "s", at("2026-01-01"), {})
    assert refused.value.field == "/except"


def test_a_plan_that_is_excluded_for_fifty_years_never_fires() -> None:
    plan = TimingPlan((Trigger(cron="0 12 * * *"),), unless=(Trigger(cron="* * * * *"),))
    found, steps = run(search_in_steps(plan, "s", at("2026-01-01"), {}))
    assert found is None
    assert steps < 20_000


def test_all_of_a_daily_blackout_is_refused() -> None:
    with pytest.raises(TimingError) as refused:
        validate_plan(
            TimingPlan((EVERY_SECOND,), blackout_windows=DAILY_DARK), "s", at("2026-01-01"), {}
        )
    assert refused.value.field == "/blackouts"


def test_what_comes_after_the_last_run_is_not_looked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """Jitter must not pass the next run, so the search looks only as far as the jitter reaches."""
    looked_at: list[int] = []

    def resume_ms(_plan: TimingPlan, _moment: Any, hit: Any, _hash_id: str) -> int:
        looked_at.append(hit.at_ms)
        return int(hit.at_ms)

    monkeypatch.setattr(
        import_module("cluster.policy.timing.occurrence_iterator"), "resume_ms", resume_ms
    )
    every = Trigger(every_ms=10_000, anchor_ms=at("2026-01-01"))
    once_ms = at("2026-01-01T01:00:05")
    plan = TimingPlan((Trigger(at_ms=(once_ms,)), every), unless=(every,), jitter_ms=5_000)
    found = next_occurrence(plan, "s", at("2026-01-01"), {})
    assert found is not None and found.nominal_ms == once_ms
    assert once_ms < found.fire_ms < once_ms + 5_000
    assert len(looked_at) <= 362
    assert next(iter(iter_instants(plan, "s", once_ms - 1, {}))) == found


def test_a_run_with_much_jitter_is_found_in_small_steps() -> None:
    every = Trigger(every_ms=1_000)
    once_ms = at("2026-01-01T00:00:00.500")
    plan = TimingPlan((Trigger(at_ms=(once_ms,)), every), unless=(every,), jitter_ms=DAY_MS)
    steps = list(islice(walk_in_steps(plan, "s", once_ms - 1, {}), 100))
    assert steps == [None] * 100
    first = next(each for each in walk_in_steps(plan, "s", once_ms - 1, {}) if each is not None)
    assert first.nominal_ms == once_ms
