"""Compares thousands of random schedules with cronsim, an independent engine with Debian's rules.

Known differences are excluded by rule, never by example (`Case.told_apart`):

* Six fields at fixed times: cronsim follows real time for all six-field expressions, while here
  `0 30 2 * * *` is the same as `30 2 * * *`.
* Wildcards where clocks are not changed by whole hours, or not on the hour (Lord Howe; St. John's
  until 2011): cronsim drops runs (`0 */4 * * *` at 04:00 on 2025-04-06 in Lord Howe) or does not
  terminate.
* Wildcards where midnight is missing: cronsim adds a run at 01:00 to `* */8 * * *`, an hour
  that the expression does not name, or drops the hour of 01:00.

A range with equal ends and a step also differs: `5-5/3` means `5/3` in cronsim and 5 here.
"""

from datetime import UTC, datetime
from itertools import islice
from random import Random

import pytest
import random_crons
from cronsim import CronSim, CronSimError
from timing_helpers import NO_CALENDARS, cron

from cluster.policy.timing import Occurrence, TimingError, format_zoned_time, iter_instants
from quorate.wire.parsing.cron.parse import parse_cron
from quorate.wire.parsing.cron.zones import load_zone

SHARDS, AT_NIGHT = 2, 20
CASES = 1_000
STEPS = 4
DAY_S = 86_400


class Case:
    """One random input for both engines."""

    def __init__(self, rng: Random) -> None:
        self.expression = random_crons.expression(rng)
        self.zone = rng.choice(random_crons.ZONES)
        self.after_s = random_crons.instant_s(rng, self.zone)

    def ours(self) -> list[int]:
        plan = cron(self.expression, self.zone)
        found = islice(iter_instants(plan, "s", self.after_s * 1000, NO_CALENDARS), STEPS)
        try:
            return [step.nominal_ms // 1000 for step in found if isinstance(step, Occurrence)]
        except TimingError:
            return []  # it never fires

    def theirs(self) -> list[int] | None:
        """Returns cronsim's run times, or None if it rejects the expression."""
        start = datetime.fromtimestamp(self.after_s, UTC).astimezone(load_zone(self.zone).info)
        try:
            return [int(at.timestamp()) for at in islice(CronSim(self.expression, start), STEPS)]
        except CronSimError:
            return None

    def told_apart(self, last_s: int) -> str:
        """Names the known difference (see above) that may occur up to `last_s`, or returns ""."""
        wildcard = parse_cron(self.expression, "s").wildcard
        for change in random_crons.changes(self.zone, self.after_s - DAY_S, last_s + DAY_S):
            first_s, end_s = change.start_s + change.before_s, change.start_s + change.offset_s
            if not wildcard and len(self.expression.split()) == 6:
                return "six fields"
            if wildcard and (first_s % 3600 or (first_s - end_s) % 3600):
                return "not by whole hours"
            if wildcard and first_s <= -(-first_s // DAY_S) * DAY_S < end_s:
                return "no midnight"
        return ""

    def __str__(self) -> str:
        after = format_zoned_time(self.after_s * 1000, self.zone)
        return f"{self.expression!r} after {after}: not as cronsim"


@pytest.mark.parametrize(
    "shard",
    [
        *range(SHARDS),
        *(pytest.param(shard, marks=pytest.mark.nightly) for shard in range(SHARDS, AT_NIGHT)),
    ],
)
def test_agrees_with_cronsim(shard: int) -> None:
    rng = Random(f"quorate {shard}")
    compared, excluded = 0, 0
    while compared < CASES:
        case = Case(rng)
        ours = case.ours()
        if ours and case.told_apart(ours[-1]):
            excluded += 1
            continue
        theirs = case.theirs()
        if theirs is None:
            continue
        assert ours == theirs, str(case)
        compared += 1
    assert excluded < CASES // 5
