"""Lanes for queues with priority aging, earliest-deadline-first order or order by submission.
Other queues use `Lane`."""

import itertools
from bisect import bisect_left
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Any, NamedTuple, cast

from sortedcontainers import SortedList

from cluster.actors.dispatch.queues.lanes import FIRST_LEVEL, Lane, due_key_of
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import (
    HeadKey,
    QueueEntry,
    to_queue_entry,
)
from cluster.machine.tables import Job, JobEntry
lazy from cluster.actors.dispatch.queues.lane_context import LaneContext

DEADLINE_OFFSET_MS = 1 << 50  # Subtracted from deadlines, so that they sort before all due times.
AGED_AT_ONCE = 500  # Entries that one call sorts again, because they have gained a level.


class QueueOrdering(NamedTuple):
    """A queue's ordering options. A waiting job gains one priority level every `aging_ms` (0:
    never). With `by_deadline`, jobs with a deadline come first within a priority. With
    `by_submission`, a delayed job goes before the jobs that were submitted after it, whatever
    their priority, as Celery's countdowns do."""

    aging_ms: int = 0
    by_deadline: bool = False
    by_submission: bool = False

    def sort_time_ms(self, entry: QueueEntry) -> int:
        """Return the time that orders the entry in place of its due time, or 0 if none does."""
        if self.by_deadline and (job_deadline_ms := deadline_ms(entry)):
            return job_deadline_ms - DEADLINE_OFFSET_MS
        return entry.created_ms if self._is_countdown(entry) else 0

    def _is_countdown(self, entry: QueueEntry) -> bool:
        return self.by_submission and not entry.attempt and entry.created_ms < entry.run_at_ms

    def priority_at(self, entry: QueueEntry, now_ms: int) -> tuple[int, int]:
        """Return the entry's current priority, and when it gains the next level (0: never)."""
        priority = 1 if self._is_countdown(entry) else entry.spec_row.spec.priority
        if not self.aging_ms:
            return priority, 0
        gained = max(now_ms - entry.run_at_ms, 0) // self.aging_ms
        if priority - gained <= 1:
            return min(priority, 1), 0
        return priority - gained, entry.run_at_ms + (gained + 1) * self.aging_ms


NO_ORDER = QueueOrdering()


def deadline_ms(entry: QueueEntry) -> int:
    """Return the earlier of the job's expiry time and its deadline, or 0 if it has neither."""
    extra = entry.extra
    if extra is None:
        return 0
    return min(extra.expires_at_ms or extra.deadline_ms, extra.deadline_ms or extra.expires_at_ms)


class DeadlineQueue:
    """Entries sorted by current priority, `sort_time_ms` and job id, with the methods of a deque
    that a lane uses.

    The id ranges of entries may overlap, for example after an undo. Invariant: an entry is sorted
    by an id that is at most that of its next job. `refresh_first` makes the first entry exact.
    """

    def __init__(self, order: QueueOrdering, context: LaneContext) -> None:
        self._order = order
        self._context = context
        # An item is (priority, sort time, job id, sequence number, time of aging, entry).
        self._sorted: Any = SortedList()
        self._aging: Any = SortedList()  # of (time of aging, item)
        self._sequence = itertools.count()

    def append(self, entry: QueueEntry) -> None:
        priority, ages_ms = self._order.priority_at(entry, self._context.now_ms)
        sort_ms, job_id = self._order.sort_time_ms(entry), entry.head() or entry.id
        item = priority, sort_ms, job_id, next(self._sequence), ages_ms, entry
        self._sorted.add(item)
        if ages_ms:
            self._aging.add((ages_ms, item))

    def extend(self, entries: Iterable[QueueEntry]) -> None:
        for entry in entries:
            self.append(entry)

    def age(self) -> None:
        """Sort again some of the entries that have gained a priority level."""
        for _ in range(AGED_AT_ONCE):
            if not 0 < self.ages_ms <= self._context.now_ms:
                return
            _, item = self._aging.pop(0)
            self._sorted.remove(item)
            self.append(item[-1])

    @property
    def ages_ms(self) -> int:
        """When the next entry gains a priority level, or 0."""
        return int(self._aging[0][0]) if self._aging else 0

    def refresh_first(self) -> None:
        """Reinsert the first entry while its sort key is out of date, until the first entry holds
        the job that is next by deadline, or is stale.
        """
        while (first := self._sorted[0])[-1].head() > first[2]:
            self.append(self.popleft())

    def end_of_first(self) -> int:
        """Return the job id at which to stop taking jobs from the first entry, because another
        entry is next or this one ends.
        """
        first, *second = self._sorted[:2]
        end: int = second[0][2] if second and second[0][:2] == first[:2] else first[-1].end
        return end

    def bisect(self, key: HeadKey) -> int:
        """Return how many entries sort before `key`."""
        return int(self._sorted.bisect_left(key))

    def popleft(self) -> QueueEntry:
        item = self._sorted.pop(0)
        if ages_ms := item[-2]:
            self._aging.remove((ages_ms, item))
        first: QueueEntry = item[-1]
        return first

    def clear(self) -> None:
        self._sorted.clear()
        self._aging.clear()

    def __getitem__(self, at: int) -> QueueEntry:
        entry: QueueEntry = self._sorted[at][-1]
        return entry

    def __iter__(self) -> Iterator[QueueEntry]:
        return map(itemgetter(-1), self._sorted)

    def __len__(self) -> int:
        return len(self._sorted)


class RankedLane(Lane):
    """A `Lane` whose sort keys reflect aging and deadlines."""

    __slots__ = ("_aged_ms", "_context", "_head_level", "ages_ms", "order")

    def __init__(self, queue: str, name: str, order: QueueOrdering, context: LaneContext) -> None:
        super().__init__(queue, name)
        self.order = order
        self.ages_ms = 0  # When aging next changes the result of `head`, or 0.
        self._aged_ms = 0  # When the entries with a deadline were last aged.
        self._context = context
        self._head_level: deque[QueueEntry] = deque()  # The level of the job that `head` found.

    def level(self, priority: float) -> deque[QueueEntry]:
        for level_priority, entries in self.levels:
            if level_priority == priority and not isinstance(entries, DeadlineQueue):
                return entries
        return self._new_level(priority, deque())

    def add_resuming(self, job: QueueEntry) -> bool:
        return False  # Resuming functions follow the same order as other jobs.

    def _new_level(self, priority: float, entries: deque[QueueEntry]) -> deque[QueueEntry]:
        self.levels.append((priority, entries))
        self.levels.sort(key=itemgetter(0))
        return entries

    def _level_for(self, priority: float, entry: QueueEntry) -> deque[QueueEntry]:
        if not self.order.sort_time_ms(entry):
            return self.level(priority)
        for level_priority, entries in self.levels:
            if level_priority == priority and isinstance(entries, DeadlineQueue):
                return entries
        by_deadline = DeadlineQueue(self.order, self._context)
        return self._new_level(priority, cast("deque[QueueEntry]", by_deadline))

    def add(self, entry: JobEntry | QueueEntry) -> None:
        queue_entry = to_queue_entry(entry)
        entries = self._level_for(queue_entry.spec_row.spec.priority, queue_entry)
        if self.news is not None and (not entries or isinstance(entries, DeadlineQueue)):
            self.news.append(self)
        entries.append(queue_entry)
        self._job_count += queue_entry.live

    def add_all(self, priority: float, entries: Sequence[JobEntry | QueueEntry]) -> None:
        for entry in entries:
            self.add(entry)

    def insert(self, priority: float, returning: Sequence[QueueEntry]) -> None:
        in_order = []
        for entry in returning:
            if self.order.sort_time_ms(entry):
                self.add(entry)
            else:
                in_order.append(entry)
        super().insert(priority, in_order)

    def put_back(self, priority: float, jobs: Sequence[Job]) -> None:
        in_order = []
        for job in jobs:
            if self.order.sort_time_ms(job):
                self._level_for(priority, job).append(job)
                self._job_count += 1
            else:
                in_order.append(job)
        super().put_back(priority, in_order)

    # -- whose turn it is ------------------------------------------------------------------------

    def _rank(self, entry: QueueEntry, job_id: int) -> HeadKey:
        priority, _ = self.order.priority_at(entry, self._context.now_ms)
        return priority, self.order.sort_time_ms(entry) or entry.run_at_ms, job_id

    def _ranks(self) -> list[tuple[HeadKey, deque[QueueEntry]]]:
        """Return the sort key of the first job of each level, with the entries of that level."""
        found: list[tuple[HeadKey, deque[QueueEntry]]] = []
        for priority, entries in self.levels:
            if isinstance(entries, DeadlineQueue) and self._aged_ms != self._context.now_ms:
                entries.age()
            while entries:
                if isinstance(entries, DeadlineQueue):
                    entries.refresh_first()
                entry = entries[0]
                if first := entry.head():
                    rank = self._rank(entry, first)
                    if priority == FIRST_LEVEL:
                        rank = FIRST_LEVEL, rank[1], first
                    found.append((rank, entries))
                    break
                self._drop_first(entries)
        self._aged_ms = self._context.now_ms
        return found

    def head(self) -> HeadKey | None:
        ranks = self._ranks()
        if not ranks:
            return None
        if self.order.aging_ms:
            times_ms = [self._level_ages_ms(entries) for _, entries in ranks]
            self.ages_ms = min(filter(None, times_ms), default=0)
            if self.ages_ms and self.news is not None:
                self._context.age_at(self, self.ages_ms)
        head, self._head_level = min(ranks, key=itemgetter(0))
        return head

    def _level_ages_ms(self, entries: deque[QueueEntry]) -> int:
        if isinstance(entries, DeadlineQueue):
            return entries.ages_ms
        return self.order.priority_at(entries[0], self._context.now_ms)[1]

    def take(self, priority: float, bound: HeadKey | None, count: int) -> Sequence[Job]:
        taken: list[Job] = []
        while len(taken) < count:
            ranks = sorted(self._ranks(), key=itemgetter(0))
            if not ranks or ranks[0][0][0] != priority:
                break
            (head, entries), next_ranks = ranks[0], [rank for rank, _ in ranks[1:2]]
            if bound is not None:
                if head > bound:
                    break
                next_ranks.append(bound)
            entry = entries[0]
            if entry.live == 1:
                self._drop_first(entries)
                taken += entry.take(1, head[2] + 1)
                continue
            # The jobs of an entry differ in rank only by id.
            end_id = min(
                [rank[2] for rank in next_ranks if rank[:2] == head[:2]], default=entry.end
            )
            if isinstance(entries, DeadlineQueue):
                end_id = min(end_id, entries.end_of_first())
            run = entry.take(count - len(taken), max(end_id, head[2] + 1))
            taken += run
            self._job_count -= len(run)
            if not entry.head():
                self._drop_first(entries)
        return taken

    def next_ids(self, head: HeadKey, bound: HeadKey | None, count: int) -> Sequence[int]:
        return (head[2],)  # The next job may be in another level.

    def first_level(self, priority: float) -> deque[QueueEntry]:
        return self._head_level

    def position_of(self, entries: deque[QueueEntry], job: Job) -> int:
        """Return how many entries of a priority level come before this job."""
        job_rank = self._rank(job, job.id)
        if isinstance(entries, DeadlineQueue):
            return entries.bisect(job_rank)
        return bisect_left(entries, job_rank, key=lambda entry: self._rank(entry, entry.id))


def reordered_lane(lane: Lane, order: QueueOrdering, context: LaneContext) -> Lane:
    """Move the lane's jobs to a new lane with the given order, and return that."""
    new = new_lane(lane.queue, lane.name, order, context)
    entries = [entry for _, level in lane.levels for entry in level]
    if any(isinstance(level, DeadlineQueue) for _, level in lane.levels):
        entries.sort(key=due_key_of)
    for entry in entries:
        new.add(entry)
    new.keyed = lane.keyed
    new.wants = lane.wants
    new.news = lane.news
    lane.clear()
    return new


def new_lane(queue: str, name: str, order: QueueOrdering, context: LaneContext) -> Lane:
    return Lane(queue, name) if order == NO_ORDER else RankedLane(queue, name, order, context)
