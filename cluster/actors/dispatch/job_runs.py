"""Takes a *run* from the line that is next: its jobs, until another line would be next."""

from collections.abc import Sequence

from cluster.actors.dispatch.order_index import Order, OrderIndex
from cluster.actors.dispatch.queues.lanes import Line
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.queues.share_accounts import Payer
from cluster.actors.dispatch.start_order import Branch, ByAge, ByShare, ByTurn, Found, Viewpoint
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import HeadKey, ids_of
from cluster.machine.tables import Job
from cluster.policy.dispatch.fair_sharing import FairShares

RIVALS_CHECKED_MAX = 64


class RunTaker:
    """Takes runs, and charges them. Tenants, queues and customers pay only while they compete, so
    the use of workers that nobody else wants does not count against them."""

    def __init__(self, ready: ReadyQueues, headroom: Headroom) -> None:
        self._ready = ready
        self._headroom = headroom

    def take(
        self,
        found: Found,
        orders: Sequence[Order],
        viewpoint: Viewpoint,
        count: int,
        payers: dict[Payer, None],
    ) -> Sequence[Job]:
        """Take between one and `count` jobs from the line that is first in these orders. The
        `payers` are charged even if they have no rival there."""
        head, line = found
        ready, queue = self._ready, line.key[0]
        tenant = self._headroom.tenant_of(queue)
        bound: HeadKey | None = None
        customer: Payer | None = None
        for order in orders:
            node: ByAge | None = order.root
            if count == 1 and type(node) is ByAge and not order.fair_queues:
                continue  # One job needs no bound, and this order charges nobody.
            if self._headroom.tenants and isinstance(node, ByShare):
                payer: Payer = node.shares, (tenant, 0), self._headroom.tenant_weight(tenant)
                count = _burst(node, payer, count, payers)
                node = node.children.get(tenant)
            if isinstance(node, Branch):
                if isinstance(node, ByShare):
                    payer = node.shares, (queue, head[0]), self._headroom.queue_weight(queue)
                    count = _burst(node, payer, count, payers)
                node = node.children.get(queue)
            if node is not None and (fair := order.fair_queues.get(queue)) is not None:
                if node.rival_of(fair.by_age) is not None:
                    count = 1  # Each start may make another queue the oldest.
                payer = customer = self._key_value_payer(fair.shares, line, head[0])
                count = _burst(fair, payer, count, payers)
                node = fair.children.get(payer[1][0])
            rival = node.rival_of(line) if node is not None else None
            if rival is not None and (bound is None or rival < bound):
                bound = rival
        if bound is not None:
            bound = max(bound, (head[0], head[1], head[2] + 1))
        if viewpoint.delay_ms is not None and (true_head := line.head()) is not None:
            bound = bound and (bound[0], bound[1] - head[1] + true_head[1], bound[2])
        jobs = ready.take(line, head, bound, count)
        self._charge(found, jobs, payers, customer)
        return jobs

    def _charge(
        self, found: Found, jobs: Sequence[Job], payers: dict[Payer, None], customer: Payer | None
    ) -> None:
        if customer is not None and customer not in payers:
            if self._competes_at_limit(found):
                payers[customer] = None
            else:
                shares, participant, _ = customer
                shares.note_free_starts(participant, len(jobs))
        if payers:
            self._ready.accounts.charge(payers, ids_of(jobs))

    def _competes_at_limit(self, found: Found) -> bool:
        """Return whether another customer of the queue may wait for one of the job's limits."""
        head, line = found
        for check in self._headroom.checks(line.key, head):
            order = self._ready.blocked.limit_orders.by_subject.get(check.subject)
            if order is None or check.subject[:2] == ("key", self._headroom.fair_by(line.queue)):
                continue
            if len(order.waiting.parties) > RIVALS_CHECKED_MAX:
                return True
            for other in order.waiting.parties:
                if other.queue == line.queue and other.share_value != line.share_value and other:
                    return True
        return False

    def _key_value_payer(self, shares: FairShares, line: Line, priority: float) -> Payer:
        value, name = line.share_value, self._headroom.fair_by(line.queue)
        return shares, (value, priority), self._headroom.weight(name, value) if value else 1


def _burst(node: ByShare, payer: Payer, count: int, payers: dict[Payer, None]) -> int:
    """Return how many of `count` jobs the payer may start before a rival in `node` is next. If it
    has a rival, add it to `payers`."""
    shares, participant, weight = payer
    name, priority = participant
    own = node.children.get(name)
    rival = node.rival_of(own)
    if rival is None or rival[0] > priority or len(node.children) == (own is not None):
        return count
    payers[payer] = None
    if count == 1 or rival[0] < priority:
        return 1
    return min(count, shares.burst_size(participant, rival[1], weight))


class Turn:
    """The turns of the queues while one worker gets `share` jobs. Jobs that start together need not
    alternate, so each queue gets its part of the share in one turn."""

    def __init__(
        self,
        index: OrderIndex,
        headroom: Headroom,
        orders: list[Order],
        viewpoint: Viewpoint,
        share: int,
    ) -> None:
        self._index = index
        self._headroom = headroom
        self._orders = orders
        self._next_turns = viewpoint.next_turns
        self._share = share
        self._cycle: tuple[str, float] = "", 0  # The tenant and priority.
        self._number = 0  # The queue whose turn it is.
        self._left = 0  # The jobs that remain of that turn.

    def begin(self, found: Found, room: int, *, is_limited: bool) -> int:
        """Continue the turn of this job's queue, or begin it. Return how many jobs it may start."""
        head, line = found
        tenant = self._headroom.tenant_of(line.key[0])
        cycle, number = (tenant, head[0]), self._index.number_of(line.key[0])
        if not self._left or (cycle, number) != (self._cycle, self._number):
            self.end()
            self._cycle, self._number = cycle, number
            self._next_turns[cycle] = number
            queues = 1
            for order in self._orders if room > 1 else ():
                if isinstance(node := order.of_tenant(tenant), ByTurn):
                    queues += len(node.children) - (line.key[0] in node.children)
            part = 1 if is_limited else max(self._share // queues, 1)
            self._left = part if queues > 1 else room
        return min(room, self._left)

    def count(self, started: int) -> None:
        if started == self._left:
            self.end()
        else:
            self._left -= started

    def end(self) -> None:
        if self._left:
            self._left = 0
            self._next_turns[self._cycle] = self._number + 1
