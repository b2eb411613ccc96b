"""Finds the workers that meet a job's requirements, without looking at each worker.

Each worker has a *position*, and a *set of workers* is an integer with the bits at their positions.
Workers that offer the same thing, such as a label or a queue, form one set. Positions are local to
a node, so nothing that is replicated may depend on them.
"""

from collections.abc import Iterator, Mapping
from heapq import heappop, heappush
from typing import TYPE_CHECKING

from cluster.machine.stored.applications.standing import Standing
from cluster.machine.stored.jobs.requirements import (
    RESOURCE_PREFIX,
    ResourceReservations,
    Wants,
    amount_of,
)
from cluster.machine.stored.workers.release_restrictions import (
    Code,
    Restriction,
    code_of,
    restriction_of,
)
from cluster.machine.stored.workers.rows import WorkerSpec

if TYPE_CHECKING:
    from cluster.machine.state import State

Workers = int  # A set of workers.


def positions_of(workers: Workers) -> Iterator[int]:
    while workers:
        lowest = workers & -workers
        workers ^= lowest
        yield lowest.bit_length() - 1


def resources_of(labels: Mapping[str, str]) -> dict[str, int]:
    return {
        name.removeprefix(RESOURCE_PREFIX): amount_of(value)
        for name, value in labels.items()
        if name.startswith(RESOURCE_PREFIX)
    }


def _toggle[K](sets: dict[str, dict[K, Workers]], name: str, value: K, position: int) -> None:
    """Add a worker to a set or remove it, and keep no empty sets."""
    by_value = sets.setdefault(name, {})
    if workers := by_value.pop(value, 0) ^ (1 << position):
        by_value[value] = workers
    elif not by_value:
        del sets[name]


class AmountIndex:
    """An amount of each resource for each worker, as one set for each binary digit (a bit-sliced
    index)."""

    def __init__(self) -> None:
        self._digits: dict[str, list[Workers]] = {}
        self._amounts: dict[tuple[str, int], int] = {}

    def get(self, name: str, position: int) -> int:
        return self._amounts.get((name, position), 0)

    def put(self, name: str, position: int, amount: int) -> None:
        changed = self._amounts.pop((name, position), 0) ^ amount
        if amount:
            self._amounts[name, position] = amount
        digits = self._digits.setdefault(name, [])
        digits += [0] * (changed.bit_length() - len(digits))
        for digit in range(changed.bit_length()):
            if changed >> digit & 1:
                digits[digit] ^= 1 << position
        if not any(digits):
            del self._digits[name]

    def having(self, wants: Wants, workers: Workers) -> Workers:
        """Return those of the workers that have at least the wanted amounts."""
        for name, amount in wants.resources:
            if not workers & (workers - 1):  # In a backlog, one worker is free at a time.
                if amount > self._amounts.get((name, workers.bit_length() - 1), 0):
                    return 0
                continue
            digits, larger = self._digits.get(name, ()), 0
            if amount >> len(digits):
                return 0
            for digit in reversed(range(len(digits))):
                if amount >> digit & 1:
                    workers &= digits[digit]
                else:
                    larger |= workers & digits[digit]
                if not workers or larger == workers:
                    break
            workers |= larger
        return workers

    def largest(self, name: str, workers: Workers) -> int:
        """Return the largest amount that one of these workers has."""
        for having_digit in reversed(self._digits.get(name, ())):
            workers = workers & having_digit or workers
        return self.get(name, workers.bit_length() - 1)


class WorkerSets:
    """Sets of workers by label, resource and code. The owner keeps `unused` up to date."""

    def __init__(self) -> None:
        self._everybody: Workers = 0
        self._unused_positions: list[int] = []  # a heap
        self.by_label: dict[str, dict[str, Workers]] = {}
        self.offered = AmountIndex()
        self.unused = AmountIndex()
        self._by_code: dict[Code, Workers] = {}
        # `follow_deploys` derives these from the state.
        self.restrictions: dict[Code, Restriction] = {}
        self._superseded_codes: set[Code] = set()
        self.superseded: Workers = 0  # Their code is neither current nor a canary.
        self._deploys_seen: object = None

    def follow_deploys(self, state: State) -> bool:
        """Update the standing of the workers' code. Return whether a restriction has changed."""
        applications = state.tables.applications
        deploys = applications, applications.writes, state.tables.versions.writes
        if deploys == self._deploys_seen:
            return False
        self._deploys_seen = deploys
        first = Standing.CURRENT, Standing.CANARY
        self._superseded_codes = {c for c in self._by_code if c.standing(state) not in first}
        self.superseded = sum([self._by_code[code] for code in self._superseded_codes])
        before = self.restrictions
        found = {code: restriction_of(state, code) for code in sorted(self._superseded_codes)}
        self.restrictions = {code: each for code, each in found.items() if each is not None}
        return self.restrictions != before

    def _toggle_code(self, position: int, code: Code) -> None:
        if code not in self._by_code:
            self._deploys_seen = None
        if code in self._superseded_codes:
            self.superseded ^= 1 << position
        if workers := self._by_code.pop(code, 0) ^ (1 << position):
            self._by_code[code] = workers
        else:
            self.restrictions.pop(code, None)

    def _enter(self, labels: Mapping[str, str]) -> int:
        """Add a worker, and return its position."""
        unused = self._unused_positions
        position = heappop(unused) if unused else self._everybody.bit_length()
        self._toggle_labels(position, labels)
        for name, amount in resources_of(labels).items():
            self.offered.put(name, position, amount)
        return position

    def _exit(self, position: int, labels: Mapping[str, str]) -> None:
        heappush(self._unused_positions, position)
        self._toggle_labels(position, labels)
        for name in resources_of(labels):
            self.offered.put(name, position, 0)
            self.unused.put(name, position, 0)

    def _toggle_labels(self, position: int, labels: Mapping[str, str]) -> None:
        self._everybody ^= 1 << position
        for name, value in labels.items():
            _toggle(self.by_label, name, value, position)
        if (code := code_of(labels)) is not None:
            self._toggle_code(position, code)

    def labelled(self, label: tuple[str, str]) -> Workers:
        by_value = self.by_label.get(label[0])
        return by_value.get(label[1], 0) if by_value is not None else 0

    def with_labels(self, wants: Wants, workers: Workers) -> Workers:
        """Return those of the workers that have the required labels, and no avoided one."""
        for label in wants.requires:
            workers &= self.labelled(label)
        for label in wants.avoids:
            workers ^= workers & self.labelled(label)
        return workers

    def suitable(self, wants: Wants | None, workers: Workers) -> Workers:
        """Return those of the workers that would meet the requirements if they were idle."""
        if wants is None:
            return workers
        return self.offered.having(wants, self.with_labels(wants, workers))


class ActiveWorkers(WorkerSets):
    """The registered workers that are not draining, connected or not."""

    def __init__(self) -> None:
        super().__init__()
        self._by_queue: dict[str, dict[tuple[str, ...], Workers]] = {}  # And by list of tasks.
        self._members: dict[int, tuple[int, WorkerSpec]] = {}  # By id, with the position.
        self._unmeasured: set[int] = set()  # The workers that `unused` lacks.

    def add(self, worker_id: int, spec: WorkerSpec) -> None:
        position = self._enter(spec.labels)
        self._members[worker_id] = position, spec
        self._toggle_queues(position, spec)
        if resources_of(spec.labels):
            self._unmeasured.add(worker_id)

    def discard(self, worker_id: int) -> None:
        if worker_id in self._members:
            position, spec = self._members.pop(worker_id)
            self._exit(position, spec.labels)
            self._toggle_queues(position, spec)
            self._unmeasured.discard(worker_id)

    def _toggle_queues(self, position: int, spec: WorkerSpec) -> None:
        for queue in dict.fromkeys(spec.queues):
            _toggle(self._by_queue, queue, spec.tasks, position)

    def serving(self, queue: str, name: str) -> Workers:
        """Return the workers that offer this queue and task."""
        found = 0
        for each in (queue, "*"):
            for tasks, workers in self._by_queue.get(each, {}).items():
                if name in tasks:
                    found |= workers
        return found

    def offers(self, queue: str, name: str) -> bool:
        """Return whether any worker offers this queue and task."""
        return any(name in tasks for each in (queue, "*") for tasks in self._by_queue.get(each, ()))

    def admitted(
        self, lane: tuple[str, str], wants: Wants, workers: Workers
    ) -> tuple[Workers, str]:
        """Return those of the workers whose release may take the job, and why another may not."""
        reason = ""
        for code, restriction in self.restrictions.items():
            if workers & self._by_code[code] and not restriction.allows(lane, wants):
                workers &= ~self._by_code[code]
                reason = restriction.reason
        return workers, reason

    def with_room(self, wants: Wants, workers: Workers, running: ResourceReservations) -> Workers:
        """Return those of the workers whose running jobs leave the wanted resources."""
        if not wants.resources:
            return workers
        stale = self._members if running.unread is None else running.unread | self._unmeasured
        for worker_id in filter(self._members.__contains__, stale):
            position, spec = self._members[worker_id]
            for name, offered in resources_of(spec.labels).items():
                unused = offered - running.reserved_amount(worker_id, name)
                self.unused.put(name, position, max(unused, 0))
        running.unread = set()
        self._unmeasured = set()
        return self.unused.having(wants, workers)
