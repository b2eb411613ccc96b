"""Checks the job that a worker would start against the orders of that job's limits."""

from itertools import islice

from cluster.actors.dispatch.available_worker_index import DispatchPools
from cluster.actors.dispatch.order_index import OrderIndex
from cluster.actors.dispatch.queues.keyed_lane import KeyLine
from cluster.actors.dispatch.queues.lanes import Line
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.actors.dispatch.queues.limit_waitlists import LimitOrder, Party, Waitlist
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.start_order import Found
from cluster.machine.stored.limits.rows import LimitSubject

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
        # A worker's order knows only the customers whose jobs that worker can run.
        has_rival_customers = len(self._index.awake) > 1 and self._headroom.fair_by(line.queue)
        contested = []
        for subject in self._subjects(line):
            if (order := orders.by_subject.get(subject)) is None:
                continue
            party = self.party_of(found)
            orders.add(subject, line, party)
            if has_rival_customers or not order.waiting.is_unrivalled(party):
                contested.append(order)
        return contested

    def _subjects(self, line: Line) -> list[LimitSubject]:
        row = line.row if isinstance(line, KeyLine) else None
        if row is None or self._headroom.restricts(line.key):
            asks = () if row is None else row.asks
            return self._headroom.subjects(line.key, asks, line.exemptions)
        limited = self._headroom.limited_keys
        return [usage.subject for usage in row.places if usage.name in limited]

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
        return min(jobs, key=self._ready.rank, default=None)

    def may_use_turn(self, line: Line) -> bool:
        return (line.gate is None or line.gate.is_open) and self._has_free_worker(line)

    def may_start(self, found: Found) -> bool:
        head, line = found
        is_open = line.gate is None or line.gate.is_open
        return is_open and self._ready.blocked.room(line, head) > 0

    def pass_over(self, found: Found, order: LimitOrder) -> None:
        """Remove a job that cannot use its turn. It returns when a worker next asks for it."""
        order.waiting.discard(found[1])

    def _has_free_worker(self, line: Line) -> bool:
        return bool(self._pools.fitting(line.wants, self._pools.serving(line.key, line.wants)))
