"""Groups workers into pools and decides which pool would run a job."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set
from itertools import chain
from typing import NamedTuple

from cluster.insight.scaling.pools_across_releases import LabelledPools, SameCode
from cluster.machine.base.yielding_generators import Steps
from cluster.machine.queue_and_task_controls import MESSAGES
from cluster.machine.shared_value_types import WorkerSpec
from cluster.machine.state import State
from cluster.machine.time.soon_due_estimate import Kind
from cluster.machine.workers.job_requirements import RESOURCE, Wants, has, meets_requirements
from cluster.machine.workers.remembered_pools import PastPools, PoolKey, pool_of

PORTION = 50  # workers processed between yields to the event loop
ANY = "*"
SLOTS = 16  # assumed for a pool that never had a worker; the worker's default


class Pool:
    """Workers that are scaled together. `past_slots` is the slot count of an earlier worker, or 0
    if the pool never had one."""

    def __init__(self, key: PoolKey, past_slots: int = 0) -> None:
        self.key = key
        self.workers = self.slots = self.busy = 0
        self.newest_ms = 0  # when the newest worker registered
        self.past_slots = past_slots

    def slots_each(self, assumed: int = 0) -> float:
        """Returns the slots per worker. A pool that never had a worker uses `assumed`, or the
        default if that is 0."""
        return self.slots / self.workers if self.workers else self.past_slots or assumed or SLOTS


class Offer(NamedTuple):
    """The jobs that some workers of a pool accept. A job goes to the most specialised offer with
    the fewest resources (lowest `rank`), so that a plain job does not start a GPU worker."""

    rank: tuple[object, ...]
    pool: Pool
    queues: frozenset[str]
    labels: Mapping[str, str]

    def takes(self, queue: str, wants: Wants | None) -> bool:
        is_served = queue in self.queues or ANY in self.queues
        return is_served and (wants is None or meets_requirements(self.labels, wants))

    def slots_for(self, wants: Wants | None) -> float:
        """Returns how many slots one such job effectively occupies, since its resource needs can
        leave other slots unusable."""
        each = self.pool.slots_each()
        amounts = wants.resources if wants is not None else ()
        fits = min((has(self.labels, name) // much for name, much in amounts if much), default=0)
        return max(each / fits, 1.0) if fits else 1.0


class WorkerPools:
    """All worker pools. `running_s` is the longest current run time seen for each task."""

    def __init__(self) -> None:
        self.pools: dict[PoolKey, Pool] = {}
        self.running_s: dict[str, float] = {}
        self._offers: dict[str, list[Offer]] = {}  # by task
        self._past: dict[str, list[Offer]] = {}  # offers of departed or draining workers
        self._past_queues: dict[str, list[Offer]] = {}
        self._queues: set[str] = set()  # queues that a worker serves now
        self._seen: set[tuple[object, ...]] = set()

    def taker(self, kind: Kind) -> Offer | None:
        """Returns the offer that should run such jobs, preferring current workers to departed ones.
        Returns None if more workers would not help."""
        if (kind.queue, kind.name) == MESSAGES:
            return None
        if (offer := self.known_taker(kind)) is not None:
            return offer
        if kind.queue in self._queues or ANY in self._queues:
            return None
        return self._newcomer(kind)

    def known_taker(self, kind: Kind) -> Offer | None:
        """Does what `taker` does, but only considers pools whose workers have offered the task."""
        for offers in (self._offers, self._past):
            for offer in offers.get(kind.name, ()):
                if offer.takes(kind.queue, kind.wants):
                    return offer
        return None

    def _newcomer(self, kind: Kind) -> Offer | None:
        """Picks a pool for a task that no worker has offered, in a queue that no worker serves: the
        pool that served the queue before, or else a new pool."""
        for offer in chain(self._past_queues.get(kind.queue, ()), self._past_queues.get(ANY, ())):
            if offer.takes(kind.queue, kind.wants):
                return offer
        if kind.wants is not None:
            return None
        key = "", (kind.queue,), ()
        pool = self.pools.setdefault(key, Pool(key))
        return Offer((), pool, frozenset(key[1]), {})

    def others(self, kind: Kind, taker: Offer) -> Iterator[Pool]:
        """Yields the other current pools that also accept such jobs."""
        for offer in self._offers.get(kind.name, ()):
            if offer.pool is not taker.pool and offer.takes(kind.queue, kind.wants):
                yield offer.pool

    def of_task(self, name: str) -> Iterator[Pool]:
        return (offer.pool for offer in self._offers.get(name, ()))

    def _add(self, key: PoolKey, spec: WorkerSpec, asked: Set[str], *, is_past: bool) -> Pool:
        pool = self.pools.get(key)
        if pool is None:
            pool = self.pools[key] = Pool(key, spec.slots)
        labels = {name: spec.labels[name] for name in asked if name in spec.labels}
        offer = key, spec.queues, spec.tasks, tuple(sorted(labels.items())), is_past
        if offer not in self._seen:
            self._seen.add(offer)
            resources = sum(name.startswith(RESOURCE) for name in spec.labels)
            rank = resources, ANY in spec.queues, len(spec.queues), len(spec.tasks), key
            found = Offer(rank, pool, frozenset(spec.queues), labels)
            for name in spec.tasks:
                (self._past if is_past else self._offers).setdefault(name, []).append(found)
            for queue in spec.queues if is_past else ():
                self._past_queues.setdefault(queue, []).append(found)
        return pool


def _is_scalable(spec: WorkerSpec) -> bool:
    """The worker that sends notifications runs inside the leader, and belongs to no pool."""
    return spec.tasks != (MESSAGES[1],)


def build_pools(state: State, asked: Set[str], now_ms: int) -> Steps[WorkerPools]:
    """Builds the pools from the state. `asked` are the labels that some job requires or avoids."""
    found, same, jobs = WorkerPools(), SameCode(), state.tables.jobs
    rows = [row for row in state.tables.workers.values() if _is_scalable(row.spec)]
    labelled = LabelledPools(state)
    for count, row in enumerate(rows, 1):
        if not count % PORTION:
            yield
        labelled.add(pool_of(row.spec))
    departed = [each for each in state.tables[PastPools].rows() if _is_scalable(each.spec)]
    past = [each.spec for each in labelled.add_departed(departed)]

    def key_of(spec: WorkerSpec) -> PoolKey:
        return labelled.pool(same.pool(pool_of(spec)))

    for count, spec in enumerate(chain((row.spec for row in rows), past), 1):
        if not count % PORTION:
            yield
        same.add(pool_of(spec))
    for count, row in enumerate(rows, 1):
        if not count % PORTION:
            yield
        pool = found._add(key_of(row.spec), row.spec, asked, is_past=row.draining)
        if row.draining:  # it accepts no new jobs
            continue
        pool.workers += 1
        pool.slots += row.spec.slots
        pool.busy += len(row.running)
        pool.newest_ms = max(pool.newest_ms, row.registered_ms)
        found._queues.update(row.spec.queues)
        oldest = jobs.row(next(iter(row.running))) if row.running else None
        if oldest is not None:
            name, ran_s = oldest.kind.spec.name, (now_ms - oldest.started_ms) / 1000
            found.running_s[name] = max(found.running_s.get(name, 0.0), ran_s)
    for spec in past:
        yield
        found._add(key_of(spec), spec, asked, is_past=True)
    tables = found._offers, found._past, found._past_queues
    for count, offers in enumerate([*chain.from_iterable(each.values() for each in tables)]):
        if not count % PORTION:
            yield
        offers.sort(key=lambda offer: offer.rank)
    return found
