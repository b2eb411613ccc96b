"""Groups workers into pools and decides which pool would run a job."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Set
from itertools import chain
from typing import NamedTuple

from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.time.jobs_due_soon import JobProfile
from cluster.machine.state import State
from cluster.machine.stored.jobs.requirements import (
    RESOURCE_PREFIX,
    Wants,
    meets_requirements,
    offered_amount,
)
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workers.tables.remembered_pools import (
    PastPool,
    PastPools,
    PoolKey,
    pool_of,
)
from cluster.projections.queue_activity import sleeping_ids, used_slots
from quorate.wire.workers import BUILT_IN_TASKS

WORKERS_PER_YIELD = 50  # workers processed between yields to the event loop
ANY = "*"
DEFAULT_SLOTS = 16  # assumed for a pool that never had a worker; the worker's default


class ScalingPool:
    """Workers that are scaled together. `past_slots` is the slot count of an earlier worker, or 0
    if the pool never had one."""

    def __init__(self, key: PoolKey, past_slots: int = 0) -> None:
        self.key = key
        self.workers = self.slots = self.busy = 0
        self.worker_ids: list[int] = []
        self.newest_ms = 0  # when the newest worker registered
        self.past_slots = past_slots

    def slots_per_worker(self, assumed: int = 0) -> float:
        """Returns the slots per worker. A pool that never had a worker uses `assumed`, or the
        default if that is 0."""
        return (
            self.slots / self.workers
            if self.workers
            else self.past_slots or assumed or DEFAULT_SLOTS
        )


class WorkerCapabilities(NamedTuple):
    """The queues and labels of some workers of a pool, which decide the jobs that they accept. A
    job counts towards the most specialised offer with the fewest resources (lowest `rank`), so that
    a plain job does not start a GPU worker."""

    rank: tuple[object, ...]
    pool: ScalingPool
    queues: frozenset[str]
    labels: Mapping[str, str]

    def accepts(self, queue: str, wants: Wants | None) -> bool:
        is_served = queue in self.queues or ANY in self.queues
        return is_served and (wants is None or meets_requirements(self.labels, wants))

    def slots_for(self, wants: Wants | None) -> float:
        """Returns how many slots one such job effectively occupies, since its resource needs can
        leave other slots unusable."""
        worker_slots = self.pool.slots_per_worker()
        amounts = wants.resources if wants is not None else ()
        jobs_per_worker = min(
            (offered_amount(self.labels, name) // amount for name, amount in amounts if amount),
            default=0,
        )
        return max(worker_slots / jobs_per_worker, 1.0) if jobs_per_worker else 1.0


class WorkerPools:
    """All worker pools. `running_s` is the longest current run time seen for each task."""

    def __init__(self) -> None:
        self.pools: dict[PoolKey, ScalingPool] = {}
        self.running_s: dict[str, float] = {}
        self._offers: dict[str, list[WorkerCapabilities]] = {}  # by task
        self._past_offers: dict[
            str, list[WorkerCapabilities]
        ] = {}  # offers of departed or draining workers
        self._past_offers_by_queue: dict[str, list[WorkerCapabilities]] = {}
        self._queues: set[str] = set()  # queues that a worker serves now
        self._seen_offers: set[tuple[object, ...]] = set()

    def choose_offer(self, kind: JobProfile) -> WorkerCapabilities | None:
        """Chooses the pool to scale up for jobs of this kind, and returns the matching
        `WorkerCapabilities` of its workers. Current workers are preferred to departed ones. Returns
        None if more workers would not help."""
        if (kind.queue, kind.name) == NOTIFICATION_LANE:
            return None
        if (offer := self.known_offer(kind)) is not None:
            return offer
        if kind.queue in self._queues or ANY in self._queues:
            return None
        return self._fallback_offer(kind)

    def known_offer(self, kind: JobProfile) -> WorkerCapabilities | None:
        """Returns the best `WorkerCapabilities` for jobs of this kind among the current and
        departed workers that have offered the task, or None."""
        for offers in (self._offers, self._past_offers):
            for offer in offers.get(kind.name, ()):
                if offer.accepts(kind.queue, kind.wants):
                    return offer
        return None

    def _fallback_offer(self, kind: JobProfile) -> WorkerCapabilities | None:
        """Picks a pool for a task that no worker has offered, in a queue that no worker serves: the
        pool that served the queue before, or else a new pool."""
        for offer in chain(
            self._past_offers_by_queue.get(kind.queue, ()), self._past_offers_by_queue.get(ANY, ())
        ):
            if offer.accepts(kind.queue, kind.wants):
                return offer
        if kind.wants is not None:
            return None
        key = "", (kind.queue,), ()
        pool = self.pools.setdefault(key, ScalingPool(key))
        return WorkerCapabilities((), pool, frozenset(key[1]), {})

    def other_pools(self, kind: JobProfile, chosen: WorkerCapabilities) -> Iterator[ScalingPool]:
        """Yields the other current pools that also accept such jobs."""
        for offer in self._offers.get(kind.name, ()):
            if offer.pool is not chosen.pool and offer.accepts(kind.queue, kind.wants):
                yield offer.pool

    def of_task(self, name: str) -> Iterator[ScalingPool]:
        return (offer.pool for offer in self._offers.get(name, ()))

    def _add(
        self, key: PoolKey, spec: WorkerSpec, relevant_labels: Set[str], *, is_past: bool
    ) -> ScalingPool:
        pool = self.pools.get(key)
        if pool is None:
            pool = self.pools[key] = ScalingPool(key, spec.slots)
        labels = {name: spec.labels[name] for name in relevant_labels if name in spec.labels}
        offer_key = key, spec.queues, spec.tasks, tuple(sorted(labels.items())), is_past
        if offer_key not in self._seen_offers:
            self._seen_offers.add(offer_key)
            resources = sum(name.startswith(RESOURCE_PREFIX) for name in spec.labels)
            rank = resources, ANY in spec.queues, len(spec.queues), len(spec.tasks), key
            new_offer = WorkerCapabilities(rank, pool, frozenset(spec.queues), labels)
            for name in spec.tasks:
                (self._past_offers if is_past else self._offers).setdefault(name, []).append(
                    new_offer
                )
            for queue in spec.queues if is_past else ():
                self._past_offers_by_queue.setdefault(queue, []).append(new_offer)
        return pool


def _is_scalable(spec: WorkerSpec) -> bool:
    """Returns whether autoscaling counts this worker. The worker that sends notifications runs
    inside the leader, and belongs to no pool."""
    return spec.tasks != (NOTIFICATION_LANE[1],)


def build_pools(state: State, relevant_labels: Set[str], now_ms: int) -> Yielding[WorkerPools]:
    """Builds the pools from the state. `relevant_labels` are the labels that some job requires or
    avoids."""
    pools, unlabelled, jobs = WorkerPools(), UnlabelledPools(), state.tables.jobs
    rows = [row for row in state.tables.workers.values() if _is_scalable(row.spec)]
    labelled = LabelledPools(state)
    for count, row in enumerate(rows, 1):
        if not count % WORKERS_PER_YIELD:
            yield
        labelled.add(pool_of(row.spec))
    departed = [each for each in state.tables[PastPools].rows() if _is_scalable(each.spec)]
    departed_specs = [each.spec for each in labelled.add_departed(departed)]

    def key_of(spec: WorkerSpec) -> PoolKey:
        return labelled.pool(unlabelled.pool(pool_of(spec)))

    for count, spec in enumerate(chain((row.spec for row in rows), departed_specs), 1):
        if not count % WORKERS_PER_YIELD:
            yield
        unlabelled.add(pool_of(spec))
    for count, row in enumerate(rows, 1):
        if not count % WORKERS_PER_YIELD:
            yield
        pool = pools._add(key_of(row.spec), row.spec, relevant_labels, is_past=row.draining)
        if row.draining:  # it accepts no new jobs
            continue
        pool.workers += 1
        pool.worker_ids.append(row.id)
        pool.slots += row.spec.slots
        pool.busy += used_slots(state, row, now_ms)
        pool.newest_ms = max(pool.newest_ms, row.registered_ms)
        pools._queues.update(row.spec.queues)
        oldest = jobs.row(next(iter(row.running))) if row.running else None
        if oldest is not None and not sleeping_ids(state, [oldest.id], now_ms):
            name, ran_s = oldest.spec_row.spec.name, (now_ms - oldest.started_ms) / 1000
            pools.running_s[name] = max(pools.running_s.get(name, 0.0), ran_s)
    for spec in departed_specs:
        yield
        pools._add(key_of(spec), spec, relevant_labels, is_past=True)
    tables = pools._offers, pools._past_offers, pools._past_offers_by_queue
    for count, offers in enumerate([*chain.from_iterable(each.values() for each in tables)]):
        if not count % WORKERS_PER_YIELD:
            yield
        offers.sort(key=lambda offer: offer.rank)
    return pools


# -- pools across releases -------------------------------------------------------------------------
# Treats workers that run different releases of the same application as one pool, during and after a
# rollout. Workers with a `pool` label are grouped by that label, whatever queues they serve. Other
# workers are grouped by their queues and tasks.
#
# The replicated state remembers departed workers by label and queues. This module joins those
# entries when they are read.

# Workers that left within this time of a pool's last worker were stopped together with it.
STOPPED_TOGETHER_MS = 60_000

Owner = tuple[str, frozenset[str]]  # the label, and the tenants whose queues are served


class UnlabelledPools:
    """Joins unlabelled pools that serve the same queues and share a task, other than the built-in
    tasks that every worker offers.

    It is a union-find over integers, because hashing a key with thousands of tasks is slow.
    """

    def __init__(self) -> None:
        self._keys: list[PoolKey] = []
        self._numbers: dict[PoolKey, int] = {}
        self._parents: list[int] = []
        self._of_task = defaultdict[tuple[str, ...], dict[str, int]](dict)  # by queues

    def add(self, key: PoolKey) -> None:
        if key in self._numbers:
            return
        number = self._numbers[key] = len(self._keys)
        self._keys.append(key)
        self._parents.append(number)
        label, queues, tasks = key
        if label:
            return
        first_by_task = self._of_task[queues]
        for task in [name for name in tasks if name not in BUILT_IN_TASKS] or [""]:
            one, other = map(self._representative, (number, first_by_task.setdefault(task, number)))
            self._parents[max(one, other)] = min(one, other)

    def pool(self, key: PoolKey) -> PoolKey:
        """Returns the representative key of the joined pool."""
        return self._keys[self._representative(self._numbers[key])]

    def _representative(self, number: int) -> int:
        while (parent := self._parents[number]) != number:
            number = parent
        return number


class LabelledPools:
    """Finds the pool of each labelled worker. Tenants that use the same label have separate pools.

    Add the registered workers first, then the departed ones. The queues of a pool are those of its
    registered workers, or those of its last workers if none is registered."""

    def __init__(self, state: State) -> None:
        self._tenants = state.tenant_names()
        self._owners: dict[PoolKey, Owner] = {}
        self._queues: dict[Owner, dict[str, None]] = {}
        self._pools: dict[Owner, PoolKey] = {}

    def add(self, key: PoolKey) -> None:
        """Counts the queues of a worker as queues of its pool."""
        if key[0] and key not in self._owners:
            owner = self._owners[key] = self.owner(key)
            self._queues.setdefault(owner, {}).update(dict.fromkeys(key[1]))

    def add_departed(self, rows: Iterable[PastPool]) -> list[PastPool]:
        """Adds the departed workers that still describe their pool, and returns their rows. A newer
        release has replaced the others, so a queue that only they served must not start workers of
        the pool."""
        owned = [(self.owner(pool_of(row.spec)), row) for row in rows]
        last_ms = {owner: row.left_ms for owner, row in owned}  # rows are in order of departure
        current = [
            row
            for owner, row in owned
            if not owner[0]
            or (owner not in self._queues and row.left_ms >= last_ms[owner] - STOPPED_TOGETHER_MS)
            or (owner in self._queues and self._queues[owner].keys() >= {*row.spec.queues})
        ]
        for row in current:
            self.add(pool_of(row.spec))
        return current

    def pool(self, key: PoolKey) -> PoolKey:
        """Returns the key of the whole pool, for a key that was added. A key without a label is
        returned as it is."""
        if not key[0]:
            return key
        owner = self._owners[key]
        if owner not in self._pools:
            self._pools[owner] = key[0], tuple(self._queues[owner]), ()
        return self._pools[owner]

    def owner(self, key: PoolKey) -> Owner:
        """Returns the pool's label and tenants, which are equal for all workers of one labelled
        pool."""
        parts = (queue.partition(".") for queue in key[1])
        return key[0], frozenset(name for name, dot, _ in parts if dot and name in self._tenants)
