"""The scaling service: computes the pools' needs on demand, in short slices, and caches them."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from heapq import nsmallest
from typing import NamedTuple
from zlib import crc32

lazy from prometheus_client.core import GaugeMetricFamily, Metric

from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.time_slicing import TimeSlicer
from cluster.clock import Clock
from cluster.insight.scaling.run_time_estimates import ReadTotals, RunTimeEstimates
from cluster.insight.scaling.slot_demand import (
    DemandGroup,
    SlotDemand,
    add_expected_slots,
    compute_demands,
    count_waiting,
)
from cluster.insight.scaling.worker_pools import LabelledPools, UnlabelledPools, build_pools
from cluster.machine.reducers.time.jobs_due_soon import JobProfile, count_due_until
from cluster.machine.stored.jobs.requirements import RESOURCE_PREFIX
from cluster.machine.stored.workers.rows import WorkerRow
from cluster.machine.stored.workers.tables.remembered_pools import PoolKey, pool_of
lazy from cluster.history.background_writer import History
lazy from cluster.insight.scaling.arrival_prediction import ArrivalPredictor, ExpectedArrivals
lazy from cluster.machine.effects import Effects
lazy from cluster.raft_state import RaftState

ASSUMED_STARTUP_MS = 60_000
STARTUP_MIN_MS, STARTUP_MAX_MS = 15_000, 600_000
MEASUREMENTS_KEPT = 3  # measurements kept per pool; the longest is used

SATISFIED, MEASURED = 0, -1

CACHE_MIN_MS = 1_000
IDLE_FACTOR = 50  # computing takes at most a fiftieth of the time, per target
TARGETS_MAX = 5  # target waits whose results are cached
POOLS_SHOWN_MAX = 100  # in metrics

MetricSource = Callable[[], Iterable["Metric"]]
PoolDemands = dict[PoolKey, SlotDemand]


class StartupTimes:
    """Measures by pool how long new workers take to start, which sets how far ahead scaling looks
    for work. The measurements exist only in the leader's memory, so a failover resets them."""

    def __init__(self) -> None:
        # when more workers were first wanted, or SATISFIED or MEASURED
        self._wanted_since_ms: dict[PoolKey, int] = {}
        self._startup_ms: dict[PoolKey, deque[int]] = {}

    def of(self, pool: PoolKey) -> int:
        return max(self._startup_ms.get(pool, (ASSUMED_STARTUP_MS,)))

    def observe(self, demands: dict[PoolKey, SlotDemand], now_ms: int) -> None:
        """Records which pools want more workers, and measures the delay when one has registered."""
        for removed_pool in self._wanted_since_ms.keys() - demands.keys():
            del self._wanted_since_ms[removed_pool]
            self._startup_ms.pop(removed_pool, None)
        for key, demand in demands.items():
            wanted_since_ms = self._wanted_since_ms.get(key, SATISFIED)
            if demand.wanted_workers() <= demand.pool.workers:
                self._wanted_since_ms[key] = SATISFIED
            elif wanted_since_ms == SATISFIED:
                self._wanted_since_ms[key] = now_ms
            elif wanted_since_ms != MEASURED and demand.pool.newest_ms > wanted_since_ms:
                took_ms = min(
                    max(demand.pool.newest_ms - wanted_since_ms, STARTUP_MIN_MS), STARTUP_MAX_MS
                )
                self._startup_ms.setdefault(key, deque(maxlen=MEASUREMENTS_KEPT)).append(took_ms)
                self._wanted_since_ms[key] = MEASURED


class _CachedDemands(NamedTuple):
    """A cached scaling recommendation. `changes` is the count of worker changes when it was
    computed."""

    found: PoolDemands
    until_ms: int
    changes: int


def pool_names(keys: Iterable[PoolKey]) -> dict[PoolKey, str]:
    """Names pools by their label, or else by their queues. Pools with the same name get a suffix
    that is a hash of their key."""
    keys_by_name: dict[str, list[PoolKey]] = {}
    for key in keys:
        keys_by_name.setdefault(key[0] or ",".join(key[1]), []).append(key)
    return {
        key: name if len(same_name) == 1 else f"{name}#{crc32(repr(key).encode()) & 0xFFFF:04x}"
        for name, same_name in keys_by_name.items()
        for key in same_name
    }


class ScalingService:
    """A node's scaling service. On a follower, results are only as current as its replica."""

    def __init__(
        self,
        raft: RaftState,
        ready: ReadyQueues,
        clock: Clock,
        read_totals: ReadTotals,
        target_s: float,
        history: History | None = None,
    ) -> None:
        """Sets up the service. With `history`, the needs include the jobs that usually arrive at
        this time."""
        self._history = history
        self._predictor: ArrivalPredictor | None = None  # created on first use
        self._raft = raft
        self._ready = ready
        self.clock = clock
        self._target_s = target_s
        self.times = RunTimeEstimates(read_totals, clock)
        raft.on_effects(self.times.learn, "jobs_finished", "jobs_withdrawn")
        self._worker_changes = 0  # of workers
        raft.on_effects(self._on_workers, "workers_changed")
        self._startup_times = StartupTimes()
        self._cache: dict[float, _CachedDemands] = {}  # by target
        self._computing = asyncio.Lock()
        self._refresh: asyncio.Task[PoolDemands] | None = None

    def _on_workers(self, effects: Effects, _index: int) -> None:
        self._worker_changes += 1

    async def recommend(
        self, target_s: float = 0, *, check_worker_changes: bool = False
    ) -> PoolDemands:
        """Returns what each pool needs so that no job waits longer than `target_s` (0 means the
        configured target). With `check_worker_changes`, bypasses the cache if workers have
        changed."""
        target_s = target_s or self._target_s
        async with self._computing:
            cached = self._cache.get(target_s)
            if (
                cached is not None
                and self.clock.monotonic_ms() < cached.until_ms
                and not (check_worker_changes and cached.changes != self._worker_changes)
            ):
                return cached.found
            changes = self._worker_changes
            await self.times.refresh()
            expected = await self._expected_arrivals()
            slicer = TimeSlicer(self.clock)
            demands = await self._compute_demands(slicer, target_s, expected)
            if target_s == self._target_s:
                self._startup_times.observe(demands, self._raft.now_ms)
            self._cache.pop(target_s, None)
            while len(self._cache) >= TARGETS_MAX:
                del self._cache[next(iter(self._cache))]
            pause_ms = max(CACHE_MIN_MS, IDLE_FACTOR * slicer.worked_ms)
            self._cache[target_s] = _CachedDemands(
                demands, self.clock.monotonic_ms() + pause_ms, changes
            )
            return demands

    async def _compute_demands(
        self, slicer: TimeSlicer, target_s: float, expected: ExpectedArrivals
    ) -> PoolDemands:
        state, now_ms = self._raft.state, self._raft.now_ms
        groups = await slicer.run(count_waiting(self._ready, state))
        due_soon = await slicer.run(count_due_until(state, now_ms + STARTUP_MAX_MS))
        groups += [DemandGroup(kind, jobs, due_ms) for (kind, due_ms), jobs in due_soon.items()]
        pools = await slicer.run(
            build_pools(state, _relevant_labels(group.kind for group in groups), now_ms)
        )
        self.times.running_s = pools.running_s
        demands = await slicer.run(
            compute_demands(
                state, pools, groups, self.times, target_s, now_ms, self._startup_times.of
            )
        )
        if expected:
            await slicer.run(
                add_expected_slots(state, pools, demands, expected, self.times, now_ms)
            )
        return demands

    async def _expected_arrivals(self) -> ExpectedArrivals:
        if self._history is None:
            return {}
        from cluster.insight.scaling.arrival_prediction import ArrivalPredictor

        self._predictor = self._predictor or ArrivalPredictor(self._history)
        return await self._predictor.expected(self._raft.now_ms)

    # -- leaving ---------------------------------------------------------------------------------

    async def choose_to_drain(
        self, pool: PoolKey, count: int, keep: int | None
    ) -> tuple[list[WorkerRow], list[WorkerRow]]:
        """Returns the workers of a pool that should be drained, and those that are draining
        already. It chooses `count` workers or, with `keep`, all but that many. Workers with the
        fewest running jobs come first."""
        draining, active = list[WorkerRow](), list[WorkerRow]()
        for row in await self._workers_of(pool):
            (draining if row.draining else active).append(row)
        if keep is not None:
            count = max(len(active) - keep, 0)
        # On a tie, choose the newest worker, which has the coldest caches.
        return nsmallest(count, active, key=lambda row: (len(row.running), -row.id)), draining

    async def _workers_of(self, pool: PoolKey) -> list[WorkerRow]:
        slicer, unlabelled = TimeSlicer(self.clock), UnlabelledPools()
        rows = list(self._raft.state.tables.workers.values())
        if pool[0]:
            return await self._labelled_workers(pool, rows, slicer)
        unlabelled.add(pool)
        for row in rows:
            await slicer.step()
            unlabelled.add(pool_of(row.spec))
        workers, key = list[WorkerRow](), unlabelled.pool(pool)
        for row in rows:
            await slicer.step()
            if unlabelled.pool(pool_of(row.spec)) == key:
                workers.append(row)
        return workers

    async def _labelled_workers(
        self, pool: PoolKey, rows: list[WorkerRow], slicer: TimeSlicer
    ) -> list[WorkerRow]:
        """Returns the workers of a pool that is defined by a `pool` label. The caller's API key was
        checked against the pool's queues, so a worker that has just come with other queues is left
        out."""
        labelled, queues, workers = LabelledPools(self._raft.state), set(pool[1]), list[WorkerRow]()
        owner = labelled.owner(pool)
        for row in rows:
            await slicer.step()
            if queues.issuperset(row.spec.queues) and labelled.owner(pool_of(row.spec)) == owner:
                workers.append(row)
        return workers

    # -- metrics ---------------------------------------------------------------------------------

    def take(self) -> MetricSource:
        """Returns a metrics writer for the cached result, and starts a refresh for the next
        scrape."""
        if not self._raft.is_leader:
            return lambda: ()
        if self._refresh is None or self._refresh.done():
            self._refresh = asyncio.create_task(self.recommend())
        cached = self._cache.get(self._target_s)
        return lambda: _metrics(cached.found) if cached is not None else ()


def _relevant_labels(kinds: Iterable[JobProfile]) -> set[str]:
    """Returns the worker labels that these job kinds require, avoid or use as resources."""
    labels = set[str]()
    for wants in {kind.wants for kind in kinds if kind.wants is not None}:
        labels.update(name for name, _ in (*wants.requires, *wants.avoids))
        labels.update(RESOURCE_PREFIX + name for name, _ in wants.resources)
    return labels


def _metrics(demands: PoolDemands) -> Iterable[Metric]:
    slots = GaugeMetricFamily(
        "quorate_pool_slots", "Slots of a pool of workers", labels=["pool", "kind"]
    )
    workers = GaugeMetricFamily(
        "quorate_pool_workers", "Workers of a pool", labels=["pool", "kind"]
    )
    names = pool_names(demands)
    for key in nsmallest(POOLS_SHOWN_MAX, names, key=names.__getitem__):
        demand, name = demands[key], names[key]
        slots.add_metric([name, "wanted"], demand.wanted_slots)
        slots.add_metric([name, "present"], demand.pool.slots)
        slots.add_metric([name, "busy"], demand.pool.busy)
        slots.add_metric([name, "expected"], round(demand.expected_slots))
        workers.add_metric([name, "wanted"], demand.wanted_workers())
        workers.add_metric([name, "present"], demand.pool.workers)
    return [slots, workers]
