"""One lane of the ready queues, with a FIFO of jobs and spans of jobs for each priority.

A row that is no longer READY, or a span whose jobs are gone, is stale. It is dropped when it
reaches the head.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, cast

from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.storage.waiting_job_ranges import MANY, Span, joined
from cluster.machine.tables import Job, JobEntry

READY = lifecycle.READY
STALE_ROWS_MIN = 1_024  # below this a compaction is not worth it

HeadKey = tuple[float, int, int]  # priority, when it was due, id
AHEAD = 0.5  # Subtracted from the priority of a resuming function, so that it goes before new jobs.


Entry = Job | Span


def due_key_of(entry: Entry) -> tuple[int, int]:
    """Return the entry's sort key within a level: (due time, job id)."""
    return entry.run_at_ms, entry.id if isinstance(entry, Job) else entry.at


class Lane:
    """Ready jobs of one (queue, task name), a FIFO per priority; 1 is the most urgent."""

    __slots__ = ("_back", "_jobs", "key", "levels", "name", "news", "queue", "stale")

    def __init__(self, queue: str, name: str) -> None:
        self.key = queue, name
        self.queue = queue
        self.name = name
        self.levels: list[tuple[float, deque[Entry]]] = []
        self.stale = 0  # An upper bound of the stale entries.
        self._back: set[int] = set()  # The ids of jobs that were taken and put back at the front.
        self._jobs = 0
        self.news: list[Any] | None = None  # The lane adds itself here when its first job changes.

    def level(self, priority: float) -> deque[Entry]:
        for known, entries in self.levels:
            if known == priority:
                return entries
        entries = deque[Entry]()
        self.levels.append((priority, entries))
        self.levels.sort(key=lambda entry: entry[0])
        return entries

    def add(self, entry: JobEntry | Span) -> None:
        some = entry if isinstance(entry, Job) else Span.of(entry)
        self._ending(some.kind.spec.priority).append(some)
        self._jobs += some.live

    def enter(self, job: Job) -> bool:
        """Add a resuming durable function ahead of new jobs. Return False if the lane cannot do
        that."""
        self._ending(job.kind.spec.priority - AHEAD).append(job)
        self._jobs += 1
        return True

    @property
    def is_entered(self) -> bool:
        """Whether the first job is a resuming durable function."""
        head = self.head()
        return head is not None and head[0] % 1 > 0

    def _ending(self, priority: float) -> deque[Entry]:
        """Return a level to append to, and report the lane as changed if the level is empty."""
        entries = self.level(priority)
        if self.news is not None and not (entries and self._jobs):
            self.news.append(self)
        return entries

    def add_all(self, priority: int, entries: Sequence[JobEntry | Span]) -> None:
        """Append many entries of one priority. Rows are added in bulk."""
        if set(map(type, entries)) == {Job}:
            self._ending(priority).extend(cast(Sequence[Job], entries))
            self._jobs += len(entries)
            return
        for entry in entries:
            self.add(entry)

    def insert(self, priority: int, returning: Sequence[Entry]) -> None:
        """Insert restored jobs of one priority at their old positions. The level is rotated only
        once for all of them, because it may have a million entries."""
        entries, passed = self.level(priority), 0
        for entry in sorted(returning, key=due_key_of):
            due_ms, job_id = due_key = due_key_of(entry)
            before = _count_before(entries, len(entries) - passed, due_key)
            entries.rotate(-before)
            last = entries[-1] if before else None
            if isinstance(last, Span) and last.run_at_ms == due_ms and job_id < last.end:
                self._jobs -= last.live
                if (rest := last.cut(job_id)) is not None:
                    entries.appendleft(rest)
                self._jobs += last.live + (rest.live if rest is not None else 0)
            passed += before
            end = (due_ms, entry.end) if isinstance(entry, Span) else due_key
            while (
                passed < len(entries) and due_key_of(entries[0]) < end and not _is_ready(entries[0])
            ):
                self._drop_first(entries)  # Stale entries for the same jobs would be out of order.
            entries.append(entry)
            passed += 1
            self._jobs += entry.live
        entries.rotate(passed)
        if self.news is not None:
            self.news.append(self)

    def has_later(self, priority: int, entry: Entry) -> bool:
        """Return whether this level has a job that sorts after `entry`."""
        if not (entries := self.level(priority)):
            return False
        last = entries[-1]
        latest = (last.run_at_ms, last.end - 1) if isinstance(last, Span) else due_key_of(last)
        return latest > due_key_of(entry)

    def put_back(self, priority: float, jobs: Sequence[Job]) -> None:
        """Put taken jobs of one priority, given in order, back at the front. They go behind earlier
        jobs that were already put back."""
        entries, back = self.level(priority), self._back
        ahead: list[Entry] = []
        for job in jobs:
            while entries and back and self._is_back_before(entries[0], job):
                ahead.append(entries.popleft())
            ahead.append(job)
        entries.extendleft(reversed(ahead))
        if self.news is not None:
            self.news.append(self)
        back.update(job.id for job in jobs)
        self._jobs += len(jobs)

    def _is_back_before(self, entry: Entry, job: Job) -> bool:
        """Return whether the entry was put back earlier and starts before this job. Entries that
        were never taken are not passed, as there may be a million."""
        return (
            isinstance(entry, Job)
            and entry.id in self._back
            and (entry.run_at_ms, entry.id) < (job.run_at_ms, job.id)
        )

    def head(self) -> HeadKey | None:
        """Return the sort key of the next job. Drops stale entries before it."""
        for priority, entries in self.levels:
            while entries:
                entry = entries[0]
                if isinstance(entry, Job):
                    if entry.state == READY:
                        return priority, entry.run_at_ms, entry.id
                elif first := entry.head():
                    return priority, entry.run_at_ms, first
                self._drop_first(entries)
        return None

    def _drop_first(self, entries: deque[Entry]) -> None:
        entry = entries.popleft()
        self._jobs -= entry.live
        if self._back and isinstance(entry, Job):
            self._back.discard(entry.id)

    def take(self, priority: float, bound: HeadKey | None, count: int) -> Sequence[Job]:
        """Remove up to `count` jobs of one level, for as long as they come before `bound`."""
        taken: list[Sequence[Job]] = []
        rows: list[Job] = []  # The rows that follow the jobs in `taken`.
        entries, left = self.level(priority), count
        while entries and left > 0:
            entry = entries[0]
            if isinstance(entry, Job):
                if entry.state == READY:
                    if bound is not None and (priority, entry.run_at_ms, entry.id) > bound:
                        break
                    rows.append(entry)
                    left -= 1
            else:
                some = entry.take(left, _below(priority, entry, bound), is_of_many=count >= MANY)
                taken += rows, some
                rows, left = [], left - len(some)
                self._jobs -= len(some)
                if entry.head():
                    break
            self._drop_first(entries)
        return joined(*taken, rows) if taken else rows

    def first_level(self, priority: float) -> deque[Entry]:
        """Return the level that holds the job that `head` just found."""
        return self.level(priority)

    def next_ids(self, head: HeadKey, bound: HeadKey | None, count: int) -> Sequence[int]:
        """Return the ids of the first job, `head`, and of the jobs in its span that `take` would
        take with it."""
        entry = self.first_level(head[0])[0]
        if isinstance(entry, Job):
            return (entry.id,)
        return entry.next_ids(head[2], min(head[2] + count, _below(head[0], entry, bound)))

    def move_first(self, priority: float, end: int) -> Entry:
        """Remove and return a level's first entry. From a span, remove only the ids below `end`."""
        entries = self.first_level(priority)
        first = entries[0]
        if isinstance(first, Job) or end >= first.end:
            self._drop_first(entries)
            return first
        part = first.part(range(first.at, end), min(end - first.at, first.live))
        # It is unknown which jobs are gone, so both parts may overcount. An undercount would make
        # the lane look empty.
        rest = min(first.end - end, first.live)
        self._jobs -= first.live - rest
        first.at, first.live = end, rest
        return part

    def take_any(self, count: int) -> Sequence[Job]:
        """Remove up to `count` jobs, most urgent first, then longest due."""
        taken: list[Sequence[Job]] = []
        for priority, entries in self.levels:
            if entries and count > 0:
                taken.append(self.take(priority, None, count))
                count -= len(taken[-1])
        return joined(*taken)

    def trim(self, priority: int, gone: int) -> None:
        """Record that `gone` jobs of one priority are no longer ready, and drop stale entries at
        the head. Compact the lane when most of it is stale, so that an unserved lane pins no
        memory."""
        for known, entries in self.levels:
            if known in (priority, priority - AHEAD):
                while entries and not _is_ready(entries[0]):
                    self._drop_first(entries)
        self.stale += gone
        if self.stale > STALE_ROWS_MIN and self.stale > len(self) // 2:
            self.compact()

    def compact(self) -> None:
        self.stale = self._jobs = 0
        back, self._back = self._back, set()
        for _, entries in self.levels:
            ready: list[Entry]
            if is_plain := set(map(type, entries)) <= {Job}:  # Avoid a function call per row.
                rows = cast(deque[Job], entries)
                ready = [row for row in rows if row.state == READY]
            else:
                ready = [entry for entry in entries if _is_ready(entry)]
            if back:
                self._back.update(e.id for e in ready if isinstance(e, Job) and e.id in back)
            entries.clear()
            entries.extend(ready)
            self._jobs += len(ready) if is_plain else sum(e.live for e in ready)

    def __len__(self) -> int:
        """Return how many jobs wait, stale ones included."""
        return self._jobs


def due_ms(lane: Lane) -> int | None:
    """Return the approximate due time of the lane's oldest job. Safe to call from any thread."""
    found: int | None = None
    for _, entries in list(lane.levels):
        with suppress(IndexError):  # The level is empty, or has just become empty.
            job = entries[0]
            if job.state == READY and (found is None or job.run_at_ms < found):
                found = job.run_at_ms
    return found


def _count_before(entries: deque[Entry], most: int, due_key: tuple[int, int]) -> int:
    """Count those of the first `most` entries that sort before `due_key`. The search starts at the
    front, where indexing a deque is fast."""
    end = 1
    while end < most and due_key_of(entries[end - 1]) < due_key:
        end *= 2
    return bisect_left(entries, due_key, end // 2, min(end, most), key=due_key_of)


def _is_ready(entry: Entry) -> bool:
    return entry.state == READY if isinstance(entry, Job) else entry.head() > 0


def _below(priority: float, span: Span, bound: HeadKey | None) -> int:
    """Return the exclusive upper bound of the span's job ids that sort before `bound`."""
    if bound is None or (priority, span.run_at_ms) < bound[:2]:
        return span.end
    return bound[2] if (priority, span.run_at_ms) == bound[:2] else 0
