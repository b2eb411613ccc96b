"""Computes how many more jobs the limits allow, including the leader's assignments in flight.

The state machine still enforces every limit. This view only avoids proposals that it would
reject.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from itertools import groupby, repeat
from operator import is_
from typing import cast

from cluster.actors.dispatch.queues.aging_and_deadline_lanes import Order
from cluster.machine.jobs.assignment_limit_checks import Demand, demands, key_demands
from cluster.machine.jobs.keys.limit_key_table import Asks, KeyRow, KeyUsage, Places
from cluster.machine.jobs.storage.waiting_job_ranges import ids_of
from cluster.machine.limits.table import MS_NS, Subject
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.schedule_timing_types import COUNT_MAX

LaneKey = tuple[str, str]
NO_TENANT = "default"  # The name under which queues without a tenant are weighted.


class Headroom:
    """The leader's view of the free capacity under each limit.

    Two fields describe the jobs that were blocked since the last `begin_round`. `opens_ms` is when
    a rate limit next lets one start, or 0. `is_short` means that one waits for a running job to
    end.
    """

    def __init__(self, state: Callable[[], State], now_ms: Callable[[], int]) -> None:
        self._state = state
        self._now_ms = now_ms
        # By job id, the usage counters that its in-flight assignment has increased.
        self._given: dict[int, KeyUsage | Places] = {}
        # For in-flight jobs whose rate cost is not 1, the difference on each counter.
        self._costs: dict[int, Sequence[tuple[KeyUsage, int]]] = {}
        self._lanes: dict[Subject, KeyUsage] = {}  # In-flight counters for queue and task limits.
        self.opens_ms = 0
        self.is_short = False
        self.tenants = frozenset[str]()
        self._keys_mark: object = None  # The version of the API keys that `tenants` was read from.

    @property
    def is_limited(self) -> bool:
        """Whether any limit or open circuit breaker exists. If not, callers skip all checks."""
        tables = self._state().tables
        return len(tables.limits) > 0 or len(tables.breakers.open) > 0

    def begin_round(self) -> None:
        """Reset `opens_ms` and `is_short` for a new round."""
        self.opens_ms, self.is_short = 0, False

    def forget(self) -> None:
        """Drop all in-flight reservations."""
        for taken in self._given.values():
            for place in taken.places if isinstance(taken, KeyUsage) else taken:
                place.going = place.extra = 0
        self._given.clear()
        self._costs.clear()
        self._lanes.clear()

    # -- queues and names ------------------------------------------------------------------------

    def limits(self, lane: LaneKey) -> bool:
        """Return whether any limit applies to the lane's queue or task."""
        return bool(demands(self._state().tables, lane))

    def has_for_new(self, lane: LaneKey, count: int) -> bool:
        """Return whether the limits let `count` new jobs of this lane start now. Always False if
        the queue uses a fair-share key or sticky routing.
        """
        tables = self._state().tables
        asked = demands(tables, lane)
        limit = tables.limits.queues.get(lane[0])
        if limit is not None and (limit.sticky_by or limit.fair_by):
            return False
        for demand in asked:  # noqa: SIM110  (a generator would cost as much as the rest)
            if self._under(demand)[0] < count:
                return False
        return True

    def of(self, lane: LaneKey, *, is_entered: bool = False) -> int:
        """Return how many jobs of this lane can start now. Pass `is_entered` for resuming durable
        functions, which rate limits do not count."""
        room = COUNT_MAX
        for demand in demands(self._state().tables, lane):
            some, opens_ms = self._under(demand.unrated() if is_entered else demand)
            room = min(room, some)
            if not some and opens_ms:
                self.opens_ms = min(self.opens_ms or opens_ms, opens_ms)
            elif not some:
                self.is_short = True
        return room

    def _under(self, demand: Demand) -> tuple[int, int]:
        """Return how many jobs one limit allows and, if none, when it reopens (0: when a job
        ends)."""
        limit, subject, running, cost = demand
        if limit.paused_ms:
            return 0, 0
        if not limit.rate.count:  # Without a rate limit, skip the costly clock read.
            place = self._find(subject) if self._given else None
            return limit.headroom(running + (place.going if place is not None else 0), 0, 0), 0
        now_ns = self._now_ms() * MS_NS
        free_ns = max(self._state().tables.starts.free_ns(subject, limit.rate), now_ns)
        if self._given:
            place = self._find(subject)
            running += place.going if place is not None else 0
            units = place.going + place.extra if place is not None else 0
            free_ns += units * limit.rate.interval_ns
        room = limit.headroom(running, free_ns, now_ns, cost)
        if room or (limit.concurrency and running >= limit.concurrency):
            return room, 0
        return 0, -(-limit.opens_ns(free_ns, cost) // MS_NS)

    # -- keys ------------------------------------------------------------------------------------

    def may(self, row: KeyRow) -> bool:
        """Return whether a job with these keys can start now."""
        tables = self._state().tables
        if tables.breakers.open or tables.limits.odd_keys:
            return self.under(row.asks)[0] > 0
        return tables.limits.allows_one_more(row.places, going=True)

    def under(self, asks: Asks) -> tuple[int, Subject | None, int]:
        """Return how many jobs with these keys can start now. If none can, also return the blocking
        limit and when it reopens (0: when a job ends)."""
        least = COUNT_MAX
        for demand in key_demands(self._state().tables, asks):
            room, opens_ms = self._under(demand)
            if not room:
                return 0, demand.subject, opens_ms
            least = min(least, room)
        return least, None, 0

    def closed(self, subject: Subject) -> int | None:
        """Return when this key's limit reopens (0: when a job ends), or None if it is open."""
        tables = self._state().tables
        limit = tables.limits.of_key(subject) if subject.kind == "key" else None
        if limit is None:
            return None
        running = tables.job_keys.runs(subject)
        room, opens_ms = self._under(Demand(limit, subject, running))
        return None if room else opens_ms

    def most(self, asks: Asks) -> int:
        """Return the lowest concurrency limit among these keys."""
        asked = key_demands(self._state().tables, asks)
        return min([each.limit.concurrency or COUNT_MAX for each in asked], default=COUNT_MAX)

    def share(self, lane: LaneKey, row: KeyRow) -> float:
        """Return the fraction of the lane's running jobs that have these keys."""
        tables = self._state().tables
        queue, task = tables.queues.get(lane[0]), tables.task_names.get(lane[1])
        running = min(each.running if each is not None else 0 for each in (queue, task))
        own = min([place.running for place in row.places], default=running)
        return min(max(own, 1) / max(running, 1), 1.0)

    def fair_by(self, queue: str) -> str:
        """Return the queue's fair-share key, or "" if it has none."""
        limit = self._state().tables.limits.queues.get(queue)
        return limit.fair_by if limit is not None else ""

    def order(self, queue: str) -> Order:
        """Return the order in which the jobs of a queue start."""
        limit = self._state().tables.limits.queues.get(queue)
        return Order(limit.aging_ms, limit.by_deadline) if limit is not None else Order()

    @property
    def sticky(self) -> dict[str, str]:
        """The sticky routing key of each queue that has one."""
        queues = self._state().tables.limits.queues
        return {name: limit.sticky_by for name, limit in queues.items() if limit.sticky_by}

    @property
    def has_weights(self) -> bool:
        """Whether any queue has a weight."""
        return any(limit.weight for limit in self._state().tables.limits.queues.values())

    def queue_weight(self, queue: str) -> int:
        """Return the queue's weight, which defaults to 1."""
        limit = self._state().tables.limits.queues.get(queue)
        return (limit.weight if limit is not None else 0) or 1

    def has_new_tenants(self) -> bool:
        """Refresh `tenants`, and return whether it changed. This is cheap if no API key has
        changed."""
        keys = self._state().tables.keys
        if keys.mark is self._keys_mark:
            return False
        before, self._keys_mark = self.tenants, keys.mark
        self.tenants = frozenset(key.tenant for key in keys.rows() if key.tenant)
        return self.tenants != before

    def tenant_of(self, queue: str) -> str:
        """Return the tenant that a queue belongs to, or "" if none."""
        tenant, dot, _ = queue.partition(".") if self.tenants else ("", "", "")
        return tenant if dot and tenant in self.tenants else ""

    def tenant_weight(self, tenant: str) -> int:
        """Return the tenant's weight, which defaults to 1."""
        limit = self._state().tables.limits.tenants.get(tenant or NO_TENANT)
        return (limit.weight if limit is not None else 0) or 1

    def weight(self, name: str, value: str) -> int:
        """Return the fair-share weight of one key value, which defaults to 1."""
        limit = self._state().tables.limits.of_key(Subject("key", name, value))
        return (limit.weight if limit is not None else 0) or 1

    # -- what is under way -----------------------------------------------------------------------

    def reserve(
        self, lane: LaneKey, jobs: Sequence[Job], asks: Asks = (), *, is_entered: bool = False
    ) -> None:
        """Reserve capacity for jobs that were taken and will be assigned."""
        tables = self._state().tables
        asked = demands(tables, lane)
        if is_entered:
            asked = [demand.unrated() for demand in asked]
        if asks:
            asked += key_demands(tables, asks)
        if asked:
            self._reserve(ids_of(jobs), asked)

    def admit(self, lane: LaneKey, job_ids: Sequence[int], apart: Container[KeyRow | None]) -> int:
        """Reserve capacity for jobs in order, as long as the limits on their keys allow it, and
        return the number of jobs. Stop at the first job whose keys are in `apart`.
        """
        tables = self._state().tables
        limits, keyed, given = tables.limits, tables.job_keys.jobs, self._given
        of_lane = demands(tables, lane)
        is_counted = not (tables.breakers.open or limits.odd_keys or of_lane)
        admitted, each_may, may = 0, limits.most.get, self.may
        for job_id, row in zip(job_ids, map(keyed.get, job_ids), strict=True):
            if row is not None and apart and row in apart:
                break
            if not is_counted:
                asked = key_demands(tables, row.asks) if row is not None else []
                if not all(self._under(demand)[0] for demand in asked):
                    break
                self._reserve((job_id,), of_lane + asked)
            elif type(row) is KeyUsage:
                if row.running + row.going >= each_may(row.name, COUNT_MAX) and not may(row):
                    break
                given[job_id] = row
                row.going += 1
            elif row is not None:
                if not may(row):
                    break
                given[job_id] = row.places
                for place in row.places:
                    place.going += 1
            admitted += 1
        return admitted

    def _reserve(self, job_ids: Sequence[int], asked: Sequence[Demand]) -> None:
        """Reserve capacity under all limits in `asked` for each of these jobs."""
        count = len(job_ids)
        places = tuple([self._place(demand.subject) for demand in asked])
        for place in places:
            place.going += count
        self._given.update(dict.fromkeys(job_ids, places))
        beyond = [(p, d.cost - 1) for p, d in zip(places, asked, strict=True) if d.cost != 1]
        if beyond:
            for place, units in beyond:
                place.extra += units * count
            self._costs.update(dict.fromkeys(job_ids, beyond))

    def _find(self, subject: Subject) -> KeyUsage | None:
        return self._state().tables.job_keys.usage_of(subject) or self._lanes.get(subject)

    def _place(self, subject: Subject) -> KeyUsage:
        place = self._find(subject)
        if place is None:
            place = self._lanes[subject] = KeyUsage(*subject[1:], subject.kind, is_awaited=True)
        return place

    def clear_in_flight(self, job_ids: Sequence[int]) -> list[KeyUsage]:
        """Drop the reservations of jobs whose outcome the state now shows. Return the affected
        counters."""
        given, costs = self._given, self._costs
        if not given or not job_ids:
            return []
        taken = [*map(given.pop, job_ids, repeat(None))]
        for job_id in job_ids if costs else ():
            for place, units in costs.pop(job_id, ()):
                place.extra -= units
        settled: list[KeyUsage] = []
        if set(map(type, taken)) == {KeyUsage}:  # The common case: one key per job.
            settled += cast(list[KeyUsage], taken)
            for place in settled:
                place.going -= 1
            return settled
        if all(map(is_, taken, repeat(taken[0]))):  # The common case: they were reserved together.
            runs = [(taken[0], len(taken))]
        else:
            runs = [(each, len(list(run))) for each, run in groupby(taken)]
        for each, count in runs:
            places = (each,) if isinstance(each, KeyUsage) else each or ()
            for place in places:
                place.going -= count
            settled += places * count
        return settled
