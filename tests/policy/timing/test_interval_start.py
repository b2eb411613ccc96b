"""The start of a data interval is the occurrence that a forward walk finds before it."""

from datetime import UTC, datetime
from itertools import islice, pairwise
from random import Random

import pytest
from random_crons import ZONES, expression, instant_s

from cluster.machine.base.schedule_timing_types import TimeSpan, TimingPlan, Trigger, Window
from cluster.machine.base.yielding_generators import run_to_end
from cluster.policy.timing import Occurrence, interval_start, walk_in_steps

DAY_MS = 86_400_000


def at(*parts):
    return round(datetime(*parts, tzinfo=UTC).timestamp() * 1000)


@pytest.mark.parametrize("seed", range(3))
def test_it_agrees_with_the_forward_walk(seed):
    rng = Random(seed)
    for _ in range(25):
        zone = rng.choice(ZONES)
        after_ms = instant_s(rng, zone) * 1000
        today = after_ms // DAY_MS
        more = rng.choice(
            (
                {},
                {"jitter_ms": 60_000},
                {"calendars": ("c",), "on_holiday": rng.choice(("skip", "next", "previous"))},
                {"windows": (Window(22 * 3600, 6 * 3600),)},
                {"blackouts": (TimeSpan(after_ms + 3_600_000, after_ms + 3 * DAY_MS),)},
            )
        )
        plan = TimingPlan((Trigger(expression(rng)),), timezone=zone, **more)
        calendars = {"c": frozenset((today + 1, today + 2))}
        walk = islice(walk_in_steps(plan, "s", after_ms, calendars, skip_omitted=True), 200)
        times = [*islice((each.nominal_ms for each in walk if isinstance(each, Occurrence)), 5)]
        for before_ms, nominal_ms in pairwise(times):
            assert run_to_end(interval_start(plan, "s", nominal_ms, calendars)) == before_ms, plan


@pytest.mark.parametrize(
    ("plan", "start_ms"),
    [
        (TimingPlan((Trigger("0 0 * * mon-fri"),)), at(2026, 2, 27)),
        (TimingPlan((Trigger("0 0 * * *"),), start_ms=at(2026, 3, 2)), at(2026, 3, 1)),
        (TimingPlan((Trigger(every_ms=DAY_MS, anchor_ms=at(2026, 3, 2)),)), at(2026, 3, 1)),
        (TimingPlan((Trigger(at_ms=(at(2026, 3, 2),)),)), at(2026, 3, 2)),
        (TimingPlan((Trigger(at_ms=(at(2001, 1, 1), at(2026, 3, 2))),)), at(2001, 1, 1)),
        (TimingPlan((Trigger("* * * 1 *"), Trigger("0 0 2 3 *"))), at(2026, 1, 31, 23, 59)),
    ],
)
def test_weekends_first_runs_and_long_pauses(plan, start_ms):
    assert run_to_end(interval_start(plan, "s", at(2026, 3, 2), {})) == start_ms
