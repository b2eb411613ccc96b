"""Computes how many more jobs the limits allow, including the leader's assignments in flight.

The state machine still enforces every limit. This view only avoids proposals that it would
reject.
"""

from collections.abc import Callable, Container, Sequence
from itertools import groupby, repeat
from operator import is_
from typing import cast

from cluster.actors.dispatch.queues.aging_and_deadline_lanes import QueueOrdering
from cluster.actors.dispatch.queues.token_waits import TokenWaits
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import HeadKey, ids_of
from cluster.machine.reducers.limits.assignment_checks import (
    Exemptions,
    LimitCheck,
    LimitScope,
    exemptions_of,
    job_limit_checks,
    key_limit_checks,
    limit_checks,
    limit_scope,
)
from cluster.machine.reducers.limits.budgets import budget_checks, holding_budgets
from cluster.machine.state import State
from cluster.machine.stored.declared_limits.index import NO_LIMITS
from cluster.machine.stored.jobs.rows import JobKey
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow, KeyUsage, KeyUsages, SubjectCosts
from cluster.machine.stored.limits.rows import MS_NS, LimitSubject
from cluster.machine.stored.limits.tables.limits import without_scope
from cluster.machine.tables import Job

LaneKey = tuple[str, str]
# How many jobs can start. If none can, also the limit and when it reopens (0: when a job ends).
Room = tuple[int, LimitSubject | None, int]
KnownRooms = dict[LimitSubject | LimitScope, int]  # under one limit, or under all of a scope
NO_TENANT = "default"  # The name under which queues without a tenant are weighted.


class Headroom:
    """The leader's view of the free capacity under each limit."""

    def __init__(self, state: Callable[[], State], now_ms: Callable[[], int]) -> None:
        self._state = state
        self.now_ms = now_ms
        # By job id, the usage counters that its in-flight assignment has increased.
        self._reserved: dict[int, KeyUsage | KeyUsages] = {}
        # For in-flight jobs whose rate cost is not 1, the difference on each counter.
        self._costs: dict[int, Sequence[tuple[KeyUsage, int]]] = {}
        self._lane_usage: dict[
            LimitSubject, KeyUsage
        ] = {}  # In-flight counters for queue and task limits.
        self.token_waits = TokenWaits()  # shared with `ReadyQueues`
        self.has_budgets = False  # `ReadyQueues` refreshes it when limits change.
        self.tenants = frozenset[str]()
        self._keys_mark: object = None  # The version of the API keys that `tenants` was read from.

    @property
    def is_limited(self) -> bool:
        """Whether any limit or open circuit breaker exists. If not, callers skip all checks."""
        tables = self._state().tables
        return len(tables.limits) > 0 or bool(tables.breakers.open or tables.limits.in_code)

    def refresh_budgets(self) -> None:
        self.has_budgets = bool(self._state().tables.limits.budget_calendars)

    def forget(self) -> None:
        """Drop all in-flight reservations."""
        for reservation in self._reserved.values():
            for usage in reservation.places if isinstance(reservation, KeyUsage) else reservation:
                usage.going = usage.extra = 0
        self._reserved.clear()
        self._costs.clear()
        self._lane_usage.clear()

    # -- queues and names ------------------------------------------------------------------------

    def has_limit(self, lane: LaneKey) -> bool:
        """Return whether any limit applies to the lane's queue or task."""
        return bool(limit_checks(self._state().tables, lane))

    def subjects(
        self, lane: LaneKey, asks: SubjectCosts, exemptions: Exemptions | None = None
    ) -> list[LimitSubject]:
        """Return the subjects of the limits on the lane's jobs with these keys."""
        checks = job_limit_checks(self._state().tables, lane, asks)
        if exemptions is not None:
            checks = exemptions.apply(checks)
        return [each.subject for each in checks]

    def checks(self, lane: LaneKey, head: HeadKey) -> list[LimitCheck]:
        """Return the limits on the job `head` of this lane."""
        tables = self._state().tables
        checks = self._lane_demands(lane, head[0] % 1 > 0) if self.restricts(lane) else []
        if (row := tables.job_keys.jobs.get(head[2])) is not None:
            checks += key_limit_checks(tables, self.with_scoped(lane, row.asks))
        if checks and head[2] in tables.functions.by_job:
            return exemptions_of(self._state(), head[2]).apply(checks)
        return checks

    def for_exempt(
        self, lane: LaneKey, exemptions: Exemptions, asks: SubjectCosts | None = None
    ) -> Room:
        """Return the room for a line with exemptions under the limits of its lane or its keys."""
        tables = self._state().tables
        if asks is None:
            checks = limit_checks(tables, lane)
        else:
            checks = key_limit_checks(tables, self.with_scoped(lane, asks))
        return self._for_all(exemptions.apply(checks))

    def room_for_new(self, lane: LaneKey, rooms: KnownRooms) -> int:
        """Return how many new jobs of this lane the limits let start now. Always 0 if the queue
        uses a fair-share key or sticky routing. `rooms` is a cache, for a caller that asks about
        several lanes at once."""
        tables = self._state().tables
        if (scope := limit_scope(tables, lane)) in rooms:
            return rooms[scope]
        limit = tables.limits.queues.get(lane[0])
        if limit is not None and (limit.sticky_by or limit.fair_by):
            return 0
        room = COUNT_MAX
        for demand in limit_checks(tables, lane):
            if demand.subject not in rooms:
                rooms[demand.subject] = self.room_under(demand)[0]
            room = min(room, rooms[demand.subject])
        rooms[scope] = room
        return room

    def for_lane(self, lane: LaneKey, *, is_entered: bool = False) -> Room:
        """Return the room under the limits of the lane's queue, task and tenant. Pass `is_entered`
        for resuming durable functions, which rate limits do not count."""
        if not self.restricts(lane):
            return COUNT_MAX, None, 0
        return self._for_all(self._lane_demands(lane, is_entered))

    def restricts(self, lane: LaneKey) -> bool:
        """Return False if surely no limit of a queue, task or tenant can block the lane. A queue's
        row among the limits often holds only its order."""
        tables = self._state().tables
        limits = tables.limits
        if limits.tasks or limits.tenants or limits.tenant_tasks or tables.breakers.open:
            return True
        if limits.in_code and tables.declared_limits.of_lane(lane) is not NO_LIMITS:
            return True
        limit = limits.queues.get(lane[0])
        return limit is not None and bool(limit.concurrency or limit.rate.count or limit.paused_ms)

    def lane_reopens_ms(self, lane: LaneKey, subject: LimitSubject, is_entered: bool) -> int | None:
        """Do what `reopens_ms` does, for one of the lane's limits."""
        demands = [each for each in self._lane_demands(lane, is_entered) if each.subject == subject]
        room, _, opens_ms = self._for_all(demands)
        return None if room else opens_ms

    def track_freed(self) -> None:
        """Make the state record in which lanes attempts end, until `take_freed` is called."""
        if self._state().tables.freed_lanes is None:
            self._state().tables.freed_lanes = {}

    def take_freed(self) -> list[LimitSubject]:
        """Return the limits of the lanes in which attempts have ended since `track_freed`."""
        tables = self._state().tables
        lanes, tables.freed_lanes = tables.freed_lanes or (), None
        return [demand.subject for lane in lanes for demand in limit_checks(tables, lane)]

    def _lane_demands(self, lane: LaneKey, is_entered: bool) -> list[LimitCheck]:
        demands = limit_checks(self._state().tables, lane)
        return [demand.without_rate_cost() for demand in demands] if is_entered else demands

    def _for_all(self, demands: list[LimitCheck]) -> Room:
        room_min = COUNT_MAX
        for demand in demands:
            room, opens_ms = self.room_under(demand)
            if not room:
                return 0, demand.subject, opens_ms
            room_min = min(room_min, room)
        return room_min, None, 0

    def room_under(self, demand: LimitCheck, after: LimitCheck | None = None) -> tuple[int, int]:
        """Return how many jobs one limit allows and, if none, when it reopens (0: when a job
        ends). With `after`, assume that such a job has started."""
        limit, subject, running, cost = demand
        running += after is not None
        if limit.paused_ms:
            return 0, 0
        if not limit.rate.count:  # Without a rate limit, skip the costly clock read.
            usage = self._find_usage(subject) if self._reserved else None
            return limit.headroom(running + (usage.going if usage is not None else 0), 0, 0), 0
        now_ns = self.now_ms() * MS_NS
        free_ns = max(self._state().tables.starts.free_ns(subject, limit.rate), now_ns)
        if self._reserved:
            usage = self._find_usage(subject)
            running += usage.going if usage is not None else 0
            units = usage.going + usage.extra if usage is not None else 0
            free_ns += units * limit.rate.interval_ns
        if self.token_waits.lines:
            free_ns += self.token_waits.kept(subject, now_ns) * limit.rate.interval_ns
        if after is not None:
            free_ns += after.cost * limit.rate.interval_ns
        room = limit.headroom(running, free_ns, now_ns, cost)
        if room or limit.is_full(running):
            return room, 0
        return 0, -(-limit.opens_ns(free_ns, cost) // MS_NS)

    # -- keys ------------------------------------------------------------------------------------

    @property
    def counts_only_running(self) -> bool:
        """Whether only running jobs can block a key, and no rate, pause or circuit breaker."""
        tables = self._state().tables
        return not (tables.breakers.open or tables.limits.keys_need_checks)

    @property
    def limited_keys(self) -> Container[str]:
        return self._state().tables.limits.keys

    def with_scoped(self, lane: LaneKey, asks: SubjectCosts) -> SubjectCosts:
        """Add the subjects of the key limits that the lane's application declares."""
        return self._state().tables.declared_limits.with_scoped(lane, asks)

    def places(self, lane: LaneKey, row: KeyRow) -> KeyUsages:
        """Return the counters of these keys, including those of the lane's declared limits."""
        return self._state().tables.declared_limits.places(lane, row)

    def may_start(self, lane: LaneKey, row: KeyRow) -> bool:
        """Return whether a job with these keys can start now."""
        tables = self._state().tables
        if tables.breakers.open or tables.limits.keys_need_checks:
            return self.for_keys(self.with_scoped(lane, row.asks))[0] > 0
        places = tables.declared_limits.places(lane, row)
        return tables.limits.allows_one_more(places, count_uncommitted=True)

    def holding_budget(self, lane: LaneKey, job_id: int) -> LimitSubject | None:
        """Return the key value for whose budget a job waits. Assignments in flight do not count,
        because the state machine refuses those that come too late."""
        turn = self._state().tables.lock_queues.get(job_id)
        if turn is not None and not turn.is_in_budget_queue:
            return None  # Only a refused assignment lets others pass it: see `lock_queues`.
        checks = holding_budgets(self._state(), lane, job_id)
        if not checks:
            return None
        return checks[0].subject._replace(name=without_scope(checks[0].subject.name))

    def has_budget(self, lane: LaneKey, keys: Sequence[JobKey]) -> bool:
        return bool(budget_checks(self._state(), lane, keys))

    def for_keys(self, asks: SubjectCosts) -> Room:
        """Return the room for jobs with these keys."""
        return self._for_all(key_limit_checks(self._state().tables, asks))

    def for_row(self, lane: LaneKey, row: KeyRow) -> Room:
        """Do what `for_keys` does. Most keys have one concurrency for all values, and no rate."""
        tables = self._state().tables
        if tables.breakers.open or tables.limits.keys_need_checks:
            return self.for_keys(self.with_scoped(lane, row.asks))
        room_min = COUNT_MAX
        for usage in tables.declared_limits.places(lane, row):
            room = tables.limits.concurrency_for(usage) - usage.running - usage.going
            if room <= 0:
                return 0, usage.subject, 0
            room_min = min(room_min, room)
        return room_min, None, 0

    def reopens_ms(self, subject: LimitSubject, cost: int = 1) -> int | None:
        """Return when this key's limit reopens (0: when a job ends), or None if it is open."""
        tables = self._state().tables
        limit = tables.limits.of_key(subject) if subject.kind == "key" else None
        if limit is None:
            return None
        running = tables.job_keys.runs(subject)
        room, opens_ms = self.room_under(LimitCheck(limit, subject, running, cost))
        return None if room else opens_ms

    def running_fraction(self, lane: LaneKey, row: KeyRow) -> float:
        """Return the fraction of the lane's running jobs that have these keys."""
        tables = self._state().tables
        queue, task = tables.queues.get(lane[0]), tables.task_names.get(lane[1])
        running = min(each.running if each is not None else 0 for each in (queue, task))
        key_running = min([usage.running for usage in row.places], default=running)
        return min(max(key_running, 1) / max(running, 1), 1.0)

    def fair_by(self, queue: str) -> str:
        """Return the queue's fair-share key, or "" if it has none."""
        limit = self._state().tables.limits.queues.get(queue)
        return limit.fair_by if limit is not None else ""

    def order(self, queue: str) -> QueueOrdering:
        """Return the order in which the jobs of a queue start."""
        limit = self._state().tables.limits.queues.get(queue)
        return (
            QueueOrdering(limit.aging_ms, limit.by_deadline)
            if limit is not None
            else QueueOrdering()
        )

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

    def refresh_tenants(self) -> bool:
        """Refresh `tenants`, and return whether it changed. This is cheap if no API key or
        tenant has changed."""
        keys = self._state().tables.keys
        if keys.cache_token is self._keys_mark:
            return False
        before, self._keys_mark = self.tenants, keys.cache_token
        self.tenants = frozenset(self._state().tenant_names())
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
        limit = self._state().tables.limits.of_key(LimitSubject("key", name, value))
        return (limit.weight if limit is not None else 0) or 1

    # -- what is under way -----------------------------------------------------------------------

    def reserve(
        self,
        lane: LaneKey,
        jobs: Sequence[Job],
        asks: SubjectCosts = (),
        *,
        is_entered: bool = False,
        exemptions: Exemptions | None = None,
    ) -> None:
        """Reserve capacity for jobs that were taken and will be assigned."""
        tables = self._state().tables
        job_demands = self._lane_demands(lane, is_entered)
        if asks:
            job_demands += key_limit_checks(tables, self.with_scoped(lane, asks))
        if exemptions is not None:
            job_demands = exemptions.apply(job_demands)
        if job_demands:
            self._reserve(ids_of(jobs), job_demands)

    def admit(self, lane: LaneKey, job_ids: Sequence[int], lined_keys: Container[object]) -> int:
        """Reserve capacity for jobs in order, as long as the limits on their keys allow it, and
        return the number of jobs. Stop at the first job whose keys are in `lined_keys`.
        """
        tables = self._state().tables
        limits, keyed, reserved = tables.limits, tables.job_keys.jobs, self._reserved
        lane_demands = limit_checks(tables, lane)
        is_fast_path = not (tables.breakers.open or limits.keys_need_checks or lane_demands)
        scoped_names = tables.declared_limits.of_lane(lane).keys
        concurrency_of = limits.key_concurrency.get
        admitted = 0
        for job_id, row in zip(job_ids, map(keyed.get, job_ids), strict=True):
            if row is not None and lined_keys and row in lined_keys:
                break
            if not is_fast_path:
                asks = () if row is None else tables.declared_limits.with_scoped(lane, row.asks)
                job_demands = key_limit_checks(tables, asks)
                if not all(self.room_under(demand)[0] for demand in job_demands):
                    break
                if self.has_budgets and self.holding_budget(lane, job_id):
                    break
                self._reserve((job_id,), lane_demands + job_demands)
            elif (
                type(row) is KeyUsage
                and not scoped_names
                and row.running + row.going < concurrency_of(row.name, COUNT_MAX)
            ):
                reserved[job_id] = row
                row.going += 1
            elif row is not None:
                places = row.places_under(scoped_names)
                if not limits.allows_one_more(places, count_uncommitted=True):
                    break
                reserved[job_id] = places
                for usage in places:
                    usage.going += 1
            admitted += 1
        return admitted

    def _reserve(self, job_ids: Sequence[int], job_demands: Sequence[LimitCheck]) -> None:
        """Reserve capacity under all limits in `job_demands` for each of these jobs."""
        count = len(job_ids)
        usages = tuple([self._ensure_usage(demand.subject) for demand in job_demands])
        for usage in usages:
            usage.going += count
        self._reserved.update(dict.fromkeys(job_ids, usages))
        extra_costs = [
            (p, d.cost - 1) for p, d in zip(usages, job_demands, strict=True) if d.cost != 1
        ]
        if extra_costs:
            for usage, units in extra_costs:
                usage.extra += units * count
            self._costs.update(dict.fromkeys(job_ids, extra_costs))

    def _find_usage(self, subject: LimitSubject) -> KeyUsage | None:
        return self._state().tables.job_keys.usage_of(subject) or self._lane_usage.get(subject)

    def _ensure_usage(self, subject: LimitSubject) -> KeyUsage:
        usage = self._find_usage(subject) or self._state().tables.job_keys.add_scoped(subject)
        if usage is None:
            usage = self._lane_usage[subject] = KeyUsage(
                *subject[1:], subject.kind, is_awaited=True
            )
        return usage

    def clear_in_flight(self, job_ids: Sequence[int]) -> list[KeyUsage]:
        """Drop the reservations of jobs whose outcome the state now shows. Return the affected
        counters."""
        reserved, costs = self._reserved, self._costs
        if not reserved or not job_ids:
            return []
        reservations = [*map(reserved.pop, job_ids, repeat(None))]
        for job_id in job_ids if costs else ():
            for usage, units in costs.pop(job_id, ()):
                usage.extra -= units
        settled: list[KeyUsage] = []
        if set(map(type, reservations)) == {KeyUsage}:  # The common case: one key per job.
            settled += cast(list[KeyUsage], reservations)
            for usage in settled:
                usage.going -= 1
            return settled
        if all(
            map(is_, reservations, repeat(reservations[0]))
        ):  # The common case: they were reserved together.
            runs = [(reservations[0], len(reservations))]
        else:
            runs = [(each, len(list(run))) for each, run in groupby(reservations)]
        for each, count in runs:
            usages = (each,) if isinstance(each, KeyUsage) else each or ()
            for usage in usages:
                usage.going -= count
            settled += usages * count
        return settled
