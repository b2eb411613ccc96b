"""The scaling service: computes the pools' needs on demand, in short slices, and caches them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from heapq import nsmallest
from typing import TYPE_CHECKING, NamedTuple
from zlib import crc32

from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.time_slicing import Slices
from cluster.clock import Clock
from cluster.insight.scaling.run_time_estimates import Read, RunTimes
from cluster.insight.scaling.slot_demand import (
    DemandGroup,
    SlotDemand,
    count_waiting,
    expect,
    needs,
)
from cluster.insight.scaling.worker_pools import LabelledPools, SameCode, build_pools
from cluster.machine.time.soon_due_estimate import Kind, count_due_until
from cluster.machine.workers.job_requirements import RESOURCE
from cluster.machine.workers.remembered_pools import PoolKey, pool_of
from cluster.machine.workers.table import WorkerRow
from cluster.projections.lazy_prometheus_client import gauge

if TYPE_CHECKING:
    from prometheus_client.core import Metric

    from cluster.actors.workers.registry import WorkerRegistry
    from cluster.history.background_writer import History
    from cluster.insight.scaling.arrival_prediction import Expected, Patterns
    from cluster.machine.effects import Effects
    from cluster.raft_state import RaftState

ASSUMED_MS = 60_000
MIN_MS, MAX_MS = 15_000, 600_000
KEPT = 3  # measurements kept per pool; the longest is used

SATISFIED, MEASURED = 0, -1

PAUSE_MS = 1_000
IDLE_FACTOR = 50  # computing takes at most a fiftieth of the time, per target
TARGETS_MAX = 5  # target waits whose results are cached
POOLS_SHOWN_MAX = 100  # in metrics

Writer = Callable[[], Iterable["Metric"]]
Needs = dict[PoolKey, SlotDemand]


class StartupTimes:
    """Measures by pool how long new workers take to start, which sets how far ahead scaling looks
    for work. The measurements exist only in the leader's memory, so a failover resets them."""

    def __init__(self) -> None:
        # when more workers were first wanted, or SATISFIED or MEASURED
        self._asked_ms: dict[PoolKey, int] = {}
        self._took_ms: dict[PoolKey, deque[int]] = {}

    def of(self, pool: PoolKey) -> int:
        return max(self._took_ms.get(pool, (ASSUMED_MS,)))

    def observe(self, found: dict[PoolKey, SlotDemand], now_ms: int) -> None:
        """Records which pools want more workers, and measures the delay when one has registered."""
        for gone in self._asked_ms.keys() - found.keys():
            del self._asked_ms[gone]
            self._took_ms.pop(gone, None)
        for key, need in found.items():
            asked_ms = self._asked_ms.get(key, SATISFIED)
            if need.wanted_workers() <= need.pool.workers:
                self._asked_ms[key] = SATISFIED
            elif asked_ms == SATISFIED:
                self._asked_ms[key] = now_ms
            elif asked_ms != MEASURED and need.pool.newest_ms > asked_ms:
                took_ms = min(max(need.pool.newest_ms - asked_ms, MIN_MS), MAX_MS)
                self._took_ms.setdefault(key, deque(maxlen=KEPT)).append(took_ms)
                self._asked_ms[key] = MEASURED


class _CachedNeeds(NamedTuple):
    """A cached scaling recommendation. `changes` is the count of worker changes when it was
    computed."""

    found: Needs
    until_ms: int
    changes: int


def names_of(keys: Iterable[PoolKey]) -> dict[PoolKey, str]:
    """Names pools by their label, or else by their queues. Pools with the same name get a suffix
    that is a hash of their key."""
    named: dict[str, list[PoolKey]] = {}
    for key in keys:
        named.setdefault(key[0] or ",".join(key[1]), []).append(key)
    return {
        key: name if len(same) == 1 else f"{name}#{crc32(repr(key).encode()) & 0xFFFF:04x}"
        for name, same in named.items()
        for key in same
    }


class Scaling:
    """A node's scaling service. On a follower, results are only as current as its replica."""

    def __init__(
        self,
        raft: RaftState,
        ready: ReadyQueues,
        registry: WorkerRegistry,
        clock: Clock,
        read_totals: Read,
        target_s: float,
        history: History | None = None,
    ) -> None:
        """Sets up the service. With `history`, the needs include the jobs that usually arrive at
        this time."""
        self._history = history
        self._patterns: Patterns | None = None  # created on first use
        self._raft = raft
        self._ready = ready
        self._registry = registry
        self.clock = clock
        self._target_s = target_s
        self.times = RunTimes(read_totals, clock)
        raft.on_effects(self.times.learn, "jobs_finished")
        self._changes = 0  # of workers
        raft.on_effects(self._on_workers, "workers_changed")
        self._lead = StartupTimes()
        self._cache: dict[float, _CachedNeeds] = {}  # by target
        self._computing = asyncio.Lock()
        self._releasing = asyncio.Lock()
        self._refresh: asyncio.Task[Needs] | None = None

    def _on_workers(self, effects: Effects, _index: int) -> None:
        self._changes += 1

    async def recommend(self, target_s: float = 0, *, misses_one: bool = False) -> Needs:
        """Returns what each pool needs so that no job waits longer than `target_s` (0 means the
        configured target). With `misses_one`, bypasses the cache if workers have changed."""
        target_s = target_s or self._target_s
        async with self._computing:
            cached = self._cache.get(target_s)
            if (
                cached is not None
                and self.clock.monotonic_ms() < cached.until_ms
                and not (misses_one and cached.changes != self._changes)
            ):
                return cached.found
            changes = self._changes
            await self.times.refresh()
            expected = await self._expected()
            slices = Slices(self.clock)
            found = await self._find(slices, target_s, expected)
            if target_s == self._target_s:
                self._lead.observe(found, self._raft.now_ms)
            self._cache.pop(target_s, None)
            while len(self._cache) >= TARGETS_MAX:
                del self._cache[next(iter(self._cache))]
            pause_ms = max(PAUSE_MS, IDLE_FACTOR * slices.worked_ms)
            self._cache[target_s] = _CachedNeeds(
                found, self.clock.monotonic_ms() + pause_ms, changes
            )
            return found

    async def _find(self, slices: Slices, target_s: float, expected: Expected) -> Needs:
        state, now_ms = self._raft.state, self._raft.now_ms
        groups = await slices.run(count_waiting(self._ready, state))
        soon = await slices.run(count_due_until(state, now_ms + MAX_MS))
        groups += [DemandGroup(kind, jobs, due_ms) for (kind, due_ms), jobs in soon.items()]
        there = await slices.run(
            build_pools(state, _relevant_labels(group.kind for group in groups), now_ms)
        )
        self.times.running_s = there.running_s
        found = await slices.run(
            needs(state, there, groups, self.times, target_s, now_ms, self._lead.of)
        )
        if expected:
            await slices.run(expect(state, there, found, expected, self.times, now_ms))
        return found

    async def _expected(self) -> Expected:
        if self._history is None:
            return {}
        from cluster.insight.scaling.arrival_prediction import Patterns

        self._patterns = self._patterns or Patterns(self._history)
        return await self._patterns.expected(self._raft.now_ms)

    # -- leaving ---------------------------------------------------------------------------------

    async def release(
        self, pool: PoolKey, count: int, *, keep: int | None = None
    ) -> list[WorkerRow]:
        """Drains `count` workers of a pool, those with the fewest running jobs first, and returns
        them.

        With `keep`, drains all but that many. The result then includes workers that were already
        draining, so repeating the call gives the same result.
        """
        async with self._releasing:  # concurrent requests would otherwise pick the same workers
            leaving, found = list[WorkerRow](), list[WorkerRow]()
            for row in await self._workers_of(pool):
                (leaving if row.draining else found).append(row)
            if keep is not None:
                count = max(len(found) - keep, 0)
            # On a tie, drain the newest worker, which has the coldest caches.
            chosen = nsmallest(count, found, key=lambda row: (len(row.running), -row.id))
            done = await asyncio.gather(*(self._registry.drain(row.id) for row in chosen))
            left = [row for row, is_known in zip(chosen, done, strict=True) if is_known]
            if keep is not None:
                left += leaving
            return sorted(left, key=lambda row: row.id)

    async def _workers_of(self, pool: PoolKey) -> list[WorkerRow]:
        slices, same = Slices(self.clock), SameCode()
        rows = list(self._raft.state.tables.workers.values())
        if pool[0]:
            return await self._labelled(pool, rows, slices)
        same.add(pool)
        for row in rows:
            await slices.step()
            same.add(pool_of(row.spec))
        found, key = list[WorkerRow](), same.pool(pool)
        for row in rows:
            await slices.step()
            if same.pool(pool_of(row.spec)) == key:
                found.append(row)
        return found

    async def _labelled(
        self, pool: PoolKey, rows: list[WorkerRow], slices: Slices
    ) -> list[WorkerRow]:
        """Returns the workers of a pool that is defined by a `pool` label. The caller's API key was
        checked against the pool's queues, so a worker that has just come with other queues is left
        out."""
        labelled, queues, found = LabelledPools(self._raft.state), set(pool[1]), list[WorkerRow]()
        owner = labelled.owner(pool)
        for row in rows:
            await slices.step()
            if queues.issuperset(row.spec.queues) and labelled.owner(pool_of(row.spec)) == owner:
                found.append(row)
        return found

    # -- metrics ---------------------------------------------------------------------------------

    def take(self) -> Writer:
        """Returns a metrics writer for the cached result, and starts a refresh for the next
        scrape."""
        if not self._raft.is_leader:
            return lambda: ()
        if self._refresh is None or self._refresh.done():
            self._refresh = asyncio.create_task(self.recommend())
        cached = self._cache.get(self._target_s)
        return lambda: _metrics(cached.found) if cached is not None else ()


def _relevant_labels(kinds: Iterable[Kind]) -> set[str]:
    """Returns the worker labels that these job kinds require, avoid or use as resources."""
    found = set[str]()
    for wants in {kind.wants for kind in kinds if kind.wants is not None}:
        found.update(name for name, _ in (*wants.requires, *wants.avoids))
        found.update(RESOURCE + name for name, _ in wants.resources)
    return found


def _metrics(found: Needs) -> Iterable[Metric]:
    slots = gauge("quorate_pool_slots", "Slots of a pool of workers", labels=["pool", "kind"])
    workers = gauge("quorate_pool_workers", "Workers of a pool", labels=["pool", "kind"])
    names = names_of(found)
    for key in nsmallest(POOLS_SHOWN_MAX, names, key=names.__getitem__):
        need, name = found[key], names[key]
        slots.add_metric([name, "wanted"], need.wanted_slots)
        slots.add_metric([name, "present"], need.pool.slots)
        slots.add_metric([name, "busy"], need.pool.busy)
        slots.add_metric([name, "expected"], round(need.expected_slots))
        workers.add_metric([name, "wanted"], need.wanted_workers())
        workers.add_metric([name, "present"], need.pool.workers)
    return [slots, workers]
