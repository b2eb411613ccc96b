"""The order in which the lines that a limit has blocked get its free places.

Each limit has one order for all workers: tenants take turns, then priority decides, and then queues
take turns. A limit that has never blocked two lines has no order, and costs nothing here.
"""

from collections import OrderedDict
from collections.abc import Collection
from typing import NamedTuple

from cluster.actors.dispatch.queues.lanes import Line
from cluster.machine.stored.limits.rows import LimitSubject

SWEEP_THRESHOLD_MIN = 1_000

Queues = OrderedDict[str, OrderedDict[Line, None]]


class Party(NamedTuple):
    """The jobs that share a turn."""

    tenant: str
    priority: float
    queue: str


class Waitlist:
    """Lines in the order of their parties. The reader removes lines that are out of date."""

    def __init__(self) -> None:
        self._tenants = OrderedDict[str, dict[float, Queues]]()
        self.parties: dict[Line, Party] = {}

    def add(self, line: Line, party: Party) -> None:
        if self.parties.get(line) != party:
            self.discard(line)
            self.parties[line] = party
            priorities = self._tenants.setdefault(party.tenant, {})
            queues = priorities.setdefault(party.priority, OrderedDict())
            queues.setdefault(party.queue, OrderedDict())[line] = None

    def discard(self, line: Line) -> None:
        if line not in self.parties:
            return
        tenant, priority, queue = self.parties.pop(line)
        priorities = self._tenants[tenant]
        del priorities[priority][queue][line]
        if not priorities[priority][queue]:
            del priorities[priority][queue]
        if not priorities[priority]:
            del priorities[priority]
        if not priorities:
            del self._tenants[tenant]

    def first(self) -> Party | None:
        """Return the party that is next."""
        for tenant, priorities in self._tenants.items():
            priority = min(priorities)
            return Party(tenant, priority, next(iter(priorities[priority])))
        return None

    def lines(self, party: Party) -> Collection[Line]:
        return self._tenants[party.tenant][party.priority][party.queue]

    def is_unrivalled(self, party: Party) -> bool:
        """Return whether the party is next, and is next again after its turn."""
        if len(self._tenants) > 1 or self.first() != party:
            return False
        return len(self._tenants[party.tenant][party.priority]) == 1

    def end_turn(self, line: Line) -> None:
        if line in self.parties:
            tenant, priority, queue = self.parties[line]
            self._tenants.move_to_end(tenant)
            self._tenants[tenant][priority].move_to_end(queue)
            self._tenants[tenant][priority][queue].move_to_end(line)


class LimitOrder(NamedTuple):
    subject: LimitSubject
    waiting: Waitlist


class LimitOrders:
    def __init__(self) -> None:
        self.by_subject: dict[LimitSubject, LimitOrder] = {}
        self._lone_lines: dict[LimitSubject, tuple[Line, Party]] = {}
        self._adds_until_sweep = SWEEP_THRESHOLD_MIN

    def add(self, subject: LimitSubject, line: Line, party: Party) -> None:
        order = self.by_subject.get(subject)
        if order is None:
            lone = self._lone_lines.pop(subject, None)
            if lone is None or lone[0] is line or not lone[0]:
                self._lone_lines[subject] = line, party
                self._adds_until_sweep -= lone is None
            else:
                order = LimitOrder(subject, Waitlist())
                self.by_subject[subject] = order
                order.waiting.add(*lone)
        if order is not None:
            self._adds_until_sweep -= line not in order.waiting.parties
            order.waiting.add(line, party)
        if self._adds_until_sweep <= 0:
            self._sweep()

    def _sweep(self) -> None:
        """Forget the lines that have no jobs."""
        self._lone_lines = {key: lone for key, lone in self._lone_lines.items() if lone[0]}
        self._adds_until_sweep = SWEEP_THRESHOLD_MIN + len(self._lone_lines)
        for _, waitlist in self.by_subject.values():
            for line in [each for each in waitlist.parties if not each]:
                waitlist.discard(line)
            self._adds_until_sweep += len(waitlist.parties)
        for order in list(self.by_subject.values()):
            if not order.waiting.parties:
                del self.by_subject[order.subject]
