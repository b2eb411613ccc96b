"""Predicts the keys, locks and priorities of future jobs by sampling the jobs that exist now.

The history's totals do not record these properties.
"""

from __future__ import annotations

from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import accumulate

from cluster.history.totals import HOUR_MS
from cluster.insight.forecast.arrivals import Lane

DRAWS_MAX = 16  # samples per group of jobs that arrive together
GOLDEN = (5**0.5 - 1) / 2  # its multiples form a low-discrepancy sequence


class Mix:
    """The distribution of job kinds in each queue and task."""

    def __init__(self) -> None:
        self._seen: defaultdict[Lane, Counter[int]] = defaultdict(Counter)
        self._new: defaultdict[Lane, Counter[int]] = defaultdict(Counter)
        self._sums: dict[Lane, tuple[list[int], list[int]]] = {}
        self._drawn = 0

    def see(self, lane: Lane, kind: int, jobs: int, due_ms: float) -> None:
        """Records existing jobs of a kind. `draw` prefers those that became due in the last hour,
        because an old backlog is less representative."""
        self._seen[lane][kind] += jobs
        if -HOUR_MS < due_ms <= 0:
            self._new[lane][kind] += jobs

    def draw(self, lane: Lane, jobs: int) -> Iterator[tuple[int, int]]:
        """Yields (kind, count) for `jobs` new jobs, or nothing if the lane has no existing jobs."""
        if lane not in self._seen:
            return
        if lane not in self._sums:
            seen = self._new.get(lane) or self._seen[lane]
            self._sums[lane] = [*seen], [*accumulate(seen.values())]
        kinds, sums = self._sums[lane]
        draws = min(jobs, DRAWS_MAX) if len(kinds) > 1 else 1
        for draw in range(draws):
            self._drawn += 1
            at = bisect(sums, self._drawn * GOLDEN % 1 * sums[-1])
            yield kinds[at], jobs // draws + (draw < jobs % draws)
