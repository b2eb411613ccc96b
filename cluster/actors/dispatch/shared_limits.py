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

LINES_COMPARED_MAX = 8  # Further lines of one party take turns.


class SharedLimits:
    def __init__(
        self, ready: ReadyQueues, pools: DispatchPools, headroom: Headroom, index: OrderIndex
    ) -> None:
        self._ready = ready
        self._pools = pools
        self._headroom = headroom
        self._index = index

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
            urgent = order.without_slot.first(party.tenant)
            is_claimed = urgent is not None and urgent.priority < party.priority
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

    def yields_last_place(self, found: Found, order: LimitOrder) -> bool:
        """Block the job if it would take a key's last place from a more urgent job. On a busy
        worker, that job would never find a slot and a place free at the same time."""
        line, own = found[1], self.party_of(found)
        if not order.without_slot.parties or not isinstance(line, KeyLine) or line.row is None:
            return False
        asks = tuple([each for each in line.row.asks if each[0] == order.subject])
        if self._headroom.for_keys(asks)[0] > 1:
            return False
        while (party := order.without_slot.first(own.tenant)) and party.priority < own.priority:
            if (urgent := self._first_job(order.without_slot, party)) is None:
                continue
            if self._has_claim(urgent[1]) and self.may_start(urgent):
                self._ready.blocked.keep_place_from(line, own, order.subject)
                return True
            order.without_slot.discard(urgent[1])
        return False
