"""Lanes for queues with priority aging, earliest-deadline-first order or order by submission.
Other queues use `Lane`."""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from sortedcontainers import SortedList

from cluster.actors.dispatch.queues.lanes import Lane
from cluster.machine.jobs.storage.waiting_job_ranges import HeadKey, QueueEntry, to_queue_entry
from cluster.machine.tables import Job, JobEntry

if TYPE_CHECKING:
    from cluster.actors.dispatch.queues.key_blocked_jobs import KeyBlockedJobs

DEADLINE_OFFSET_MS = 1 << 50  # Subtracted from deadlines, so that they sort before all due times.


class QueueOrdering(NamedTuple):
    """A queue's ordering options. A waiting job gains one priority level every `aging_ms` (0:
    never). With `by_deadline`, jobs with a deadline come first within a priority. With
    `by_submission`, a delayed job goes before the jobs that were submitted after it, as Celery's
    countdowns do."""

    aging_ms: int = 0
    by_deadline: bool = False
    by_submission: bool = False

    def sort_time_ms(self, entry: QueueEntry) -> int:
        """Return the time that orders the entry in place of its due time, or 0 if none does."""
        if self.by_deadline and (job_deadline_ms := deadline_ms(entry)):
            return job_deadline_ms - DEADLINE_OFFSET_MS
        if self.by_submission and not entry.attempt and entry.created_ms < entry.run_at_ms:
            return entry.created_ms
        return 0


def deadline_ms(entry: QueueEntry) -> int:
    """Return the earlier of the job's expiry time and its deadline, or 0 if it has neither."""
    extra = entry.extra
    if extra is None:
        return 0
    return min(extra.expires_at_ms or extra.deadline_ms, extra.deadline_ms or extra.expires_at_ms)


class DeadlineQueue:
    """Entries sorted by `sort_time_ms` and job id, with the methods of a deque that a lane uses.

    The id ranges of entries may overlap, for example after an undo. Invariant: an entry is sorted
    by an id that is at most that of its next job. `refresh_first` makes the first entry exact.
    """

    def __init__(self, order: QueueOrdering) -> None:
        self._order = order
        self._sorted: Any = SortedList()  # of (sort time, job id, sequence number, entry)
        self._sequence = itertools.count()

    def append(self, entry: QueueEntry) -> None:
        self._sorted.add(self._item(entry))

    def extend(self, entries: Iterable[QueueEntry]) -> None:
        self._sorted.update(map(self._item, entries))

    def _item(self, entry: QueueEntry) -> tuple[int, int, int, QueueEntry]:
        return (
            self._order.sort_time_ms(entry),
            entry.head() or entry.id,
            next(self._sequence),
            entry,
        )

    def refresh_first(self) -> None:
        """Reinsert the first entry while its sort key is out of date, until the first entry holds
        the job that is next by deadline, or is stale.
        """
        while (first := self._sorted[0])[-1].head() > first[1]:
            self.append(self.popleft())

    def end_of_first(self) -> int:
        """Return the job id at which to stop taking jobs from the first entry, because another
        entry is next or this one ends.
        """
        (due_ms, _, _, entry), *second = self._sorted[:2]
        end: int = second[0][1] if second and second[0][0] == due_ms else entry.end
        return end

    def bisect(self, key: HeadKey, rank: Callable[[QueueEntry, int], HeadKey]) -> int:
        """Return the position of `key` by binary search. `rank` computes an entry's sort key from
        the entry and the job id under which it is sorted.
        """
        return bisect_left(self._sorted, key, key=lambda item: rank(item[-1], item[1]))

    def popleft(self) -> QueueEntry:
        first: QueueEntry = self._sorted.pop(0)[-1]
        return first

    def clear(self) -> None:
        self._sorted.clear()

    def __getitem__(self, at: int) -> QueueEntry:
        entry: QueueEntry = self._sorted[at][-1]
        return entry

    def __iter__(self) -> Iterator[QueueEntry]:
        return map(itemgetter(-1), self._sorted)

    def __len__(self) -> int:
        return len(self._sorted)


class RankedLane(Lane):
    """A `Lane` whose sort keys reflect aging and deadlines."""

    __slots__ = ("_blocked_jobs", "_head_level", "order")

    def __init__(
        self, queue: str, name: str, order: QueueOrdering, blocked_jobs: KeyBlockedJobs
    ) -> None:
        super().__init__(queue, name)
        self.order = order
        self._blocked_jobs = blocked_jobs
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
        return self._new_level(priority, cast("deque[QueueEntry]", DeadlineQueue(self.order)))

    def add(self, entry: JobEntry | QueueEntry) -> None:
        queue_entry = to_queue_entry(entry)
        if self.news is not None and not self._job_count:
            self.news.append(self)
        self._level_for(queue_entry.spec_row.spec.priority, queue_entry).append(queue_entry)
        self._job_count += queue_entry.live

    def add_all(self, priority: float, entries: Sequence[JobEntry | QueueEntry]) -> None:
        for entry in entries:
            self.add(entry)

    def insert(self, priority: int, returning: Sequence[QueueEntry]) -> None:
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

    def _rank(self, priority: float, entry: QueueEntry, job_id: int) -> HeadKey:
        due_ms = entry.run_at_ms
        if self.order.aging_ms:
            waited_ms = max(self._blocked_jobs.now_ms - due_ms, 0)
            priority = max(priority - waited_ms // self.order.aging_ms, min(priority, 1))
        return priority, self.order.sort_time_ms(entry) or due_ms, job_id

    def _ranks(self) -> list[tuple[HeadKey, deque[QueueEntry]]]:
        """Return the sort key of the first job of each level, with the entries of that level."""
        found = []
        for priority, entries in self.levels:
            while entries:
                if isinstance(entries, DeadlineQueue):
                    entries.refresh_first()
                entry = entries[0]
                if first := entry.head():
                    found.append((self._rank(priority, entry, first), entries))
                    break
                self._drop_first(entries)
        return found

    def head(self) -> HeadKey | None:
        best = min(self._ranks(), key=itemgetter(0), default=None)
        if best is None:
            return None
        self._head_level = best[1]
        return best[0]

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

    def take_any(self, count: int) -> Sequence[Job]:
        taken: list[Job] = []
        while len(taken) < count and (head := self.head()) is not None:
            taken += self.take(head[0], None, count - len(taken))
        return taken

    def next_ids(self, head: HeadKey, bound: HeadKey | None, count: int) -> Sequence[int]:
        return (head[2],)  # The next job may be in another level.

    def first_level(self, priority: float) -> deque[QueueEntry]:
        return self._head_level

    def position_of(self, priority: float, entries: deque[QueueEntry], job: Job) -> int:
        """Return how many entries of a priority level come before this job."""
        job_rank = self._rank(job.spec_row.spec.priority, job, job.id)
        if isinstance(entries, DeadlineQueue):
            return entries.bisect(job_rank, partial(self._rank, priority))
        return bisect_left(
            entries, job_rank, key=lambda entry: self._rank(priority, entry, entry.id)
        )


def reordered_lane(lane: Lane, order: QueueOrdering, blocked_jobs: KeyBlockedJobs) -> Lane:
    """Return a new lane with the same jobs in the given order."""
    new = new_lane(lane.queue, lane.name, order, blocked_jobs)
    for _, entries in lane.levels:
        for entry in entries:
            new.add(entry)
    return new


def new_lane(queue: str, name: str, order: QueueOrdering, blocked_jobs: KeyBlockedJobs) -> Lane:
    return (
        RankedLane(queue, name, order, blocked_jobs)
        if order != QueueOrdering()
        else Lane(queue, name)
    )
