"""One lane of the ready queues: a FIFO for each priority, of rows and of spans of blocks.

A row that is not READY any more is stale, and so is a span whose jobs are gone: it is dropped when
it reaches the head.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any, TypeVar, cast

from cluster.actors.dispatch.queues.taken import Run, Taken, joined, taken_of
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.storage.slices import EDGES_FACTOR, SLICE_JOBS_MIN
from cluster.machine.tables import Block, Job

T = TypeVar("T")
READY = lifecycle.READY
STALE_ROWS_MIN = 1_024  # below this a compaction is not worth it

HeadKey = tuple[float, int, int]  # priority, when it was due, id
MANY = EDGES_FACTOR * SLICE_JOBS_MIN
AHEAD = 0.5  # of its priority: whoever has begun goes before those that have not


class Span:
    """The jobs of a block, or of a part of it, that nobody took here, from the id `at` on. `left`
    counts them, and those that are gone but were not passed yet."""

    __slots__ = ("at", "block", "end", "left")

    def __init__(self, block: Block, part: range | None = None, live: int = 0) -> None:
        self.block = block
        self.at = part.start if part is not None else block.id
        self.end = part.stop if part is not None else block.end
        self.left = live if part is not None else block.live

    def head(self) -> int:
        """The next job's id, 0 if there is none."""
        first = self.block.next_live(self.at)
        return first if first < self.end else 0

    def take(self, count: int, below: int, *, is_of_many: bool = False) -> Sequence[Job]:
        """Remove up to `count` jobs with ids below `below`."""
        runs: list[Run] = []
        block, end, left = self.block, min(below, self.end), count
        while left and 0 < (first := self.head()) < end:
            until = block.next_gone(first, min(first + left, end))
            runs.append(Run(block, range(first, until)))
            left -= until - first
            self.at = until
        self.left -= count - left
        return taken_of(runs, is_of_many) if block.extra is None else [*Taken(runs)]

    def parts(self, key: Callable[[int], T]) -> Iterator[tuple[T, Span]]:
        """Its neighbours for which `key` tells the same, with what it tells."""
        for told, run in groupby([*self.block.ids_between(self.at, self.end)], key):
            ids = [*run]
            yield told, Span(self.block, range(ids[0], ids[-1] + 1), len(ids))

    def cut(self, job_id: int) -> Span | None:
        """Ends before this id from now on. Returns the rest, if that has a job."""
        block, first, end = self.block, self.block.next_live(job_id), self.end
        self.end, self.left = job_id, block.count(self.at, job_id)
        return Span(block, range(first, end), block.count(first, end)) if 0 < first < end else None


Entry = Job | Span


def moment_of(entry: Entry) -> tuple[int, int]:
    """What a level is in the order of."""
    if isinstance(entry, Job):
        return entry.run_at_ms, entry.id
    return entry.block.run_at_ms, entry.at


class Lane:
    """Ready jobs of one (queue, task name), a FIFO per priority; 1 is the most urgent."""

    __slots__ = ("_back", "_jobs", "key", "levels", "name", "news", "queue", "stale")

    def __init__(self, queue: str, name: str) -> None:
        self.key = queue, name
        self.queue = queue
        self.name = name
        self.levels: list[tuple[float, deque[Entry]]] = []
        self.stale = 0  # at most so many entries are stale
        self._back: set[int] = set()  # ids of those at the heads that were taken and came back
        self._jobs = 0
        self.news: list[Any] | None = None  # it joins these when it gets another first job

    def level(self, priority: float) -> deque[Entry]:
        for known, entries in self.levels:
            if known == priority:
                return entries
        entries = deque[Entry]()
        self.levels.append((priority, entries))
        self.levels.sort(key=lambda entry: entry[0])
        return entries

    def add(self, entry: Job | Block | Span) -> None:
        if isinstance(entry, Job):
            self._ending(entry.kind.spec.priority).append(entry)
            self._jobs += 1
        else:
            span = entry if isinstance(entry, Span) else Span(entry)
            self._ending(span.block.kind.spec.priority).append(span)
            self._jobs += span.left

    def enter(self, job: Job) -> bool:
        """A function goes on that had left to wait. False: it stands in line like all others."""
        self._ending(job.kind.spec.priority - AHEAD).append(job)
        self._jobs += 1
        return True

    @property
    def is_entered(self) -> bool:
        """Whether the first job is one that had begun."""
        head = self.head()
        return head is not None and head[0] % 1 > 0

    def _ending(self, priority: float) -> deque[Entry]:
        """A level that gets something behind all that it has."""
        entries = self.level(priority)
        if self.news is not None and not (entries and self._jobs):
            self.news.append(self)
        return entries

    def add_all(self, priority: int, entries: Sequence[Job | Block | Span]) -> None:
        """Many of one level. Rows are taken at once: nobody looks at each."""
        if set(map(type, entries)) == {Job}:
            self._ending(priority).extend(cast(Sequence[Job], entries))
            self._jobs += len(entries)
            return
        for entry in entries:
            self.add(entry)

    def insert(self, priority: int, returning: Sequence[Entry]) -> None:
        """Jobs of one level that were cancelled stand where they stood. The level is turned round
        once for all of them, as it may have a million entries."""
        entries, passed = self.level(priority), 0
        for entry in sorted(returning, key=moment_of):
            due_ms, job_id = moment = moment_of(entry)
            before = _count_before(entries, len(entries) - passed, moment)
            entries.rotate(-before)
            last = entries[-1] if before else None
            if isinstance(last, Span) and last.block.run_at_ms == due_ms and job_id < last.end:
                self._jobs -= last.left
                if (rest := last.cut(job_id)) is not None:
                    entries.appendleft(rest)
                self._jobs += last.left + (rest.left if rest is not None else 0)
            passed += before
            end = (due_ms, entry.end) if isinstance(entry, Span) else moment
            while (
                passed < len(entries) and moment_of(entries[0]) < end and not _is_ready(entries[0])
            ):
                self._drop_first(entries)  # what stood for the same jobs would be out of order
            entries.append(entry)
            passed += 1
            self._jobs += 1 if isinstance(entry, Job) else entry.left
        entries.rotate(passed)
        if self.news is not None:
            self.news.append(self)

    def has_later(self, priority: int, entry: Entry) -> bool:
        """Whether a job of this level would come after that one."""
        if not (entries := self.level(priority)):
            return False
        last = entries[-1]
        latest = (last.block.run_at_ms, last.end - 1) if isinstance(last, Span) else moment_of(last)
        return latest > moment_of(entry)

    def put_back(self, priority: float, jobs: Sequence[Job]) -> None:
        """Jobs of one level that were taken, in order, stand where they stood: at the front, but
        behind those that were taken before them and are back already."""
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
        """Whether the entry was put back earlier and starts before this job. Entries that were
        never taken are not passed, as there may be a million."""
        return (
            isinstance(entry, Job)
            and entry.id in self._back
            and (entry.run_at_ms, entry.id) < (job.run_at_ms, job.id)
        )

    def head(self) -> HeadKey | None:
        """The sort key of the next job. Drops stale entries before it."""
        for priority, entries in self.levels:
            while entries:
                entry = entries[0]
                if isinstance(entry, Job):
                    if entry.state == READY:
                        return priority, entry.run_at_ms, entry.id
                elif first := entry.head():
                    return priority, entry.block.run_at_ms, first
                self._drop_first(entries)
        return None

    def _drop_first(self, entries: deque[Entry]) -> None:
        entry = entries.popleft()
        self._jobs -= 1 if isinstance(entry, Job) else entry.left
        if self._back and isinstance(entry, Job):
            self._back.discard(entry.id)

    def take(self, priority: float, bound: HeadKey | None, count: int) -> Sequence[Job]:
        """Remove up to `count` jobs of one level, for as long as they come before `bound`."""
        taken: list[Sequence[Job]] = []
        rows: list[Job] = []  # behind these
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
                some = entry.take(
                    left, _below(priority, entry.block, bound), is_of_many=count >= MANY
                )
                taken += rows, some
                rows, left = [], left - len(some)
                self._jobs -= len(some)
                if entry.head():
                    break
            self._drop_first(entries)
        return joined(*taken, rows) if taken else rows

    def first_level(self, priority: float) -> deque[Entry]:
        """Where the job stands that `head` just found, of this priority."""
        return self.level(priority)

    def next_ids(self, head: HeadKey, bound: HeadKey | None, count: int) -> Sequence[int]:
        """The first job, which has this key, and those that `take` would take with it at most: all
        of one block."""
        entry = self.first_level(head[0])[0]
        if isinstance(entry, Job):
            return (entry.id,)
        end = min(head[2] + count, entry.end, _below(head[0], entry.block, bound))
        return range(head[2], entry.block.next_gone(head[2], end))

    def move_first(self, priority: float, end: int) -> Entry:
        """Remove the first entry of a level without looking at its jobs; of a span only what is
        before the id `end`."""
        entries = self.first_level(priority)
        first = entries[0]
        if isinstance(first, Job) or end >= first.end:
            self._drop_first(entries)
            return first
        part = Span(first.block, range(first.at, end), min(end - first.at, first.left))
        # Nobody knows which of them are gone, so both parts may count those: a lane that counts too
        # few would pass for empty.
        rest = min(first.end - end, first.left)
        self._jobs -= first.left - rest
        first.at, first.left = end, rest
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
        """`gone` jobs of one level are not ready any more: drop those at the head, and all others
        when they are the greater part, so that a head which nobody serves pins no memory."""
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
            if is_plain := set(map(type, entries)) <= {Job}:  # a million perhaps, without a call
                rows = cast(deque[Job], entries)
                ready = [row for row in rows if row.state == READY]
            else:
                ready = [entry for entry in entries if _is_ready(entry)]
            if back:
                self._back.update(e.id for e in ready if isinstance(e, Job) and e.id in back)
            entries.clear()
            entries.extend(ready)
            if is_plain:
                self._jobs += len(ready)
            else:
                self._jobs += sum(1 if isinstance(e, Job) else e.left for e in ready)

    def __len__(self) -> int:
        """How many jobs wait, stale ones included."""
        return self._jobs


def due_ms(lane: Lane) -> int | None:
    """When the first of these jobs was due, about. May be asked in any thread."""
    found: int | None = None
    for _, entries in list(lane.levels):
        with suppress(IndexError):  # none, or the last one was taken just now
            entry = entries[0]
            job = entry if isinstance(entry, Job) else entry.block
            if job.state == READY and (found is None or job.run_at_ms < found):
                found = job.run_at_ms
    return found


def _count_before(entries: deque[Entry], most: int, moment: tuple[int, int]) -> int:
    """Of the first so many. It looks near the front first, where a deque is quick."""
    end = 1
    while end < most and moment_of(entries[end - 1]) < moment:
        end *= 2
    return bisect_left(entries, moment, end // 2, min(end, most), key=moment_of)


def _is_ready(entry: Entry) -> bool:
    return entry.state == READY if isinstance(entry, Job) else entry.head() > 0


def _below(priority: float, block: Block, bound: HeadKey | None) -> int:
    """The id behind the last job of the block that comes before `bound`."""
    if bound is None or (priority, block.run_at_ms) < bound[:2]:
        return block.end
    return bound[2] if (priority, block.run_at_ms) == bound[:2] else 0
