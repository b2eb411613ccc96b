"""Runs simulated quarters of three dependent pipelines, and checks that they find planted bugs."""

from typing import Any

import pytest

from chaos.sim.quarters import DAYS, run_quarter
from cluster.actors.schedules.interval_planning import IntervalPlanner
from cluster.actors.schedules.lateness import Lateness
from cluster.machine.reducers.ledgers import lineage, sent_events, unmet_waits
from cluster.machine.reducers.schedules import launching
from cluster.machine.stored.schedules.rows import Ledger
from tests.nightly import size


def _at_once(result: Any) -> Any:
    yield
    return result


QUICK = (3,)
QUICK_DAYS = size(7, 21)
# For each bug: the attributes to replace, and the complaint that it must cause.
BUGS: dict[str, tuple[list[tuple[Any, str, Any]], str]] = {
    "superseded runs revive": (
        [
            (launching, "retire_dead_letters", lambda *_: None),
            (Ledger, "is_superseded", lambda *_: False),
        ],
        "green with wrong rows",
    ),
    "a new cron ignores the last interval": (
        [(IntervalPlanner, "_start", lambda self, _, at_ms: self._previous(at_ms))],
        "the list has|has no reason",
    ),
    "the past is ignored": (
        [(Ledger, "unfinished_before", lambda *_: None)],
        "before the previous date",
    ),
    "nothing becomes stale": (
        [(each, "mark_stale", lambda *_: None) for each in (lineage, sent_events, unmet_waits)],
        "green with wrong rows|before the previous date",
    ),
    "a later success hides a late date": (
        [(Lateness, "all_dates", lambda self: _at_once(self.recent()[0]))],
        "in no open incident",
    ),
}


@pytest.mark.parametrize(
    "seed", [n if n in QUICK else pytest.param(n, marks=pytest.mark.nightly) for n in range(100)]
)
async def test_a_green_date_holds_the_right_rows(seed: int) -> None:
    counts = await run_quarter(seed, QUICK_DAYS if seed in QUICK else DAYS)
    assert counts["seen completed"] and counts["seen failed"]


@pytest.mark.nightly
@pytest.mark.parametrize("bug", BUGS)
async def test_a_planted_bug_is_found(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    patches, complaint = BUGS[bug]
    for each in patches:
        monkeypatch.setattr(*each)
    with pytest.raises(AssertionError, match=complaint):
        for seed in range(3, 12):
            await run_quarter(seed)
