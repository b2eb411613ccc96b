"""An index of the workers that can take jobs now.

Workers that offer the same queues and tasks form a pool. Even a very large cluster usually has few
pools. A pool orders its workers by credit, highest first, and then by waiting time. So a lookup
costs nothing for busy or unrelated workers. If there are many pools, `find_workers_by_credit`
indexes them.

Workers that recently failed or lagged have separate pools (`is_last`), which get jobs only when the
others are full.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heappop, heappush
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from cluster.actors.dispatch.find_workers_by_credit import MANY, Group, PoolIndex, most_free
from cluster.actors.dispatch.queues.lane_heaps import AnyLane, LaneHeaps
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.spot_worker_rebalancing import PreemptionCosts
from cluster.actors.workers.session import Session
from cluster.machine.shared_value_types import WorkerSpec
from cluster.machine.tables import Job
from cluster.policy.dispatch.hash_ring import Ring
from quorate.wire.parsing.prices import PREEMPTIBLE

if TYPE_CHECKING:
    from cluster.machine.state import State

LANES_KNOWN_MAX = 10_000  # Bounds the cache, because users choose queue and task names.

Offer = tuple[tuple[str, ...], tuple[str, ...], bool, bool]
Kind = TypeVar("Kind", "Pool", Group)


class Pool:
    """Workers that offer the same queues and tasks. `members` counts all of them, and `size` counts
    those with credit."""

    def __init__(
        self,
        capacity: Capacity,
        queues: tuple[str, ...],
        tasks: tuple[str, ...],
        is_last: bool,
        is_preemptible: bool,
    ) -> None:
        self.capacity = capacity
        self.queues = queues
        self.tasks = tasks
        self.is_last = is_last
        self.is_preemptible = is_preemptible
        self.members = 0
        self.size = 0
        self.ring: Ring | None = None  # The hash ring for sticky routing, built on first use.
        # OrderedDict, because a plain dict is slow to find its first entry after many deletions.
        self._by_credit: dict[int, OrderedDict[Session, None]] = {}
        self._credits: list[int] = []  # a heap of the keys, negated
        self.names, self.any_queue = frozenset(tasks), "*" in queues
        self.many: PoolIndex | None = None  # The index that lists this pool, in `groups`.
        self.groups: list[Group] = []
        self._served: LaneHeaps | None = None
        self._served_version = -1

    def put(self, session: Session, credit: int) -> None:
        if credit <= 0:
            return
        equals = self._by_credit.get(credit)
        if equals is None:
            equals = self._by_credit[credit] = OrderedDict()
            heappush(self._credits, -credit)
        equals[session] = None
        self.size += 1
        if self.many is not None:
            self.many.freed(self, credit)

    def drop(self, session: Session, credit: int) -> None:
        if credit > 0:
            del self._by_credit[credit][session]
            self.size -= 1
            if self.many is not None:
                self.many.filled(self)

    def join(self, more: int) -> None:
        """Add `more`, which is 1 or -1, to the number of members."""
        self.members += more
        for group in self.groups:
            group.members += more

    def first(self) -> Session | None:
        """Return the worker with the most credit, or None if no worker has any."""
        while self._credits:
            credit = -self._credits[0]
            equals = self._by_credit[credit]
            if equals:
                return next(iter(equals))
            heappop(self._credits)
            del self._by_credit[credit]
        return None

    def free(self) -> Iterator[Session]:
        """Yield the workers with credit, highest credit first."""
        for credit in sorted(self._by_credit, reverse=True):
            yield from self._by_credit[credit]

    def serves(self, queue: str, name: str) -> bool:
        return name in self.names and (self.any_queue or queue in self.queues)

    def served(self, ready: ReadyQueues) -> LaneHeaps:
        """Return the lanes that this pool's workers serve."""
        if self._served is None or self._served_version != ready.version:
            is_patient = self.is_preemptible and self.capacity.is_mixed
            overtake_window_ms = self.capacity.overtake_window_ms if is_patient else None
            if self.many is not None and not self.any_queue:
                # Do not cache these, because every cached instance is notified of every change.
                lanes = ready.with_jobs(self.queues, self.names)
                return LaneHeaps(ready, lanes, overtake_window_ms=overtake_window_ms)
            self._served = ready.serve(self.queues, self.tasks, overtake_window_ms)
            self._served_version = ready.version
        return self._served

    def discard_cached_lanes(self) -> None:
        """Discard the cached lanes, because the set of workers has changed how they are ordered."""
        self._served = None


class Capacity:
    """All worker pools of this leader. `state` is used to find jobs that others depend on."""

    def __init__(self, state: Callable[[], State] | None = None) -> None:
        self._pools: dict[Offer, Pool] = {}
        self._serving: dict[tuple[str, str], list[Pool]] = {}
        self.many: PoolIndex | None = None  # Created once there are many pools.
        self._last = self._preemptible = 0  # Numbers of pools.
        self.has_last = False  # Whether any pool is deprioritised.
        self.is_mixed = False  # whether some workers are preemptible and others are not
        self.preemption_costs = PreemptionCosts(state)
        # Workers whose credit or offer has grown since this was set to {}. None disables tracking.
        self.news: dict[Session, None] | None = None

    def admit(self, session: Session, spec: WorkerSpec) -> None:
        """Make the worker eligible for the queues and tasks in `spec`."""
        if self.news is not None:
            self.news[session] = None
        is_preemptible = spec.labels.get(PREEMPTIBLE) == "true"
        offer = (spec.queues, spec.tasks, session.is_last, is_preemptible)
        pool = self._pools.get(offer)
        if pool is None:
            pool = self._pools[offer] = Pool(self, *offer)
            self._on_pool_changed(pool, 1)
        if session.pool is pool:
            return
        pool.join(1)
        self.dismiss(session)
        session.enter(pool)
        if pool.ring is not None:
            pool.ring.add(session.worker_id)

    def dismiss(self, session: Session) -> None:
        """Remove the worker from its pool, so that it gets no jobs."""
        pool = session.pool
        if pool is None:
            return
        session.enter(None)
        pool.join(-1)
        if pool.ring is not None:
            pool.ring.remove(session.worker_id)
        offer = (pool.queues, pool.tasks, pool.is_last, pool.is_preemptible)
        if not pool.members and self._pools.get(offer) is pool:
            del self._pools[offer]
            self._on_pool_changed(pool, -1)

    def _on_pool_changed(self, changed: Pool, more: int) -> None:
        """Update the indexes after a pool was added (`more` is 1) or removed (-1)."""
        self._serving.clear()
        if self.many is None and len(self._pools) > MANY:
            self.many = PoolIndex(self._pools.values())
        elif self.many is not None:
            (self.many.add if more > 0 else self.many.remove)(changed)
        self._last += more * changed.is_last
        self._preemptible += more * changed.is_preemptible
        self.has_last = self._last > 0
        is_mixed = 0 < self._preemptible < len(self._pools)
        if is_mixed is not self.is_mixed:
            self.is_mixed = is_mixed
            for pool in self._pools.values():
                pool.discard_cached_lanes()

    def clear(self) -> None:
        self._pools, self._serving, self.has_last, self.is_mixed = {}, {}, False, False
        self.many, self._last, self._preemptible = None, 0, 0

    def pools(self, *, is_last: bool = False) -> Iterator[Pool]:
        """Yield the pools that have a worker with credit."""
        return (pool for pool in self._pools.values() if pool.size and pool.is_last is is_last)

    def serving(self, queue: str, name: str) -> tuple[int, int]:
        """Return how many eligible workers serve this queue and task, and how many of them have
        credit."""
        if self.many is not None:
            groups = self.many.serving((queue, name))
            return sum(group.members for group in groups), sum(group.free for group in groups)
        pools = self._pools_serving((queue, name))
        return sum(pool.members for pool in pools), sum(pool.size for pool in pools)

    def free_for(self, queue: str, name: str) -> Iterator[Session]:
        """Yield the workers with credit that serve this queue and task."""
        return (each for pool in self._pools_serving((queue, name)) for each in pool.free())

    def near(self, lane: tuple[str, str], value: str, sessions: Iterable[Session]) -> list[int]:
        """Return the ids of the lane's workers that are nearest to `value` on the hash ring, busy
        or not. `sessions` must hold all sessions."""
        found: list[tuple[int, int]] = []
        for pool in _first(self._pools_serving(lane)):
            if pool.ring is None:
                pool.ring = Ring()
                for session in sessions:
                    if session.pool is pool:
                        pool.ring.add(session.worker_id)
            found += pool.ring.near(value)
        return list(dict.fromkeys([worker_id for _, worker_id in sorted(found)]))

    def first_free(self, lane: tuple[str, str], *, is_preemptible: bool) -> Session | None:
        """Return the lane's preemptible or non-preemptible worker with the most credit.
        Deprioritised workers are never returned."""
        some, _ = self._free_pools(lane, 1, is_preemptible)
        return _most_free(some)[0] if some and not some[0].is_last else None

    def most_free(self, lane: tuple[str, str]) -> Session | None:
        """Return the worker that `takers` would choose for one job of this lane."""
        pools = self._pools_serving(lane) if self.many is None else ()
        if len(pools) == 1:
            return pools[0].first()
        free, able = self._free_pools(lane, 1)
        return _most_free(free)[0] if able else None

    def overtake_window_ms(self, lane: tuple[str, str], priority: float) -> int:
        """Return how long this lane's jobs let newer jobs overtake them on preemptible workers."""
        if all(pool.is_preemptible for pool in self._pools_serving(lane)):
            return 0
        return self.preemption_costs.overtake_window_ms(lane, priority)

    def takers(
        self, queue: str, name: str, count: int, jobs_max: int, takers_max: int,
        prefers_preemptible: bool | None = None,
    ) -> list[Recipient]:  # fmt: skip
        """Choose workers for `count` new jobs of this queue and task. Their credit is not
        changed."""
        lane = queue, name
        if prefers_preemptible is None:
            return self._takers(lane, count, jobs_max, takers_max)
        takers: list[Recipient] = []
        for is_preemptible in (prefers_preemptible, not prefers_preemptible):
            left = count - sum(taker.share for taker in takers)
            some_max = takers_max - len(takers)
            takers += self._takers(lane, left, jobs_max, some_max, is_preemptible)
        return takers

    def _free_pools(
        self, lane: tuple[str, str], wanted: int, is_preemptible: bool | None = None
    ) -> tuple[list[Pool], int]:
        """Return pools that include the lane's `wanted` workers with the most credit, and the
        number of workers with credit. Deprioritised pools count only if there are no others."""
        if self.many is not None:
            groups = [group for group in self.many.serving(lane) if group.free]
            if self.has_last:
                groups = _first(groups)
            if is_preemptible is not None:
                groups = [each for each in groups if each.is_preemptible is is_preemptible]
            return most_free(groups, wanted), sum([group.free for group in groups])
        pools = [pool for pool in self._pools_serving(lane) if pool.size]
        if self.has_last:
            pools = _first(pools)
        if is_preemptible is not None:
            pools = [pool for pool in pools if pool.is_preemptible is is_preemptible]
        return pools, sum([pool.size for pool in pools])

    def _takers(
        self, lane: tuple[str, str], count: int, jobs_max: int, takers_max: int,
        is_preemptible: bool | None = None,
    ) -> list[Recipient]:  # fmt: skip
        pools, able = self._free_pools(lane, min(count, takers_max), is_preemptible)
        takers: list[Recipient] = []
        left: list[tuple[Session, Pool]] = []
        try:
            while count and able and len(takers) < takers_max:
                session, pool = _most_free(pools)
                taken = min(-(-count // able), session.credit, jobs_max)
                takers.append(Recipient(session, taken))
                count -= taken
                able -= 1
                if count:  # Take it out of the pool, so that it is chosen only once.
                    session.enter(None)
                    left.append((session, pool))
        finally:
            for session, pool in left:
                session.enter(pool)
        return takers

    def free_among(self, lane: AnyLane, *, is_last: bool) -> int:
        """Count the lane's workers with credit, in either the normal or the deprioritised pools."""
        if self.many is not None:
            groups = self.many.serving(lane.key)
            return sum([group.free for group in groups if group.is_last is is_last])
        pools = self._pools_serving(lane.key)
        return sum(pool.size for pool in pools if pool.is_last is is_last)

    def _pools_serving(self, lane: tuple[str, str]) -> list[Pool]:
        pools = self._serving.get(lane)
        if pools is None:
            if len(self._serving) >= LANES_KNOWN_MAX:
                self._serving.clear()
            if self.many is not None:
                pools = [pool for group in self.many.serving(lane) for pool in group.pools]
            else:
                pools = [pool for pool in self._pools.values() if pool.serves(*lane)]
            pools.sort(key=attrgetter("is_last"))
            self._serving[lane] = pools
        return pools


class Recipient(NamedTuple):
    """A worker and the number of jobs that it will get."""

    session: Session
    share: int


class Share(NamedTuple):
    """Jobs that were taken from the ready queues for a worker, and deducted from its credit."""

    session: Session
    jobs: Sequence[Job]


def _first(pools: list[Kind]) -> list[Kind]:
    """Filter out deprioritised pools or groups, unless there are no others."""
    return [pool for pool in pools if not pool.is_last] or pools


def _most_free(pools: list[Pool]) -> tuple[Session, Pool]:
    """Return the worker with the most credit, and its pool. At least one worker must have
    credit."""
    best: tuple[Session, Pool] | None = None
    for pool in pools:
        first = pool.first()
        if first is not None and (best is None or first.credit > best[0].credit):
            best = first, pool
    assert best is not None
    return best
