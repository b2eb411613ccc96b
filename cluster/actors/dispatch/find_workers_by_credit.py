"""Finds the workers with the most credit when there are too many pools to scan.

If every worker has a private queue besides a shared one, there are as many pools as workers. So
pools are grouped by each queue that they offer and by their tasks, and most jobs match one or two
groups. A group orders its pools by the credit of their best worker.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from heapq import heapify, heappop, heappush, heapreplace, nsmallest
from itertools import chain, count
from typing import TYPE_CHECKING

from cluster.actors.dispatch.queues.lane_heaps import (
    HELD_BY_NOBODY,
    AnyLane,
    LaneHeaps,
    is_empty,
)

if TYPE_CHECKING:
    from cluster.actors.dispatch.available_worker_index import Pool
    from cluster.actors.dispatch.queues.ready_queues import ReadyQueues

MANY = 32  # Up to this many pools are scanned directly.
LANES_KNOWN_MAX = 10_000  # Bounds the cache, because users choose queue and task names.
STALE_MIN = 100
ANY = "*"

LaneKey = tuple[str, str]
# A heap entry. It starts with an upper bound of the pool's best credit, negated.
Place = tuple[int, int, "Pool"]


class Group:
    """Pools that share a queue and offer the same tasks. `free` counts their workers with
    credit."""

    def __init__(self, tasks: frozenset[str], is_last: bool, is_preemptible: bool) -> None:
        self.tasks = tasks
        self.is_last = is_last
        self.is_preemptible = is_preemptible
        self.pools: dict[Pool, None] = {}
        self.free = self.members = 0
        self._places: list[Place] = []  # a heap
        self._known: dict[Pool, Place] = {}  # Each pool's current heap entry. Others are stale.
        self._numbers = count()  # Breaks ties, because pools are not comparable.

    def add(self, pool: Pool) -> None:
        self.pools[pool] = None
        self.free += pool.size
        self.members += pool.members
        if (first := pool.first()) is not None:
            self.rise(pool, first.credit)

    def remove(self, pool: Pool) -> None:
        del self.pools[pool]
        self.free -= pool.size
        self.members -= pool.members
        self._known.pop(pool, None)

    def rise(self, pool: Pool, credit: int) -> None:
        """Record that a worker of this pool now has `credit`."""
        known = self._known.get(pool)
        if known is not None and -known[0] >= credit:
            return
        place = self._known[pool] = -credit, next(self._numbers), pool
        heappush(self._places, place)
        if len(self._places) > 2 * len(self._known) + STALE_MIN:
            self._places = [*self._known.values()]
            heapify(self._places)

    def most_free(self, wanted: int) -> list[Place]:
        """Return the entries of the `wanted` pools whose best workers have the most credit."""
        places, known = self._places, self._known
        found: list[Place] = []
        while places and len(found) < wanted:
            place = places[0]
            pool = place[2]
            if known.get(pool) is not place:
                heappop(places)
                continue
            first = pool.first()
            if first is None:
                del known[pool]
                heappop(places)
            elif first.credit < -place[0]:
                known[pool] = now = -first.credit, next(self._numbers), pool
                heapreplace(places, now)
            else:
                found.append(heappop(places))
        for place in found:
            heappush(places, place)
        return found


class PoolIndex:
    """An index of all pools, used when there are more than MANY."""

    def __init__(self, pools: Iterable[Pool]) -> None:
        # By queue, then by (tasks, is_last, is_preemptible).
        self._groups: dict[str, dict[tuple[frozenset[str], bool, bool], Group]] = {}
        self._serving: dict[LaneKey, list[Group]] = {}
        # Invariant: if a worker could take a job, the job's lane is in `news` or the worker's pool
        # is in `_freed`.
        self.news: dict[AnyLane, None] = {}
        self._freed: dict[Pool, None] = {}
        self._anywhere: dict[Pool, None] = {}  # Pools that offer `*` are always checked.
        self._version = -1  # The version of the ready queues.
        for pool in pools:
            self.add(pool)

    def add(self, pool: Pool) -> None:
        kind = pool.names, pool.is_last, pool.is_preemptible
        for queue in (ANY,) if pool.any_queue else dict.fromkeys(pool.queues):
            groups = self._groups.setdefault(queue, {})
            if kind not in groups:
                groups[kind] = Group(*kind)
                self._forget(queue, pool.names)
            groups[kind].add(pool)
            pool.groups.append(groups[kind])
        pool.many = self
        if pool.any_queue:
            self._anywhere[pool] = None
        pool.discard_cached_lanes()
        self._freed[pool] = None

    def remove(self, pool: Pool) -> None:
        kind = pool.names, pool.is_last, pool.is_preemptible
        for queue in (ANY,) if pool.any_queue else dict.fromkeys(pool.queues):
            groups = self._groups[queue]
            groups[kind].remove(pool)
            if not groups[kind].pools:
                del groups[kind]
                self._forget(queue, pool.names)
            if not groups:
                del self._groups[queue]
        pool.groups.clear()
        pool.many = None
        self._freed.pop(pool, None)
        self._anywhere.pop(pool, None)

    def _forget(self, queue: str, names: frozenset[str]) -> None:
        """Invalidate the cached groups for these lanes."""
        if queue == ANY:
            self._serving.clear()
        for name in names:
            self._serving.pop((queue, name), None)

    def freed(self, pool: Pool, credit: int) -> None:
        """Record that one more worker of the pool has credit, in the amount of `credit`."""
        for group in pool.groups:
            group.free += 1
            group.rise(pool, credit)
        self._freed[pool] = None

    def filled(self, pool: Pool) -> None:
        """Record that one worker fewer of the pool has credit."""
        for group in pool.groups:
            group.free -= 1

    def serving(self, lane: LaneKey) -> list[Group]:
        """Return the groups that serve this lane. No pool is in more than one of them."""
        found = self._serving.get(lane)
        if found is None:
            if len(self._serving) >= LANES_KNOWN_MAX:
                self._serving.clear()
            every = chain.from_iterable(
                self._groups.get(q, {}).values() for q in {lane[0]: 0, ANY: 0}
            )
            found = self._serving[lane] = [group for group in every if lane[1] in group.tasks]
        return found

    # -- what a round looks at -------------------------------------------------------------------

    def candidate_pools(
        self, ready: ReadyQueues, pools_max: int, *, is_last: bool
    ) -> list[tuple[Pool, LaneHeaps]]:
        """Return pools that may get a job now, each with its lanes. The list may be incomplete, but
        it is empty only if there is no such pool."""
        if self._version != ready.version:
            self._version = ready.version
            ready.follow(self)
        ready.publish_changes()
        found: dict[Pool, None] = {}
        for lane in [*self.news]:
            groups = [group for group in self.serving(lane.key) if group.free]
            if not groups or is_empty(lane) or not ready.may_start(*lane.key):
                # It is found again when a worker gets credit or the lane gets a job.
                del self.news[lane]
            elif len(found) < pools_max and _may_start(ready, lane):
                groups = [group for group in groups if group.is_last is is_last]
                wanted = min(ready.waits(lane), pools_max - len(found))
                found |= dict.fromkeys(most_free(groups, wanted))
        for pool in () if found else [*self._freed]:
            if len(found) >= pools_max:
                break
            if not pool.size or pool.any_queue:
                del self._freed[pool]
            elif pool.is_last is is_last:
                lanes = ready.with_jobs(pool.queues, pool.names)
                if any(_may_start(ready, lane) for lane in lanes):
                    found[pool] = None
                else:
                    # Watch these lanes until their jobs can start.
                    self.news |= dict.fromkeys(lanes)
                    del self._freed[pool]
        anywhere = [pool for pool in self._anywhere if pool.size and pool.is_last is is_last]
        return [(pool, pool.served(ready)) for pool in found | dict.fromkeys(anywhere)]


def _may_start(ready: ReadyQueues, lane: AnyLane) -> bool:
    """Return whether the lane's first job could start on a free worker."""
    head, held_from = lane.head(), ready.held_from or HELD_BY_NOBODY
    return head is not None and head[0] < held_from and ready.waits(lane) > 0


def most_free(groups: Sequence[Group], wanted: int) -> list[Pool]:
    """Return up to `wanted` pools that together hold the `wanted` workers with the most credit."""
    if len(groups) == 1:
        return [pool for _, _, pool in groups[0].most_free(wanted)]
    places = chain.from_iterable(group.most_free(wanted) for group in groups)
    return [pool for _, _, pool in nsmallest(wanted, places, key=lambda place: place[0])]
