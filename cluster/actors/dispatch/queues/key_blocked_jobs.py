"""Sets aside (parks) ready jobs that a concurrency or rate limit on one of their keys blocks.

Jobs with the same keys form a *line* (`KeyQueue`). A blocked line is parked under the limit that
blocks it. When that limit has capacity again, its first line is unparked. So blocked jobs cost
nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from heapq import heappop, heappush
from itertools import count
from typing import TYPE_CHECKING

from cluster.actors.dispatch.queues.aging_and_deadline_lanes import QueueOrdering
from cluster.actors.dispatch.queues.lanes import Lane
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.machine.jobs.keys.limit_key_table import KeyRow, KeyUsage, SubjectCosts
from cluster.machine.jobs.storage.waiting_job_ranges import HeadKey
from cluster.machine.limits.table import LimitSubject
from cluster.policy.dispatch.fair_sharing import FairShares

if TYPE_CHECKING:
    from cluster.actors.dispatch.queues.keyed_lane import KeyedLane

SCANNED_AT_ONCE = 10_000  # The most jobs that one round sorts into lines.
heap_entry_ids = count(1)


class KeyQueue(Lane):
    """A FIFO (line) of ready jobs that have the same keys, and so wait for the same limits.

    Only the heap entry with the line's current `entry_id` is valid, and 0 means that there is none.
    `startable` estimates how many of its jobs can start.
    """

    __slots__ = ("asks", "entry_id", "head_priority", "lane", "row", "startable")

    def __init__(self, home: KeyedLane, row: KeyRow | None) -> None:
        super().__init__(home.queue, home.name)
        self.lane = home
        self.row = row
        self.asks: SubjectCosts = row.asks if row is not None else ()
        self.entry_id = 0
        self.startable = 0
        self.head_priority = 0.0  # The priority of the first job when the line was last queued.


HeapEntry = tuple[HeadKey, int, KeyQueue]


class KeyBlockedJobs:
    """Holds the FIFOs (lines) of jobs that a key's limit blocks, until that limit has capacity
    again. The lines of all lanes are indexed by limit, the most urgent first.
    """

    def __init__(self) -> None:
        self.headroom: Headroom | None = None  # The dispatcher's view of the limits.
        self.limits: Headroom | None = (
            None  # Equal to `headroom` while any limit exists, otherwise None.
        )
        self._parked: dict[LimitSubject, list[HeapEntry]] = {}
        # A heap of times at which rate limits reopen.
        self._reopen_heap: list[tuple[int, LimitSubject]] = []
        self.shares: dict[str, FairShares] = {}  # By queue, the fair-share accounts of its keys.
        self.keys_by_job: Mapping[int, KeyRow] = {}  # The state's keys by job id.
        self.in_submission_order: set[str] = set()  # See `QueueOrdering.by_submission`.
        self.now_ms = 0  # when this round began
        self.scan_budget = SCANNED_AT_ONCE  # This round's remaining budget for sorting.
        self.unsorted: dict[KeyedLane, None] = {}  # Lanes whose jobs must all be sorted into lines.
        # Lanes with requirements that have received a job. None disables tracking.
        self.changed_placed_lanes: dict[KeyedLane, None] | None = None

    def park(self, subject: LimitSubject, opens_ms: int, head: HeadKey, line: KeyQueue) -> None:
        line.entry_id = next(heap_entry_ids)
        heappush(self._parked.setdefault(subject, []), (head, line.entry_id, line))
        for usage in line.row.places if line.row is not None else ():
            usage.is_awaited = True
        if opens_ms:
            heappush(self._reopen_heap, (opens_ms, subject))

    def waits_for(self, asks: SubjectCosts) -> bool:
        """Return whether a line is parked under the limit or the breaker of one of these keys."""
        parked = self._parked
        return bool(parked) and any(
            subject in parked or subject._replace(kind="breaker") in parked for subject, _ in asks
        )

    def clear_in_flight(self, job_ids: Sequence[int]) -> None:
        """Release the capacity reserved for these jobs, whose outcome the state now shows."""
        settled = self.headroom.clear_in_flight(job_ids) if self.headroom is not None else ()
        self.unpark_freed(settled)

    def unpark_freed(self, usages: Iterable[KeyUsage | LimitSubject]) -> None:
        """Unpark lines that wait for these keys, which have capacity again."""
        if not self._parked:
            return
        for usage in [each for each in usages if each.is_awaited]:
            subject = usage if isinstance(usage, LimitSubject) else usage.subject
            if subject in self._parked:
                self.unpark_next(subject)
            elif isinstance(usage, KeyUsage) and usage.kind == "key":
                usage.is_awaited = False

    def unpark_next(self, subject: LimitSubject) -> None:
        """Return the first FIFO of jobs that the limit `subject` blocks to its lane, if the limit
        has capacity again.
        """
        waiting, headroom = self._parked.get(subject), self.headroom
        if waiting is None:
            return
        if subject.kind == "breaker":  # Unpark all. Each line checks the circuit breaker itself.
            self._unpark_subject(subject)
            return
        while waiting:
            if headroom is not None and (opens_ms := headroom.reopens_ms(subject)) is not None:
                if opens_ms:
                    heappush(self._reopen_heap, (opens_ms, subject))
                return
            _, entry_id, line = heappop(waiting)
            if entry_id == line.entry_id and line.lane.activate_line(line):
                break
        if not waiting:
            del self._parked[subject]

    def begin_round(self, now_ms: int) -> None:
        """Start a dispatch round: reset the work budget, continue grouping new jobs by their keys,
        and unblock the jobs whose rate limit has capacity again.
        """
        self.now_ms = now_ms
        self.scan_budget = SCANNED_AT_ONCE
        while self.unsorted and self.scan_budget > 0:
            lane = next(iter(self.unsorted))
            if lane.sort():
                del self.unsorted[lane]
        if not self._reopen_heap:
            return
        due: set[LimitSubject] = set()
        while self._reopen_heap and self._reopen_heap[0][0] <= now_ms:
            due.add(heappop(self._reopen_heap)[1])
        for subject in sorted(due):
            self.unpark_next(subject)

    @property
    def opens_ms(self) -> int:
        """When the next rate limit reopens: 0 for never, or 1 if there is more work right now."""
        if self.unsorted or self.scan_budget <= 0:
            return 1
        while self._reopen_heap and self._reopen_heap[0][1] not in self._parked:
            heappop(self._reopen_heap)
        return self._reopen_heap[0][0] if self._reopen_heap else 0

    def order(self, queue: str) -> QueueOrdering:
        """Return the order in which the queue's jobs start."""
        order = self.headroom.order(queue) if self.headroom is not None else QueueOrdering()
        return order._replace(by_submission=True) if queue in self.in_submission_order else order

    def fair_share_of(self, queue: str) -> tuple[str, FairShares] | None:
        """Return the queue's fair-share key and its accounts, or None if it has no such key."""
        fair_by = self.headroom.fair_by(queue) if self.headroom is not None else ""
        if not fair_by:
            self.shares.pop(queue, None)
            return None
        shares = self.shares.get(queue)
        if shares is None:
            shares = self.shares[queue] = FairShares()
        return fair_by, shares

    def unpark_all(self, name: str = "") -> None:
        """Unpark all lines that wait for the key `name`, or for any key, because limits have
        changed."""
        for subject in [each for each in self._parked if name in ("", each.name)]:
            self._unpark_subject(subject)

    def _unpark_subject(self, subject: LimitSubject) -> None:
        for _, entry_id, line in self._parked.pop(subject):
            if entry_id == line.entry_id:
                line.lane.activate_line(line)
