"""One lane of the ready queues, with a FIFO of entries for each priority.

An entry none of whose jobs is still ready is stale. It is dropped when it reaches the head.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from itertools import filterfalse
from operator import attrgetter

from cluster.machine.reducers.jobs.storage.waiting_job_ranges import (
    HeadKey,
    QueueEntry,
    front_ids,
    jobs_before_retry,
    split_off,
    sub_span,
    take_front,
    to_queue_entries,
    to_queue_entry,
    without_stale,
)
from cluster.machine.reducers.limits.assignment_checks import Exemptions
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.rows import PRIORITY_MIN
from cluster.machine.tables import Job, JobEntry
lazy from cluster.actors.dispatch.queues.blocked_lines import Gate
lazy from cluster.actors.dispatch.queues.claims import Claim
lazy from cluster.actors.dispatch.queues.keyed_lane import KeyedLane

READY = lifecycle.READY
ENTRIES_READ_MAX = 50_000
STALE_ROWS_MIN = 1_024  # below this a compaction is not worth it

RESUME_PRIORITY_BOOST = (
    0.5  # Subtracted from the priority of a resuming function, so that it goes before new jobs.
)
FIRST_LEVEL = PRIORITY_MIN - RESUME_PRIORITY_BOOST

_started_ms_of = attrgetter("started_ms")


def due_key_of(entry: QueueEntry) -> tuple[int, int]:
    """Return the entry's sort key within a level: (due time, job id)."""
    return entry.run_at_ms, entry.id


class Ranked:
    """An item of heaps. Only the heap entries with its current `stamp` are valid."""

    __slots__ = ("stamp",)
    stamp: int

    def __lt__(self, other: object) -> bool:
        return False  # Entries with equal ranks may be in any order.


class Line(Ranked):
    """Ready jobs that fit the same workers, and start one after the other."""

    __slots__ = ("claim", "gate", "key", "keyed", "share_value", "wants")
    exemptions: Exemptions | None = None  # See `ResumingLine` and `ExemptLine`.

    def __init__(self, key: tuple[str, str], keyed: KeyedLane | None) -> None:
        self.stamp = 0
        self.key = key
        self.keyed = keyed  # The lane that this line is a part of.
        self.wants: Wants | None = keyed.wants if keyed is not None else None
        self.share_value = ""  # The key value that a fair queue charges for the line's jobs.
        self.gate: Gate | None = None  # What has blocked the line last.
        self.claim: Claim | None = None  # Set if it has had to wait since its last start.

    @property
    def queue(self) -> str:
        return self.key[0]

    @property
    def name(self) -> str:
        return self.key[1]

    def head(self) -> HeadKey | None:
        raise NotImplementedError

    def take(self, priority: float, bound: HeadKey | None, count: int) -> Sequence[Job]:
        raise NotImplementedError

    def count_before_retry(self, priority: float, count: int) -> int:
        """Return how many of the next `count` jobs surely come before the first job that has
        failed before. `head` must have just found the first job."""
        raise NotImplementedError

    def __len__(self) -> int:
        raise NotImplementedError


class Lane(Line):
    """Ready jobs of one (queue, task name), a FIFO per priority; 1 is the most urgent."""

    __slots__ = ("_job_count", "_requeued", "levels", "news", "stale")

    def __init__(self, queue: str, name: str) -> None:
        super().__init__((queue, name), None)
        self.levels: list[tuple[float, deque[QueueEntry]]] = []
        self.stale = 0  # An upper bound of the stale entries.
        self._requeued: set[int] = set()  # The `id()` of each entry that was put back at the front.
        self._job_count = 0
        self.news: list[Line] | None = None  # See `LaneContext.changed`.

    def level(self, priority: float) -> deque[QueueEntry]:
        for level_priority, entries in self.levels:
            if level_priority == priority:
                return entries
        entries = deque[QueueEntry]()
        self.levels.append((priority, entries))
        self.levels.sort(key=lambda entry: entry[0])
        return entries

    def add(self, entry: JobEntry | QueueEntry) -> None:
        queue_entry = to_queue_entry(entry)
        self._level_to_append(queue_entry.spec_row.spec.priority).append(queue_entry)
        self._job_count += queue_entry.live

    def add_resuming(self, job: QueueEntry) -> bool:
        """Add a resuming durable function ahead of new jobs. Return False if the lane cannot do
        that."""
        self._level_to_append(job.spec_row.spec.priority - RESUME_PRIORITY_BOOST).append(job)
        self._job_count += 1
        return True

    def add_first(self, entry: QueueEntry) -> None:
        """Add an entry of the top priority ahead of the other jobs of that priority."""
        self._level_to_append(FIRST_LEVEL).append(entry)
        self._job_count += entry.live

    def _level_to_append(self, priority: float) -> deque[QueueEntry]:
        """Return a level to append to, and report the lane as changed if the level is empty."""
        entries = self.level(priority)
        if self.news is not None and not (entries and self._job_count):
            self.news.append(self)
        return entries

    def add_all(self, priority: float, entries: Sequence[JobEntry | QueueEntry]) -> None:
        """Append many entries of one priority."""
        added, jobs = to_queue_entries(entries)
        self._level_to_append(priority).extend(added)
        self._job_count += jobs

    def insert(self, priority: float, returning: Sequence[QueueEntry]) -> None:
        """Insert restored jobs of one priority at their old positions. The level is rotated only
        once for all of them, because it may have a million entries."""
        entries, passed = self.level(priority), 0
        for entry in sorted(returning, key=due_key_of):
            due_ms, job_id = due_key = due_key_of(entry)
            before = _count_before(entries, len(entries) - passed, due_key)
            entries.rotate(-before)
            last = entries[-1] if before else None
            if last is not None and last.run_at_ms == due_ms and job_id < last.end:
                entries[-1] = sub_span(last, last.id, job_id)  # The job belongs inside `last`.
                rest = sub_span(last, job_id, last.end)
                if rest.live:
                    entries.appendleft(sub_span(rest, rest.head(), rest.end))
                self._job_count += entries[-1].live + rest.live - last.live
            passed += before
            end = due_ms, entry.end
            while passed < len(entries) and due_key_of(entries[0]) < end and not entries[0].head():
                self._drop_first(entries)  # Stale entries for the same jobs would be out of order.
            entries.append(entry)
            passed += 1
            self._job_count += entry.live
        entries.rotate(passed)
        if self.news is not None:
            self.news.append(self)

    def has_later(self, priority: int, entry: QueueEntry) -> bool:
        """Return whether this level has a job that sorts after `entry`."""
        if not (entries := self.level(priority)):
            return False
        last = entries[-1]
        return (last.run_at_ms, last.end - 1) > due_key_of(entry)

    def put_back(self, priority: float, jobs: Sequence[Job]) -> None:
        """Put taken jobs of one priority, given in order, back at the front. They go behind earlier
        jobs that were already put back."""
        entries, requeued = self.level(priority), self._requeued
        ahead: list[QueueEntry] = []
        for job in jobs:
            while entries and requeued and self._is_requeued_before(entries[0], job):
                ahead.append(entries.popleft())
            ahead.append(job)
        entries.extendleft(reversed(ahead))
        if self.news is not None:
            self.news.append(self)
        requeued.update(map(id, jobs))
        self._job_count += len(jobs)

    def _is_requeued_before(self, entry: QueueEntry, job: Job) -> bool:
        """Return whether the entry was put back earlier and starts before this job. Entries that
        were never taken are not passed, as there may be a million."""
        return id(entry) in self._requeued and (entry.run_at_ms, entry.id) < (job.run_at_ms, job.id)

    def head(self) -> HeadKey | None:
        """Return the sort key of the next job. Drops stale entries before it."""
        for priority, entries in self.levels:
            while entries:
                entry = entries[0]
                if first := entry.head():
                    return priority, entry.run_at_ms, first
                self._drop_first(entries)
        return None

    def _drop_first(self, entries: deque[QueueEntry]) -> None:
        entry = entries.popleft()
        self._job_count -= entry.live
        if self._requeued:
            self._requeued.discard(id(entry))

    def take(self, priority: float, bound: HeadKey | None, count: int) -> Sequence[Job]:
        """Remove up to `count` jobs of one level, for as long as they come before `bound`."""
        jobs, removed, dropped = take_front(self.level(priority), count, priority, bound)
        self._job_count -= removed
        if self._requeued:
            self._requeued.difference_update(map(id, dropped))
        return jobs

    def count_before_retry(self, priority: float, count: int) -> int:
        return jobs_before_retry(self.first_level(priority), count)

    def first_level(self, priority: float) -> deque[QueueEntry]:
        """Return the level that holds the job that `head` just found."""
        return self.level(priority)

    def next_ids(self, head: HeadKey, bound: HeadKey | None, count: int) -> Sequence[int]:
        """Return the ids of the first job, `head`, and of some jobs that `take` would take
        next."""
        return front_ids(self.first_level(head[0]), head, bound, count)

    def move_first(self, priority: float, end: int) -> QueueEntry:
        """Remove and return those jobs of a level's first entry whose ids are below `end`."""
        entries = self.first_level(priority)
        first = entries[0]
        if end >= first.end:
            self._drop_first(entries)
            return first
        self._job_count -= first.live
        part = split_off(first, end)
        self._job_count += first.live
        return part

    def move_new_jobs(self, other: Lane) -> None:
        """Append to `other` the jobs that have never started. Retries join a level at its end, so
        this reads only that. Reading millions of entries would cost the node its leadership."""
        kept: list[tuple[float, list[QueueEntry]]] = []
        for priority, entries in self.levels:
            if isinstance(entries, deque) and len(entries) > ENTRIES_READ_MAX:
                last = [entries.pop() for _ in range(ENTRIES_READ_MAX)][::-1]
            else:
                last = [*entries]
                entries.clear()
            started = [*filter(_started_ms_of, last)]
            entries.extend(filterfalse(_started_ms_of, last))
            self._job_count -= sum([entry.live for entry in started])
            kept.append((priority, started))
        requeued = self._requeued
        self.move_all(other)
        for priority, started in kept:
            self.add_all(priority, started)
            self._requeued |= requeued.intersection(map(id, started))

    def move_all(self, other: Lane) -> None:
        """Append all jobs to `other`."""
        has_same_order = getattr(self, "order", None) == getattr(other, "order", None)
        total = len(other) + len(self)
        for priority, entries in self.levels:
            if has_same_order and isinstance(entries, deque):
                other._level_to_append(priority).extend(entries)
            else:  # The entries may have to be sorted by deadline.
                other.add_all(priority, [*entries])
            entries.clear()
        other._job_count = total
        self._job_count = 0
        self._requeued = set()
        if self.news is not None:
            self.news.append(self)

    def trim(self, removed_count: int) -> None:
        """Record that `removed_count` jobs are no longer ready, and drop stale entries at the head.
        Compact the lane when most of it is stale, so that an unserved lane pins no memory."""
        for _, entries in self.levels:
            while entries and not entries[0].head():
                self._drop_first(entries)
        self.stale += removed_count
        if self.stale > STALE_ROWS_MIN and self.stale > len(self) // 2:
            self.compact()

    def compact(self) -> None:
        self.stale = self._job_count = 0
        requeued, self._requeued = self._requeued, set()
        for _, entries in self.levels:
            ready, jobs = to_queue_entries(without_stale(entries))
            if requeued:
                self._requeued.update(requeued.intersection(map(id, ready)))
            entries.clear()
            entries.extend(ready)
            self._job_count += jobs

    def __len__(self) -> int:
        """Return how many jobs wait, stale ones included."""
        return self._job_count

    def clear(self) -> None:
        self.levels = []
        self._job_count = 0

    def due_ms(self) -> int | None:
        """Return the approximate due time of the oldest job. Safe to call from any thread."""
        found: int | None = None
        for _, entries in list(self.levels):
            with suppress(IndexError):  # The level is empty, or has just become empty.
                job = entries[0]
                if job.state == READY and (found is None or job.run_at_ms < found):
                    found = job.run_at_ms
        return found


def _count_before(entries: deque[QueueEntry], entries_max: int, due_key: tuple[int, int]) -> int:
    """Count those of the first `entries_max` entries that sort before `due_key`. The search starts
    at the front, where indexing a deque is fast."""
    end = 1
    while end < entries_max and due_key_of(entries[end - 1]) < due_key:
        end *= 2
    return bisect_left(entries, due_key, end // 2, min(end, entries_max), key=due_key_of)
