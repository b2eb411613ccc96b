"""Predicts worker counts from the same time of day on the last two days, if those days agree.

The prediction is scaled by the ratio of the current count to yesterday's.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from cluster.history.hourly_and_daily_totals import DAY_MS, HOUR_MS
from cluster.history.worker_counts import Queues, WorkerCount

STEP_MS = 600_000
SIMILAR_RATIO = 2.0  # two days whose counts differ by more than this factor disagree
# the days must disagree this long; a slightly late start is tolerated
DOUBT_STEPS = HOUR_MS // STEP_MS


class PoolSizeForecast(NamedTuple):
    """The predicted size of a pool. `changes` are (ms from now, workers). `doubt_ms` is the time
    from which the last two days disagree, or None."""

    changes: tuple[tuple[float, float], ...] = ()
    doubt_ms: float | None = None


class PoolSizePredictor:
    """Predicts pool sizes from the worker counts in the history."""

    def __init__(self, counts: Iterable[WorkerCount], now_ms: int) -> None:
        self._now_ms = now_ms
        self._known = [
            (at_ms, {each.queues: each.workers for each in some})
            for at_ms, some in groupby(counts, attrgetter("at_ms"))
        ]

    @property
    def knows_day(self) -> bool:
        """Whether the data covers at least 24 hours."""
        return bool(self._known) and self._known[0][0] <= self._now_ms - DAY_MS

    def _at(self, at_ms: float, queues: Queues) -> int | None:
        """Returns the number of workers for these queues at a past time, or None if unknown."""
        place = bisect_right(self._known, at_ms, key=lambda known: known[0])
        return self._known[place - 1][1].get(queues, 0) if place else None

    def of(self, queues: Queues, present: int, horizon_ms: float) -> PoolSizeForecast:
        """Predicts the size of the pool for `queues`, which has `present` workers now."""
        if not self.knows_day:
            return PoolSizeForecast()
        before = self._at(self._now_ms - DAY_MS, queues)
        factor = present / before if present and before else 1.0
        changes, last, unlike = list[tuple[float, float]](), float(present), 0
        for step in range(1, int(horizon_ms // STEP_MS) + 1):
            after_ms = step * STEP_MS
            then_ms = self._now_ms + after_ms - DAY_MS * (1 + (after_ms - 1) // DAY_MS)
            one, other = self._at(then_ms, queues) or 0, self._at(then_ms - DAY_MS, queues)
            low, high = sorted((one, one if other is None else other))
            unlike = unlike + 1 if high > SIMILAR_RATIO * low else 0
            if unlike == DOUBT_STEPS:
                doubt_ms = float(after_ms - (unlike - 1) * STEP_MS)
                return PoolSizeForecast(
                    tuple(each for each in changes if each[0] < doubt_ms), doubt_ms
                )
            workers = (low + high) / 2 * factor
            if workers != last:
                changes.append((float(after_ms), workers))
                last = workers
        return PoolSizeForecast(tuple(changes))
