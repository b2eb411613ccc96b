"""An index of the workers that can take jobs now.

Workers that offer the same queues and tasks form a pool. Even a very large cluster usually has few
pools. A pool orders its workers by credit, highest first, and then by waiting time. So a lookup
costs nothing for busy or unrelated workers. If there are many pools, an index by credit
indexes them.

Workers that recently failed or lagged have separate pools (`is_last`), which get jobs only when the
others are full.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heapify, heappop, heappush, heapreplace, nsmallest
from itertools import chain, count
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from cluster.actors.dispatch.queues.lane_heaps import (
    NO_HELD_PRIORITY,
    AnyLane,
    LaneHeaps,
    is_empty,
)
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.spot_worker_rebalancing import PreemptionCosts
from cluster.actors.workers.session import Session
from cluster.machine.shared_value_types import WorkerSpec
from cluster.machine.tables import Job
from cluster.machine.workers.capability_labels import CELERY_LABEL
from cluster.policy.dispatch.fair_sharing import FairShares
from cluster.policy.dispatch.hash_ring import HashRing
from quorate.wire.frames import TURNS_LABEL
from quorate.wire.parsing.worker_price_label import PREEMPTIBLE_LABEL

if TYPE_CHECKING:
    from cluster.machine.state import State

# -- find workers by credit ------------------------------------------------------------------------
# Finds the workers with the most credit when there are too many pools to scan.
#
# If every worker has a private queue besides a shared one, there are as many pools as workers. So
# pools are grouped by each queue that they offer and by their tasks, and most jobs match one or two
# groups. A group orders its pools by the credit of their best worker.

MANY_POOLS = 32  # Up to this many pools are scanned directly.
CACHED_LANES_MAX = 10_000  # Bounds the cache, because users choose queue and task names.
STALE_MIN = 100
ANY = "*"

LaneKey = tuple[str, str]
# A heap entry. It starts with an upper bound of the pool's best credit, negated.
PoolHeapEntry = tuple[int, int, "DispatchPool"]


class PoolGroup:
    """An index of the worker pools that share a queue and offer the same tasks, ordered by credit.
    `free_workers` counts their workers with credit.
    """

    def __init__(self, tasks: frozenset[str], is_deprioritised: bool, is_preemptible: bool) -> None:
        self.tasks = tasks
        self.is_last = is_deprioritised
        self.is_preemptible = is_preemptible
        self.pools: dict[DispatchPool, None] = {}
        self.free = self.members = 0
        self._heap: list[PoolHeapEntry] = []  # a heap
        self._entry_by_pool: dict[
            DispatchPool, PoolHeapEntry
        ] = {}  # Each pool's current heap entry. Others are stale.
        self._tie_breakers = count()  # Breaks ties, because pools are not comparable.

    def add(self, pool: DispatchPool) -> None:
        self.pools[pool] = None
        self.free += pool.size
        self.members += pool.members
        if (first := pool.best_worker()) is not None:
            self.raise_credit(pool, first.credit)

    def remove(self, pool: DispatchPool) -> None:
        del self.pools[pool]
        self.free -= pool.size
        self.members -= pool.members
        self._entry_by_pool.pop(pool, None)

    def raise_credit(self, pool: DispatchPool, credit: int) -> None:
        """Record that a worker of this pool now has `credit`."""
        current_entry = self._entry_by_pool.get(pool)
        if current_entry is not None and -current_entry[0] >= credit:
            return
        entry = self._entry_by_pool[pool] = -credit, next(self._tie_breakers), pool
        heappush(self._heap, entry)
        if len(self._heap) > 2 * len(self._entry_by_pool) + STALE_MIN:
            self._heap = [*self._entry_by_pool.values()]
            heapify(self._heap)

    def best_pool_entries(self, wanted: int) -> list[PoolHeapEntry]:
        """Return the heap entries of up to `wanted` pools, those whose best worker has the most
        credit.
        """
        entries, entry_by_pool = self._heap, self._entry_by_pool
        found: list[PoolHeapEntry] = []
        while entries and len(found) < wanted:
            entry = entries[0]
            pool = entry[2]
            if entry_by_pool.get(pool) is not entry:
                heappop(entries)
                continue
            first = pool.best_worker()
            if first is None:
                del entry_by_pool[pool]
                heappop(entries)
            elif first.credit < -entry[0]:
                entry_by_pool[pool] = updated_entry = -first.credit, next(self._tie_breakers), pool
                heapreplace(entries, updated_entry)
            else:
                found.append(heappop(entries))
        for entry in found:
            heappush(entries, entry)
        return found


class PoolIndex:
    """An index of all pools, used when there are more than MANY_POOLS."""

    def __init__(self, pools: Iterable[DispatchPool]) -> None:
        # By queue, then by (tasks, is_last, is_preemptible).
        self._groups: dict[str, dict[tuple[frozenset[str], bool, bool], PoolGroup]] = {}
        self._serving: dict[LaneKey, list[PoolGroup]] = {}
        # Invariant: if a worker could take a job, the job's lane is in `news` or the worker's pool
        # is in `_freed_pools`.
        self.news: dict[AnyLane, None] = {}
        self._freed_pools: dict[DispatchPool, None] = {}
        self._wildcard_pools: dict[
            DispatchPool, None
        ] = {}  # Pools that offer `*` are always checked.
        self._version = -1  # The version of the ready queues.
        for pool in pools:
            self.add(pool)

    def add(self, pool: DispatchPool) -> None:
        group_key = pool.task_names, pool.is_last, pool.is_preemptible
        for queue in (ANY,) if pool.any_queue else dict.fromkeys(pool.queues):
            groups = self._groups.setdefault(queue, {})
            if group_key not in groups:
                groups[group_key] = PoolGroup(*group_key)
                self._invalidate_lanes(queue, pool.task_names)
            groups[group_key].add(pool)
            pool.groups.append(groups[group_key])
        pool.pool_index = self
        if pool.any_queue:
            self._wildcard_pools[pool] = None
        pool.discard_cached_lanes()
        self._freed_pools[pool] = None

    def remove(self, pool: DispatchPool) -> None:
        group_key = pool.task_names, pool.is_last, pool.is_preemptible
        for queue in (ANY,) if pool.any_queue else dict.fromkeys(pool.queues):
            groups = self._groups[queue]
            groups[group_key].remove(pool)
            if not groups[group_key].pools:
                del groups[group_key]
                self._invalidate_lanes(queue, pool.task_names)
            if not groups:
                del self._groups[queue]
        pool.groups.clear()
        pool.pool_index = None
        self._freed_pools.pop(pool, None)
        self._wildcard_pools.pop(pool, None)

    def _invalidate_lanes(self, queue: str, names: frozenset[str]) -> None:
        """Invalidate the cached groups for these lanes."""
        if queue == ANY:
            self._serving.clear()
        for name in names:
            self._serving.pop((queue, name), None)

    def on_worker_available(self, pool: DispatchPool, credit: int) -> None:
        """Record that a worker with `credit` was added to the pool's available workers."""
        for group in pool.groups:
            group.free += 1
            group.raise_credit(pool, credit)
        self._freed_pools[pool] = None

    def on_worker_unavailable(self, pool: DispatchPool) -> None:
        """Record that a worker was removed from the pool's available workers."""
        for group in pool.groups:
            group.free -= 1

    def serving(self, lane: LaneKey) -> list[PoolGroup]:
        """Return the groups of worker pools that offer this lane's queue and task. No pool is in
        more than one of them.
        """
        found = self._serving.get(lane)
        if found is None:
            if len(self._serving) >= CACHED_LANES_MAX:
                self._serving.clear()
            queue_groups = chain.from_iterable(
                self._groups.get(q, {}).values() for q in {lane[0]: 0, ANY: 0}
            )
            found = self._serving[lane] = [
                group for group in queue_groups if lane[1] in group.tasks
            ]
        return found

    # -- what a round looks at -------------------------------------------------------------------

    def candidate_pools(
        self, ready: ReadyQueues, pools_max: int, *, is_last: bool
    ) -> list[tuple[DispatchPool, LaneHeaps]]:
        """Return pools that may get a job now, each with its lanes. The list may be incomplete, but
        it is empty only if there is no such pool."""
        if self._version != ready.version:
            self._version = ready.version
            ready.subscribe(self)
        ready.publish_changes()
        candidates: dict[DispatchPool, None] = {}
        for lane in [*self.news]:
            groups = [group for group in self.serving(lane.key) if group.free]
            if not groups or is_empty(lane) or not ready.may_start(*lane.key):
                # It is found again when a worker gets credit or the lane gets a job.
                del self.news[lane]
            elif len(candidates) < pools_max and _may_start(ready, lane):
                groups = [group for group in groups if group.is_last is is_last]
                wanted = min(ready.startable_count(lane), pools_max - len(candidates))
                candidates |= dict.fromkeys(pools_with_most_credit(groups, wanted))
        for pool in () if candidates else [*self._freed_pools]:
            if len(candidates) >= pools_max:
                break
            if not pool.size or pool.any_queue:
                del self._freed_pools[pool]
            elif pool.is_last is is_last:
                lanes = ready.lanes_with_jobs(pool.queues, pool.task_names)
                if any(_may_start(ready, lane) for lane in lanes):
                    candidates[pool] = None
                else:
                    # Watch these lanes until their jobs can start.
                    self.news |= dict.fromkeys(lanes)
                    del self._freed_pools[pool]
        wildcard_pools = [
            pool for pool in self._wildcard_pools if pool.size and pool.is_last is is_last
        ]
        return [
            (pool, pool.served_lanes(ready)) for pool in candidates | dict.fromkeys(wildcard_pools)
        ]


def _may_start(ready: ReadyQueues, lane: AnyLane) -> bool:
    """Return whether the lane's first job could start on a free worker."""
    head, held_from = lane.head(), ready.held_from_priority or NO_HELD_PRIORITY
    return head is not None and head[0] < held_from and ready.startable_count(lane) > 0


def pools_with_most_credit(groups: Sequence[PoolGroup], wanted: int) -> list[DispatchPool]:
    """Return up to `wanted` pools that together hold the `wanted` workers with the most credit."""
    if len(groups) == 1:
        return [pool for _, _, pool in groups[0].best_pool_entries(wanted)]
    entries = chain.from_iterable(group.best_pool_entries(wanted) for group in groups)
    return nsmallest(wanted, [pool for _, _, pool in entries], key=DispatchPool.rank)


# -- available worker index ------------------------------------------------------------------------


class PoolSignature(NamedTuple):
    """What the workers of a pool have in common."""

    queues: tuple[str, ...]
    tasks: tuple[str, ...]
    is_last: bool
    is_preemptible: bool
    takes_turns: bool
    runs_celery: bool


PoolOrGroup = TypeVar("PoolOrGroup", "DispatchPool", PoolGroup)
_TURNS = count()  # Orders workers by waiting time, across pools.


class DispatchPool:
    """Workers that offer the same queues and tasks. `members` counts all of them, and `size` counts
    those with credit."""

    def __init__(self, capacity: DispatchPools, signature: PoolSignature) -> None:
        self.capacity = capacity
        self.signature = signature
        self.queues = signature.queues
        self.tasks = signature.tasks
        self.is_last = signature.is_last
        self.is_preemptible = signature.is_preemptible
        self._turns = FairShares() if signature.takes_turns else None  # Whose turn it is, by queue.
        self.members = 0
        self.size = 0
        self.ring: HashRing | None = None  # The hash ring for sticky routing, built on first use.
        # OrderedDict, because a plain dict is slow to find its first entry after many deletions.
        self._by_credit: dict[int, OrderedDict[Session, None]] = {}
        self._credits: list[int] = []  # a heap of the keys, negated
        self.task_names, self.any_queue = frozenset(self.tasks), "*" in self.queues
        self.pool_index: PoolIndex | None = None  # The index that lists this pool, in `groups`.
        self.groups: list[PoolGroup] = []
        self._served_lanes: LaneHeaps | None = None
        self._served_version = -1

    def put(self, session: Session, credit: int) -> None:
        if credit <= 0:
            return
        same_credit = self._by_credit.get(credit)
        if same_credit is None:
            same_credit = self._by_credit[credit] = OrderedDict()
            heappush(self._credits, -credit)
        same_credit[session] = None
        session.turn = next(_TURNS)
        self.size += 1
        if self.pool_index is not None:
            self.pool_index.on_worker_available(self, credit)

    def drop(self, session: Session, credit: int) -> None:
        if credit > 0:
            del self._by_credit[credit][session]
            self.size -= 1
            if self.pool_index is not None:
                self.pool_index.on_worker_unavailable(self)

    def join(self, delta: int) -> None:
        """Update the pool's worker count when a worker joins (`delta` is 1) or leaves (-1)."""
        self.members += delta
        for group in self.groups:
            group.members += delta

    def best_worker(self) -> Session | None:
        """Return the worker with the most credit, or None if no worker has any."""
        while self._credits:
            credit = -self._credits[0]
            same_credit = self._by_credit[credit]
            if same_credit:
                return next(iter(same_credit))
            heappop(self._credits)
            del self._by_credit[credit]
        return None

    def rank(self) -> tuple[int, int]:
        """Return a key that is lowest for the pool whose best worker should get the next job."""
        first = self.best_worker()
        return (0, 0) if first is None else (-first.credit, first.turn)

    def free_workers(self) -> Iterator[Session]:
        """Yield the workers with credit, highest credit first."""
        for credit in sorted(self._by_credit, reverse=True):
            yield from self._by_credit[credit]

    def serves(self, queue: str, name: str) -> bool:
        return name in self.task_names and (self.any_queue or queue in self.queues)

    def served_lanes(self, ready: ReadyQueues) -> LaneHeaps:
        """Return the lanes that this pool's workers serve."""
        if self._served_lanes is None or self._served_version != ready.version:
            if self.signature.runs_celery:
                ready.order_by_submission(self.queues)
            allows_overtaking = self.is_preemptible and self.capacity.is_mixed
            overtake_window_ms = self.capacity.overtake_window_ms if allows_overtaking else None
            if self.pool_index is not None and not self.any_queue:
                # Do not cache these, because every cached instance is notified of every change.
                lanes = ready.lanes_with_jobs(self.queues, self.task_names)
                return LaneHeaps(
                    ready, lanes, overtake_window_ms=overtake_window_ms, turns=self._turns
                )
            self._served_lanes = ready.serve(
                self.queues, self.tasks, overtake_window_ms, self._turns
            )
            self._served_version = ready.version
        return self._served_lanes

    def discard_cached_lanes(self) -> None:
        """Discard the cached result of `served_lanes`, because a change in the worker pools affects
        how it is built.
        """
        self._served_lanes = None


class DispatchPools:
    """All worker pools of this leader. `state` is used to find jobs that others depend on."""

    def __init__(self, state: Callable[[], State] | None = None) -> None:
        self._pools: dict[PoolSignature, DispatchPool] = {}
        self._serving: dict[tuple[str, str], list[DispatchPool]] = {}
        self.pool_index: PoolIndex | None = None  # Created once there are many pools.
        self._deprioritised_pools = self._preemptible_pools = 0  # Numbers of pools.
        self.has_deprioritised = False  # Whether any pool is deprioritised.
        self.is_mixed = False  # whether some workers are preemptible and others are not
        self.preemption_costs = PreemptionCosts(state)
        # Workers whose credit or offer has grown since this was set to {}. None disables tracking.
        self.news: dict[Session, None] | None = None

    def admit(self, session: Session, spec: WorkerSpec) -> None:
        """Make the worker eligible for the queues and tasks in `spec`."""
        if self.news is not None:
            self.news[session] = None
        is_preemptible = spec.labels.get(PREEMPTIBLE_LABEL) == "true"
        takes_turns = TURNS_LABEL in spec.labels and (len(spec.queues) > 1 or ANY in spec.queues)
        runs_celery = CELERY_LABEL in spec.labels
        offer = PoolSignature(
            spec.queues, spec.tasks, session.is_last, is_preemptible, takes_turns, runs_celery
        )
        pool = self._pools.get(offer)
        if pool is None:
            pool = self._pools[offer] = DispatchPool(self, offer)
            self._on_pool_changed(pool, 1)
        if session.pool is pool:
            return
        pool.join(1)
        self.dismiss(session)
        session.set_pool(pool)
        if pool.ring is not None:
            pool.ring.add(session.worker_id)

    def dismiss(self, session: Session) -> None:
        """Remove the worker from its pool, so that it gets no jobs."""
        pool = session.pool
        if pool is None:
            return
        session.set_pool(None)
        pool.join(-1)
        if pool.ring is not None:
            pool.ring.remove(session.worker_id)
        if not pool.members and self._pools.get(pool.signature) is pool:
            del self._pools[pool.signature]
            self._on_pool_changed(pool, -1)

    def _on_pool_changed(self, changed: DispatchPool, delta: int) -> None:
        """Update the indexes after a pool was added (`delta` is 1) or removed (-1)."""
        self._serving.clear()
        if self.pool_index is None and len(self._pools) > MANY_POOLS:
            self.pool_index = PoolIndex(self._pools.values())
        elif self.pool_index is not None:
            (self.pool_index.add if delta > 0 else self.pool_index.remove)(changed)
        self._deprioritised_pools += delta * changed.is_last
        self._preemptible_pools += delta * changed.is_preemptible
        self.has_deprioritised = self._deprioritised_pools > 0
        is_mixed = 0 < self._preemptible_pools < len(self._pools)
        if is_mixed is not self.is_mixed:
            self.is_mixed = is_mixed
            for pool in self._pools.values():
                pool.discard_cached_lanes()

    def clear(self) -> None:
        self._pools, self._serving, self.has_deprioritised, self.is_mixed = {}, {}, False, False
        self.pool_index, self._deprioritised_pools, self._preemptible_pools = None, 0, 0

    def pools(self, *, is_last: bool = False) -> Iterator[DispatchPool]:
        """Yield the pools that have a worker with credit."""
        return (pool for pool in self._pools.values() if pool.size and pool.is_last is is_last)

    def worker_counts(self, queue: str, name: str) -> tuple[int, int]:
        """Return how many eligible workers serve this queue and task, and how many of them have
        credit."""
        if self.pool_index is not None:
            groups = self.pool_index.serving((queue, name))
            return sum(group.members for group in groups), sum(group.free for group in groups)
        pools = self._pools_serving((queue, name))
        return sum(pool.members for pool in pools), sum(pool.size for pool in pools)

    def free_for(self, queue: str, name: str) -> Iterator[Session]:
        """Yield the workers with credit that serve this queue and task."""
        return (each for pool in self._pools_serving((queue, name)) for each in pool.free_workers())

    def nearest_workers(
        self, lane: tuple[str, str], value: str, sessions: Iterable[Session]
    ) -> list[int]:
        """Return the ids of the lane's workers that are nearest to `value` on the hash ring, busy
        or not. `sessions` must hold all sessions."""
        found: list[tuple[int, int]] = []
        for pool in _prefer_normal(self._pools_serving(lane)):
            if pool.ring is None:
                pool.ring = HashRing()
                for session in sessions:
                    if session.pool is pool:
                        pool.ring.add(session.worker_id)
            found += pool.ring.nearest(value)
        return list(dict.fromkeys([worker_id for _, worker_id in sorted(found)]))

    def first_free(self, lane: tuple[str, str], *, is_preemptible: bool) -> Session | None:
        """Return the lane's preemptible or non-preemptible worker with the most credit.
        Deprioritised workers are never returned."""
        pools, _ = self._free_pools(lane, 1, is_preemptible)
        return _worker_with_most_credit(pools)[0] if pools and not pools[0].is_last else None

    def worker_with_most_credit(self, lane: tuple[str, str]) -> Session | None:
        """Return the worker that `choose_recipients` would choose for one job of this lane."""
        pools = self._pools_serving(lane) if self.pool_index is None else ()
        if len(pools) == 1:
            return pools[0].best_worker()
        free, free_workers = self._free_pools(lane, 1)
        return _worker_with_most_credit(free)[0] if free_workers else None

    def overtake_window_ms(self, lane: tuple[str, str], priority: float) -> int:
        """Return how long a preemptible (spot) worker passes over this lane's jobs in favour of
        newer jobs, because a stable worker may soon be free. Return 0 if no stable worker serves
        the lane.
        """
        if all(pool.is_preemptible for pool in self._pools_serving(lane)):
            return 0
        return self.preemption_costs.overtake_window_ms(lane, priority)

    def choose_recipients(
        self, queue: str, name: str, count: int, jobs_max: int, recipients_max: int,
        prefers_preemptible: bool | None = None,
    ) -> list[Recipient]:  # fmt: skip
        """Choose workers for `count` new jobs of this queue and task. Their credit is not
        changed."""
        lane = queue, name
        if prefers_preemptible is None:
            return self._choose_from_pools(lane, count, jobs_max, recipients_max)
        recipients: list[Recipient] = []
        for is_preemptible in (prefers_preemptible, not prefers_preemptible):
            jobs_left = count - sum(recipient.share for recipient in recipients)
            recipients_left = recipients_max - len(recipients)
            recipients += self._choose_from_pools(
                lane, jobs_left, jobs_max, recipients_left, is_preemptible
            )
        return recipients

    def _free_pools(
        self, lane: tuple[str, str], wanted: int, is_preemptible: bool | None = None
    ) -> tuple[list[DispatchPool], int]:
        """Return pools that include the lane's `wanted` workers with the most credit, and the
        number of workers with credit. Deprioritised pools count only if there are no others."""
        if self.pool_index is not None:
            groups = [group for group in self.pool_index.serving(lane) if group.free]
            if self.has_deprioritised:
                groups = _prefer_normal(groups)
            if is_preemptible is not None:
                groups = [each for each in groups if each.is_preemptible is is_preemptible]
            return pools_with_most_credit(groups, wanted), sum([group.free for group in groups])
        pools = [pool for pool in self._pools_serving(lane) if pool.size]
        if self.has_deprioritised:
            pools = _prefer_normal(pools)
        if is_preemptible is not None:
            pools = [pool for pool in pools if pool.is_preemptible is is_preemptible]
        return pools, sum([pool.size for pool in pools])

    def _choose_from_pools(
        self, lane: tuple[str, str], count: int, jobs_max: int, recipients_max: int,
        is_preemptible: bool | None = None,
    ) -> list[Recipient]:  # fmt: skip
        pools, free_workers = self._free_pools(lane, min(count, recipients_max), is_preemptible)
        recipients: list[Recipient] = []
        removed: list[tuple[Session, DispatchPool]] = []
        try:
            while count and free_workers and len(recipients) < recipients_max:
                session, pool = _worker_with_most_credit(pools)
                share = min(-(-count // free_workers), session.credit, jobs_max)
                recipients.append(Recipient(session, share))
                count -= share
                free_workers -= 1
                if count:  # Take it out of the pool, so that it is chosen only once.
                    session.set_pool(None)
                    removed.append((session, pool))
        finally:
            for session, pool in removed:
                session.set_pool(pool)
        return recipients

    def count_free(self, lane: AnyLane, *, is_last: bool) -> int:
        """Count the lane's workers with credit, in either the normal or the deprioritised pools."""
        if self.pool_index is not None:
            groups = self.pool_index.serving(lane.key)
            return sum([group.free for group in groups if group.is_last is is_last])
        pools = self._pools_serving(lane.key)
        return sum(pool.size for pool in pools if pool.is_last is is_last)

    def _pools_serving(self, lane: tuple[str, str]) -> list[DispatchPool]:
        pools = self._serving.get(lane)
        if pools is None:
            if len(self._serving) >= CACHED_LANES_MAX:
                self._serving.clear()
            if self.pool_index is not None:
                pools = [pool for group in self.pool_index.serving(lane) for pool in group.pools]
            else:
                pools = [pool for pool in self._pools.values() if pool.serves(*lane)]
            pools.sort(key=attrgetter("is_last"))
            self._serving[lane] = pools
        return pools


class Recipient(NamedTuple):
    """A worker and the number of jobs that it will get."""

    session: Session
    share: int


class WorkerShare(NamedTuple):
    """Jobs that were taken from the ready queues for a worker, and deducted from its credit."""

    session: Session
    jobs: Sequence[Job]


def _prefer_normal(pools: list[PoolOrGroup]) -> list[PoolOrGroup]:
    """Filter out deprioritised pools or groups, unless there are no others."""
    return [pool for pool in pools if not pool.is_last] or pools


def _worker_with_most_credit(pools: list[DispatchPool]) -> tuple[Session, DispatchPool]:
    """Return the worker with the most credit, and its pool. At least one worker must have
    credit."""
    pool = pools[0] if len(pools) == 1 else min(pools, key=DispatchPool.rank)
    session = pool.best_worker()
    assert session is not None
    return session, pool
