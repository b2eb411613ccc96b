"""How many workers will be there: as many as at the same time of the last two days, if these were
alike, and for as much more or fewer as are there now."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

from cluster.history.crews import Count, Queues
from cluster.history.totals import DAY_MS, HOUR_MS

STEP_MS = 600_000
ALIKE = 2.0  # so many times as many workers on one day as on the other are not usual
DOUBT_STEPS = HOUR_MS // STEP_MS  # who comes a little later on one of the days is still on time


class Shift(NamedTuple):
    """`changes`: how many workers are there from when on, in ms from now. `doubt_ms`: from when on
    the last two days do not tell; None: they do."""

    changes: tuple[tuple[float, float], ...] = ()
    doubt_ms: float | None = None


class Shifts:
    """By what the history knows of workers."""

    def __init__(self, counts: Iterable[Count], now_ms: int) -> None:
        self._now_ms = now_ms
        self._known = [
            (at_ms, {each.queues: each.workers for each in some})
            for at_ms, some in groupby(counts, attrgetter("at_ms"))
        ]

    @property
    def knows_day(self) -> bool:
        """Whether a whole day is known."""
        return bool(self._known) and self._known[0][0] <= self._now_ms - DAY_MS

    def _at(self, at_ms: float, queues: Queues) -> int | None:
        """How many were there; None if nobody knows."""
        place = bisect_right(self._known, at_ms, key=lambda known: known[0])
        return self._known[place - 1][1].get(queues, 0) if place else None

    def of(self, queues: Queues, present: int, horizon_ms: float) -> Shift:
        """What will become of the workers of these queues, of whom so many are there."""
        if not self.knows_day:
            return Shift()
        before = self._at(self._now_ms - DAY_MS, queues)
        factor = present / before if present and before else 1.0
        changes, last, unlike = list[tuple[float, float]](), float(present), 0
        for step in range(1, int(horizon_ms // STEP_MS) + 1):
            after_ms = step * STEP_MS
            then_ms = self._now_ms + after_ms - DAY_MS * (1 + (after_ms - 1) // DAY_MS)
            one, other = self._at(then_ms, queues) or 0, self._at(then_ms - DAY_MS, queues)
            low, high = sorted((one, one if other is None else other))
            unlike = unlike + 1 if high > ALIKE * low else 0
            if unlike == DOUBT_STEPS:
                doubt_ms = float(after_ms - (unlike - 1) * STEP_MS)
                return Shift(tuple(each for each in changes if each[0] < doubt_ms), doubt_ms)
            workers = (low + high) / 2 * factor
            if workers != last:
                changes.append((float(after_ms), workers))
                last = workers
        return Shift(tuple(changes))
