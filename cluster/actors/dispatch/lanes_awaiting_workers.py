"""Parks lanes whose requirements no free worker meets.

A parked lane costs nothing until a suitable worker has capacity. The lanes that may fit that worker
are then looked up, the most urgent first.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from heapq import merge
from itertools import count
from typing import TYPE_CHECKING, Any

from sortedcontainers import SortedList

from cluster.actors.dispatch.queues.keyed_lane import KeyedLane
from cluster.actors.dispatch.queues.lanes import HeadKey

if TYPE_CHECKING:
    from cluster.actors.dispatch.worker_capacity import Pool

Label = tuple[str, str]
Resting = tuple[HeadKey, int, KeyedLane]
SWEPT_MIN = 1_000  # With fewer parked lanes, sweeping out the empty ones is not worthwhile.
NO_LABEL = ("", "")


class ParkedLanes:
    """Parked lanes, indexed by queue and task, and by one label that their jobs require."""

    def __init__(self) -> None:
        self._places: dict[KeyedLane, tuple[Label, Resting]] = {}
        self._lanes: dict[tuple[str, str], dict[str, dict[str, Any]]] = {}
        self._numbers = count()  # Breaks ties, because lanes are not comparable.
        self._swept = SWEPT_MIN

    def __contains__(self, lane: object) -> bool:
        return lane in self._places

    def __len__(self) -> int:
        return len(self._places)

    def add(self, lane: KeyedLane, head: HeadKey, label: Label | None) -> None:
        self.drop(lane)
        if len(self._places) >= self._swept:
            for other in [other for other in self._places if other.is_empty]:
                self.drop(other)
            self._swept = 2 * len(self._places) + SWEPT_MIN
        name, value = label or NO_LABEL
        place = head, next(self._numbers), lane
        self._places[lane] = (name, value), place
        values = self._lanes.setdefault(lane.key, {}).setdefault(name, {})
        values.setdefault(value, SortedList()).add(place)

    def drop(self, lane: KeyedLane) -> None:
        if lane not in self._places:
            return
        (name, value), place = self._places.pop(lane)
        names = self._lanes[lane.key]
        names[name][value].remove(place)
        if not names[name][value]:
            del names[name][value]
        if not names[name]:
            del names[name]
        if not names:
            del self._lanes[lane.key]

    def of(self, pool: Pool, labels: Mapping[str, str], after: Resting | None) -> Iterator[Resting]:
        """Yield the lanes after `after` that may fit a worker with this pool and these labels."""
        found: list[Any] = []
        for key, names in self._lanes.items():
            if pool.serves(*key):
                for name, values in names.items():
                    value = labels.get(name) if name else ""
                    if value is not None and value in values:
                        found.append(values[value].irange(after, None, (False, True)))
        return merge(*found)
