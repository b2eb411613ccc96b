"""The order in which the lines that a limit has blocked get its free places.

Each limit has one order for all workers: tenants take turns, then priority decides, and then queues
take turns. A limit that has never blocked two lines has no order, and costs nothing here.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterator
from typing import NamedTuple

from cluster.actors.dispatch.queues.lanes import Line
from cluster.machine.limits.table import LimitSubject

SWEEP_THRESHOLD_MIN = 1_000
KEEP_MAX_MS = 1_000
COOLDOWN_AFTER_EXPIRY_MS = 10_000
COOLDOWN_PER_IDLE_MS = 4  # So turns at equal priority cost a key at most a fifth of its time.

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

    def priorities(self, tenant: str) -> list[float]:
        return list(self._tenants.get(tenant, ()))

    def first(self, tenant: str | None = None, priority: float | None = None) -> Party | None:
        """Return the party that is next: among all, within a tenant, or within its priority."""
        if tenant is None:
            tenant = next(iter(self._tenants), "")
        if (priorities := self._tenants.get(tenant)) is None:
            return None
        if priority is None:
            priority = min(priorities)
        elif priority not in priorities:
            return None
        return Party(tenant, priority, next(iter(priorities[priority])))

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


class KeptPlace:
    """Bounds how long a key stays idle for jobs whose workers are busy. The bound belongs to the
    key, because the waits for many lines would add up."""

    def __init__(self) -> None:
        self.party: Party | None = None  # For whom the place is kept.
        self.expires_ms = 0
        self._is_urgent = False
        self._was_just_used = False
        self._cooldown_ends_ms = 0

    def may_keep(self, now_ms: int, *, is_urgent: bool) -> bool:
        if self.party is not None:
            return now_ms < self.expires_ms
        return now_ms >= self._cooldown_ends_ms and (is_urgent or not self._was_just_used)

    def keep(self, party: Party, now_ms: int, *, is_urgent: bool) -> None:
        if self.party is None:
            self.expires_ms = now_ms + KEEP_MAX_MS
            self._is_urgent = True
        self.party = party
        self._is_urgent &= is_urgent

    def note_start(self, party: Party, now_ms: int) -> None:
        self._was_just_used = party == self.party
        if self.party is not None and now_ms >= self.expires_ms:
            self.party = None
            self._cooldown_ends_ms = self.expires_ms + COOLDOWN_AFTER_EXPIRY_MS
        elif party == self.party:
            self.party = None
            if not self._is_urgent:
                idle_ms = now_ms - (self.expires_ms - KEEP_MAX_MS)
                self._cooldown_ends_ms = now_ms + COOLDOWN_PER_IDLE_MS * idle_ms


class LimitOrder(NamedTuple):
    subject: LimitSubject
    waiting: Waitlist
    without_slot: Waitlist  # The lines whose workers were busy when a key's turn came to them.
    kept: KeptPlace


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
                order = LimitOrder(subject, Waitlist(), Waitlist(), KeptPlace())
                self.by_subject[subject] = order
                order.waiting.add(*lone)
        if order is not None:
            self._adds_until_sweep -= line not in order.waiting.parties
            order.waiting.add(line, party)
        if self._adds_until_sweep <= 0:
            self._sweep()

    def _waitlists(self) -> Iterator[Waitlist]:
        for order in self.by_subject.values():
            yield from (order.waiting, order.without_slot)

    def _sweep(self) -> None:
        """Forget the lines that have no jobs."""
        self._lone_lines = {key: lone for key, lone in self._lone_lines.items() if lone[0]}
        self._adds_until_sweep = SWEEP_THRESHOLD_MIN + len(self._lone_lines)
        for waitlist in self._waitlists():
            for line in [each for each in waitlist.parties if not each]:
                waitlist.discard(line)
            self._adds_until_sweep += len(waitlist.parties)
        for order in list(self.by_subject.values()):
            if not (order.waiting.parties or order.without_slot.parties):
                del self.by_subject[order.subject]
