"""Checks the job that a worker would start against the orders of that job's limits."""

from __future__ import annotations

from itertools import islice

from cluster.actors.dispatch.available_worker_index import DispatchPools
from cluster.actors.dispatch.order_index import OrderIndex
from cluster.actors.dispatch.queues.keyed_lane import KeyLine
from cluster.actors.dispatch.queues.lanes import Line
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.actors.dispatch.queues.limit_waitlists import LimitOrder, Party, Waitlist
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.start_order import Found
from cluster.machine.limits.table import LimitSubject

LINES_COMPARED_MAX = 8  # Further lines of one party take turns.
OVERTAKEN_KEYS_MAX = 8


class SharedLimits:
    def __init__(
        self, ready: ReadyQueues, pools: DispatchPools, headroom: Headroom, index: OrderIndex
    ) -> None:
        self._ready = ready
        self._pools = pools
        self._headroom = headroom
        self._index = index
        # The latest keys at which an urgent job missed its turn, each with that job's tenant.
        self.overtaken: dict[LimitSubject, str] = {}

    def party_of(self, found: Found) -> Party:
        head, line = found
        return Party(self._headroom.tenant_of(line.queue), head[0], line.queue)

    def contested(self, found: Found) -> list[LimitOrder]:
        """Enter the job in the orders of its limits. Return those in which it has a rival."""
        line, orders = found[1], self._ready.blocked.limit_orders
        asks = line.row.asks if isinstance(line, KeyLine) and line.row is not None else ()
        # A worker's order knows only the customers whose jobs that worker can run.
        has_rival_customers = len(self._index.awake) > 1 and self._headroom.fair_by(line.queue)
        contested = []
        for subject in self._headroom.subjects(line.key, asks):
            if (order := orders.by_subject.get(subject)) is None:
                continue
            party = self.party_of(found)
            orders.add(subject, line, party)
            owed = order.without_slot.first(party.tenant)
            is_claimed = order.kept.party or (owed is not None and owed.priority <= party.priority)
            if has_rival_customers or is_claimed or not order.waiting.is_unrivalled(party):
                contested.append(order)
        return contested

    def ahead_of(self, found: Found, order: LimitOrder) -> Found | None:
        """Return the job whose turn it is at the limit, unless it is the turn of this job."""
        own = self.party_of(found)
        while (party := order.waiting.first()) is not None and party != own:
            if (rival := self._first_job(order.waiting, party)) is not None:
                return rival
        return None

    def _first_job(self, waitlist: Waitlist, party: Party) -> Found | None:
        """Return the party's next job, or None after correcting lines that were out of date."""
        jobs: list[Found] = []
        for line in [*islice(waitlist.lines(party), LINES_COMPARED_MAX)]:
            if (head := line.head()) is None:
                waitlist.discard(line)
            elif head[0] != party.priority:
                waitlist.add(line, party._replace(priority=head[0]))
            else:
                jobs.append((head, line))
        return min(jobs, key=self._index.rank_among_workers, default=None)

    def may_use_turn(self, line: Line) -> bool:
        return (line.gate is None or line.gate.is_open) and self._has_free_worker(line)

    def may_start(self, found: Found) -> bool:
        head, line = found
        is_open = line.gate is None or line.gate.is_open
        return is_open and self._ready.blocked.room(line, head) > 0

    def pass_over(self, found: Found, order: LimitOrder) -> None:
        """Remove a job that cannot use its turn. It returns when a worker next asks for it."""
        order.waiting.discard(found[1])
        if order.subject.kind == "key" and self._has_claim(found[1]):
            order.without_slot.add(found[1], self.party_of(found))

    def _has_claim(self, line: Line) -> bool:
        """Return whether the line's first job has been blocked, and has a worker, busy or not."""
        workers = self._pools.suitable(line.wants, self._pools.serving(line.key, line.wants))
        return bool(workers) and (line.was_blocked or line.gate is not None)

    def note_start(self, found: Found, order: LimitOrder) -> None:
        line = found[1]
        order.waiting.end_turn(line)
        order.without_slot.end_turn(line)
        order.without_slot.discard(line)
        order.kept.note_start(self.party_of(found), self._ready.context.now_ms)

    def yields_last_place(self, found: Found, order: LimitOrder) -> bool:
        """Block the job briefly if it would take a key's last place from a job that has missed its
        turn. On a busy worker, that job would never find a slot and a place free at once."""
        line, own = found[1], self.party_of(found)
        if not order.without_slot.parties or not isinstance(line, KeyLine) or line.row is None:
            return False
        asks = tuple([each for each in line.row.asks if each[0] == order.subject])
        now_ms = self._ready.context.now_ms
        while (party := order.without_slot.first(own.tenant)) and party.priority <= own.priority:
            if (owed := self._first_job(order.without_slot, party)) is None:
                continue
            is_urgent = party.priority < own.priority
            if is_urgent:
                self._note_overtaken(order.subject, own.tenant)
            if party == own or not order.kept.may_keep(now_ms, is_urgent=is_urgent):
                return False
            if self._headroom.for_keys(asks)[0] > 1:
                return False
            must_wait = is_urgent or not self._has_free_worker(owed[1])
            if must_wait and self._has_claim(owed[1]) and self.may_start(owed):
                order.kept.keep(party, now_ms, is_urgent=is_urgent)
                self._ready.blocked.keep_place_from(line, own, order.subject, order.kept.expires_ms)
                return True
            order.without_slot.discard(owed[1])
        return False

    def _note_overtaken(self, subject: LimitSubject, tenant: str) -> None:
        self.overtaken[subject] = tenant
        if len(self.overtaken) > OVERTAKEN_KEYS_MAX:
            del self.overtaken[next(iter(self.overtaken))]

    def urgent_line(self, subject: LimitSubject, found: Found, until_ms: int) -> Line | None:
        """Return the line that is next at an `overtaken` key, if it is more urgent than this job
        and may get the key in time. Forget the key once its jobs all have the same priority."""
        tenant = self.overtaken[subject]
        order = self._ready.blocked.limit_orders.by_subject.get(subject)
        jobs = [] if order is None else self._job_of_each_priority(order, tenant)
        if len(jobs) < 2:
            del self.overtaken[subject]
            return None
        head, line = jobs[0]
        own = self.party_of(found)
        if own.tenant != tenant or own.priority <= head[0]:
            return None
        if line.gate is None or line.gate.closed_by != subject:
            return None
        return line if (self._headroom.reopens_ms(subject) or 0) <= until_ms else None

    def _job_of_each_priority(self, order: LimitOrder, tenant: str) -> list[Found]:
        """Return the tenant's next jobs at the limit, the most urgent one first."""
        jobs: dict[float, Found] = {}
        for waitlist in (order.waiting, order.without_slot):
            for priority in waitlist.priorities(tenant):
                while priority not in jobs and (party := waitlist.first(tenant, priority)):
                    if (job := self._first_job(waitlist, party)) is not None:
                        jobs[priority] = job
        return [jobs[priority] for priority in sorted(jobs)]

    def _has_free_worker(self, line: Line) -> bool:
        return bool(self._pools.fitting(line.wants, self._pools.serving(line.key, line.wants)))
