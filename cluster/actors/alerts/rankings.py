"""Finds the subjects that have reached the threshold of a wildcard alert. Each subject is measured
once, however many alerts watch it."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice, takewhile

from cluster.actors.alerts.measures import Measures
from cluster.actors.alerts.rules import EACH
from cluster.actors.time_slicing import Slices
from cluster.machine.alerts.table import Alert


class Ranking:
    """The measured value of each subject, sorted by value. Subjects without a value are omitted."""

    def __init__(self, values: dict[str, float]) -> None:
        self._values = values
        self._names = sorted(values)
        self._ranked = sorted((-value, name) for name, value in values.items())

    def reached(self, limit: float, beginning: str) -> Iterator[str]:
        """Yield the names that start with `beginning` and whose value has reached `limit`."""
        if not beginning:
            highest = takewhile(lambda each: -each[0] >= limit, self._ranked)
            return (name for _, name in highest)
        first = bisect_left(self._names, beginning)
        names = takewhile(lambda name: name.startswith(beginning), islice(self._names, first, None))
        return (name for name in names if self._values[name] >= limit)


class Rankings:
    """Caches the rankings for one round of alert evaluation."""

    def __init__(self, measures: Measures, slices: Slices) -> None:
        self._measures = measures
        self._slices = slices
        self._known: dict[tuple[str, str, int, bool], Ranking] = {}

    async def reached(self, alert: Alert) -> Iterator[str]:
        """Return the subjects that have reached the threshold of a wildcard alert."""
        # Alerts with the same key share a ranking.
        cache_key = (alert.watch, alert.scope, alert.window_ms, alert.for_ms > 0)
        ranking = self._known.get(cache_key)
        if ranking is None:
            values = {}
            for name in self._measures.names(alert):
                reading = self._measures.read(alert, name)
                if reading is not None and reading.value > 0:
                    values[name] = reading.value
                await self._slices.step()
            ranking = self._known[cache_key] = Ranking(values)
        return ranking.reached(alert.limit, alert.subject.removesuffix(EACH))
