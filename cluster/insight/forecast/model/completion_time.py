"""Estimates when the last of many jobs ends, from the distribution of their run times.

Simulating run times in a fixed order would be too optimistic, because a long job may start late.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Sequence

from msgspec import Struct

SEARCH_ITERATIONS = 24  # iterations of the binary search
TAIL = 4  # The tail is extrapolated from this many of the longest run times, and those before them.
GROWTH_MAX = 4.0
MIDDLE = 0.57  # the quantile near the mean; means of consecutive steps add up
NINE_OF_TEN = 0.9
DEVIATIONS = 1.28  # standard deviations to the 90th percentile


class Begun(Struct):
    """A number of jobs that started at time `at`, with sorted, equally likely run times.

    `varies` is the variance of a job's total time, including retries, divided by its squared
    mean.
    """

    at: float
    jobs: int
    runs: Sequence[float]
    varies: float = 0.0


def last_end(begun: Sequence[Begun], part: float = MIDDLE) -> float:
    """Return the time by which all jobs have ended with probability `part`."""
    low = min(each.at + each.runs[0] for each in begun)
    high = max(each.at + 2 * each.runs[-1] + _Tail(each.runs).longest(each.jobs) for each in begun)
    for _ in range(SEARCH_ITERATIONS):
        middle = (low + high) / 2
        logarithm = sum(each.jobs * _log_ended(each.runs, middle - each.at) for each in begun)
        if logarithm < math.log(part):
            low = middle
        else:
            high = middle
    return low


def later(begun: Sequence[Begun]) -> float:
    """Return how much later than `last_end` the 90th percentile is. This includes the uncertain
    start of jobs that waited for the others, whose run times add up."""
    longest = last_end(begun, NINE_OF_TEN) - last_end(begun)
    jobs = sum(each.jobs for each in begun)
    squares = sum(each.varies * each.jobs for each in begun) / jobs**2
    waited = max(each.at for each in begun) - min(each.at for each in begun)
    return math.hypot(longest, DEVIATIONS * waited * squares**0.5)


def varies(runs: Sequence[float], again: float) -> float:
    """Compute `Begun.varies`, where `again` is the fraction of attempts that are retried."""
    mean = sum(runs) / len(runs)
    return (1 - again) * sum((run / mean - 1) ** 2 for run in runs) / len(runs) + again


def twice(runs: Sequence[float]) -> list[float]:
    """Return the distribution of the total time of two attempts, with as many samples as `runs`."""
    both = sorted(first + second for first in runs for second in runs)
    return both[len(runs) // 2 :: len(runs)]


def _log_ended(runs: Sequence[float], after: float) -> float:
    """Return the logarithm of the fraction of jobs that have ended after this time."""
    count = len(runs)
    place = bisect_right(runs, after)
    if place == count:
        return math.log1p(-_Tail(runs).left(after) / (2 * count))
    if not place:
        return -math.inf
    before, following = runs[place - 1], runs[place]
    part = (after - before) / (following - before)
    return math.log((place - 0.5 + part) / count)


class _Tail:
    """Extrapolates the distribution of run times beyond the longest sample.

    Each step adds the time by which the samples grow when they become nine times rarer. For a heavy
    tail, each step is longer than the one before.
    """

    def __init__(self, runs: Sequence[float]) -> None:
        count = len(runs)
        back = min(TAIL, count - 1)
        self._last, self._rarer = runs[-1], math.log(2 * back + 1)
        self._step, self._growth = runs[-1] - runs[-1 - back], 1.0
        before = ((2 * back + 1) ** 2 - 1) // 2  # more common by the same factor
        if self._step and before < count:
            earlier = runs[-1 - back] - runs[-1 - before]
            self._growth = min(max(self._step / max(earlier, 1e-9), 1.0), GROWTH_MAX)

    def left(self, after: float) -> float:
        """Return the fraction of the tail that takes longer than `after`."""
        if not self._step:
            return 0.0
        steps, growth = (after - self._last) / self._step, self._growth
        if growth > 1:
            steps = math.log1p(steps * (1 - 1 / growth)) / math.log(growth)
        return math.exp(-steps * self._rarer)

    def longest(self, jobs: int) -> float:
        """Return a practical upper bound on the time that the tail adds for this many jobs."""
        if not self._step:
            return 0.0
        steps, growth = math.log(10 * (jobs + 1)) / self._rarer, self._growth
        return self._step * (steps if growth == 1 else (growth**steps - 1) / (1 - 1 / growth))
