"""How many jobs limits let start now, as the leader sees it: what the state says, less what it gave
out and the log has not booked yet.

The machine has the last word. This view only has to be right where nobody else assigns.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from itertools import groupby, repeat
from operator import is_
from typing import cast

from cluster.actors.dispatch.queues.ranked import Order
from cluster.actors.dispatch.queues.taken import ids_of
from cluster.machine.jobs.admission import Demand, demands, key_demands
from cluster.machine.jobs.keys.table import Asks, KeyRow, KeyUsage, Places
from cluster.machine.limits.table import MS_NS, Subject
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.plan import COUNT_MAX

LaneKey = tuple[str, str]
NO_TENANT = "default"  # what belongs to none


class Room:
    """`opens_ms` is the next moment at which a rate lets somebody start who was held since the last
    `look`, 0 if there is none; `is_short`: somebody was held who waits for the end of a job."""

    def __init__(self, state: Callable[[], State], now_ms: Callable[[], int]) -> None:
        self._state = state
        self._now_ms = now_ms
        # By job that is not booked yet, the one place that it takes, or all of them.
        self._given: dict[int, KeyUsage | Places] = {}
        # Of those who do not cost one start each: how many more, or less, and where.
        self._costs: dict[int, Sequence[tuple[KeyUsage, int]]] = {}
        self._lanes: dict[Subject, KeyUsage] = {}  # of queues and names: what is under way there
        self.opens_ms = 0
        self.is_short = False
        self.tenants = frozenset[str]()
        self._keys_mark: object = None  # of those whose tenants these are

    @property
    def is_limited(self) -> bool:
        """Whether anything is, so that nobody else has to ask further."""
        tables = self._state().tables
        return len(tables.limits) > 0 or len(tables.breakers.open) > 0

    def look(self) -> None:
        """A round begins."""
        self.opens_ms, self.is_short = 0, False

    def forget(self) -> None:
        """Nothing is under way."""
        for taken in self._given.values():
            for place in taken.places if isinstance(taken, KeyUsage) else taken:
                place.going = place.extra = 0
        self._given.clear()
        self._costs.clear()
        self._lanes.clear()

    # -- queues and names ------------------------------------------------------------------------

    def limits(self, lane: LaneKey) -> bool:
        """Whether the queue or the name is limited."""
        return bool(demands(self._state().tables, lane))

    def has_for_new(self, lane: LaneKey, count: int) -> bool:
        """Whether so many more may start, and it does not matter which, or where."""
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
        """How many jobs of this queue and name may start now. Rates count the beginnings of
        functions, and not when they go on."""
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
        """How many may start; if none, the moment at which the next one may, 0: when one ends."""
        limit, subject, running, cost = demand
        if limit.paused_ms:
            return 0, 0
        if not limit.rate.count:  # then no moment matters, and the clock costs more than the rest
            place = self._find(subject) if self._given else None
            return limit.room(running + (place.going if place is not None else 0), 0, 0), 0
        now_ns = self._now_ms() * MS_NS
        free_ns = max(self._state().tables.starts.free_ns(subject, limit.rate), now_ns)
        if self._given:
            place = self._find(subject)
            running += place.going if place is not None else 0
            units = place.going + place.extra if place is not None else 0
            free_ns += units * limit.rate.interval_ns
        room = limit.room(running, free_ns, now_ns, cost)
        if room or (limit.concurrency and running >= limit.concurrency):
            return room, 0
        return 0, -(-limit.opens_ns(free_ns, cost) // MS_NS)

    # -- keys ------------------------------------------------------------------------------------

    def may(self, row: KeyRow) -> bool:
        """Whether a job with these keys may start now."""
        tables = self._state().tables
        if tables.breakers.open or tables.limits.odd_keys:
            return self.under(row.asks)[0] > 0
        return tables.limits.lets(row.places, going=True)

    def under(self, asks: Asks) -> tuple[int, Subject | None, int]:
        """How many jobs with these keys may start now; if none, what they wait for and until when,
        0: until a job ends."""
        least = COUNT_MAX
        for demand in key_demands(self._state().tables, asks):
            room, opens_ms = self._under(demand)
            if not room:
                return 0, demand.subject, opens_ms
            least = min(least, room)
        return least, None, 0

    def closed(self, subject: Subject) -> int | None:
        """Until when nothing with this key may start, as `under`; None: something may."""
        tables = self._state().tables
        limit = tables.limits.of_key(subject) if subject.kind == "key" else None
        if limit is None:
            return None
        running = tables.job_keys.runs(subject)
        room, opens_ms = self._under(Demand(limit, subject, running))
        return None if room else opens_ms

    def most(self, asks: Asks) -> int:
        """So many of them run at a time."""
        asked = key_demands(self._state().tables, asks)
        return min([each.limit.concurrency or COUNT_MAX for each in asked], default=COUNT_MAX)

    def share(self, lane: LaneKey, row: KeyRow) -> float:
        """Which part jobs with these keys have of what runs of the lane."""
        tables = self._state().tables
        queue, task = tables.queues.get(lane[0]), tables.task_names.get(lane[1])
        running = min(each.running if each is not None else 0 for each in (queue, task))
        own = min([place.running for place in row.places], default=running)
        return min(max(own, 1) / max(running, 1), 1.0)

    def fair_by(self, queue: str) -> str:
        """The key whose values share the queue; "" if none does."""
        limit = self._state().tables.limits.queues.get(queue)
        return limit.fair_by if limit is not None else ""

    def order(self, queue: str) -> Order:
        """The order in which the jobs of a queue start."""
        limit = self._state().tables.limits.queues.get(queue)
        return Order(limit.aging_ms, limit.by_deadline) if limit is not None else Order()

    @property
    def sticky(self) -> dict[str, str]:
        """By queue, the key whose values each have a worker of their own."""
        queues = self._state().tables.limits.queues
        return {name: limit.sticky_by for name, limit in queues.items() if limit.sticky_by}

    @property
    def has_weights(self) -> bool:
        """Whether some queue gets more than others."""
        return any(limit.weight for limit in self._state().tables.limits.queues.values())

    def queue_weight(self, queue: str) -> int:
        """How much the queue gets beside others."""
        limit = self._state().tables.limits.queues.get(queue)
        return (limit.weight if limit is not None else 0) or 1

    def has_new_tenants(self) -> bool:
        """Whether there are others than when this was asked last; cheap where no key changed."""
        keys = self._state().tables.keys
        if keys.mark is self._keys_mark:
            return False
        before, self._keys_mark = self.tenants, keys.mark
        self.tenants = frozenset(key.tenant for key in keys.rows() if key.tenant)
        return self.tenants != before

    def tenant_of(self, queue: str) -> str:
        """The tenant that a queue belongs to; "" if none."""
        tenant, dot, _ = queue.partition(".") if self.tenants else ("", "", "")
        return tenant if dot and tenant in self.tenants else ""

    def tenant_weight(self, tenant: str) -> int:
        """How much a tenant gets beside others."""
        limit = self._state().tables.limits.tenants.get(tenant or NO_TENANT)
        return (limit.weight if limit is not None else 0) or 1

    def weight(self, name: str, value: str) -> int:
        """How much this value of the key gets of what is shared."""
        limit = self._state().tables.limits.of_key(Subject("key", name, value))
        return (limit.weight if limit is not None else 0) or 1

    # -- what is under way -----------------------------------------------------------------------

    def give(
        self, lane: LaneKey, jobs: Sequence[Job], asks: Asks = (), *, is_entered: bool = False
    ) -> None:
        """These were taken and will be assigned."""
        tables = self._state().tables
        asked = demands(tables, lane)
        if is_entered:
            asked = [demand.unrated() for demand in asked]
        if asks:
            asked += key_demands(tables, asks)
        if asked:
            self._book(ids_of(jobs), asked)

    def admit(self, lane: LaneKey, job_ids: Sequence[int], apart: Container[KeyRow | None]) -> int:
        """How many of the first of these jobs may start by their keys, none of which is `apart`.
        They count as taken."""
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
                self._book((job_id,), of_lane + asked)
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

    def _book(self, job_ids: Sequence[int], asked: Sequence[Demand]) -> None:
        """Each of these jobs will take what it needs of all these. They are alike, so what they
        take is counted once."""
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
        return self._state().tables.job_keys.place(subject) or self._lanes.get(subject)

    def _place(self, subject: Subject) -> KeyUsage:
        place = self._find(subject)
        if place is None:
            place = self._lanes[subject] = KeyUsage(*subject[1:], subject.kind, is_awaited=True)
        return place

    def settle(self, job_ids: Sequence[int]) -> list[KeyUsage]:
        """The state tells what became of them. Returns what was kept for them."""
        given, costs = self._given, self._costs
        if not given or not job_ids:
            return []
        taken = [*map(given.pop, job_ids, repeat(None))]
        for job_id in job_ids if costs else ():
            for place, units in costs.pop(job_id, ()):
                place.extra -= units
        settled: list[KeyUsage] = []
        if set(map(type, taken)) == {KeyUsage}:  # each has one key, as most that have any
            settled += cast(list[KeyUsage], taken)
            for place in settled:
                place.going -= 1
            return settled
        if all(map(is_, taken, repeat(taken[0]))):  # as mostly: they were booked together
            runs = [(taken[0], len(taken))]
        else:
            runs = [(each, len(list(run))) for each, run in groupby(taken)]
        for each, count in runs:
            places = (each,) if isinstance(each, KeyUsage) else each or ()
            for place in places:
                place.going -= count
            settled += places * count
        return settled
