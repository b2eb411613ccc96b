"""Holds the lanes of jobs with worker requirements: one lane per distinct set of requirements."""

from __future__ import annotations

from cluster.actors.dispatch.queues.keyed import KeyedLane
from cluster.actors.dispatch.queues.lanes import STALE_ROWS_MIN
from cluster.machine.workers.placement import Wants

KEPT_MIN = 100
LOOKS_AT_ONCE = 3_000  # The budget of one call for finding stale jobs.


class Placed(dict[Wants, KeyedLane]):
    """The lanes of one queue and task, by their worker requirements."""

    def __init__(self) -> None:
        super().__init__()
        self._gone, self._gone_max = 0, STALE_ROWS_MIN  # Counts possibly stale jobs.
        self._left = 0
        self._kept_max = KEPT_MIN  # At this many lanes, the empty ones are dropped.
        self._unseen: list[KeyedLane] = []

    def __setitem__(self, wants: Wants, lane: KeyedLane) -> None:
        if len(self) >= self._kept_max:
            self.drop_empty()
            self._kept_max = 2 * len(self) + KEPT_MIN
        super().__setitem__(wants, lane)

    def drop_empty(self) -> None:
        for wants in [wants for wants, lane in self.items() if lane.is_empty]:
            del self[wants]

    def trim(self, gone: int) -> None:
        """Record that `gone` jobs have left unknown lanes. When half of the jobs may be stale,
        compact all lanes, a few per call."""
        self._gone += gone
        if self._gone > self._gone_max and not self._unseen:
            self._gone = self._left = 0
            self._unseen = [*self.values()]
        looks = LOOKS_AT_ONCE
        while self._unseen and looks > 0:
            lane = self._unseen.pop()
            looks -= 1 + sum(map(len, lane.lines()))
            self._left += lane.compact()
            self._gone_max = max(self._left // 2, STALE_ROWS_MIN)
