"""Lets the ready queues and the dispatcher refer to many waiting jobs without a row for each.

A row per job would cost more than the assignment itself, and is rarely needed. A `QueueEntry`
stands for jobs that wait in a queue: it is a row or a `BlockSpan`. Jobs that the dispatcher has
taken are a `SequenceCounter[Job]`: a list or `TakenJobs`. Only this package tells these forms
apart.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate, chain, groupby, islice
from operator import attrgetter
from typing import NamedTuple, SupportsIndex, TypeGuard, overload

from cluster.machine.state import State
from cluster.machine.stored.jobs.lifecycle import READY, RUNNING
from cluster.machine.stored.jobs.storage.blocks import Block
from cluster.machine.stored.jobs.storage.rows import Job, JobExtra, SpecRow
from cluster.machine.stored.jobs.storage.slices import EDGES_FACTOR, SLICE_JOBS_MIN
from cluster.machine.stored.jobs.storage.table import JobEntry

HeadKey = tuple[float, int, int]  # The sort key of a ready job: priority, due time, id.
BULK_ASSIGN_MIN = SLICE_JOBS_MIN  # Fewer jobs for one worker are handled one by one.
NO_LAST_ID = 1 << 63
ROWS_AHEAD_MAX = 32  # The work is wasted for the rows after one that must wait for its key.
LARGE_BATCH_MIN = (
    EDGES_FACTOR * SLICE_JOBS_MIN
)  # In an assignment of this size, short runs stay lazy too.

_attempt_of = attrgetter("attempt")


class BlockSpan:
    """A ready queue's entry for the jobs of a block with ids in [`id`, `end`) that the dispatcher
    has not taken yet. `live` counts them, and may include jobs that have left the block."""

    __slots__ = ("block", "end", "id", "live")
    attempt = failures = started_ms = 0

    def __init__(self, block: Block, part: range | None = None, live: int = 0) -> None:
        self.block = block
        self.id = part.start if part is not None else block.id
        self.end = part.stop if part is not None else block.end
        self.live = live if part is not None else block.live

    @property
    def spec_row(self) -> SpecRow:
        return self.block.spec_row

    @property
    def state(self) -> int:
        return self.block.state

    @property
    def created_ms(self) -> int:
        return self.block.created_ms

    @property
    def run_at_ms(self) -> int:
        return self.block.run_at_ms

    @property
    def extra(self) -> JobExtra | None:
        return self.block.extra

    def ids(self) -> Iterator[int]:
        return self.block.ids_between(self.id, self.end)

    def count(self, end: int = 0) -> int:
        """Return the exact number of the span's jobs that are still in the block, optionally only
        those with ids below `end`."""
        block, end = self.block, end or self.end
        covers_block = self.id == block.id and end == block.end
        return block.live if covers_block else block.count(self.id, end)

    def next_ids(self, head: HeadKey, bound: HeadKey | None, count: int) -> range:
        """Return up to `count` consecutive job ids that start at `head` and come before `bound` in
        dispatch order. Both are sort keys: (priority, due time, id)."""
        priority, _, first = head
        end = min(first + count, self.end_before(priority, bound), self.end)
        return range(first, self.block.next_removed(first, end))

    def end_before(self, priority: float, bound: HeadKey | None) -> int:
        """Return the exclusive upper bound of the span's job ids that come before `bound` in
        dispatch order. `bound` is a sort key: (priority, due time, id)."""
        if bound is None or (priority, self.run_at_ms) < bound[:2]:
            return self.end
        return bound[2] if (priority, self.run_at_ms) == bound[:2] else 0

    def head(self) -> int:
        """Return the next job's id, 0 if there is none."""
        first = self.block.next_live(self.id)
        return first if first < self.end else 0

    def take(self, count: int, below: int, *, is_of_many: bool = False) -> Sequence[Job]:
        """Remove up to `count` jobs with ids below `below`."""
        runs: list[BlockRun] = []
        block, end, remaining = self.block, min(below, self.end), count
        while remaining and 0 < (first := self.head()) < end:
            until = block.next_removed(first, min(first + remaining, end))
            runs.append(BlockRun(block, range(first, until)))
            remaining -= until - first
            self.id = until
        self.live -= count - remaining
        return taken_of(runs, is_of_many) if block.extra is None else [*TakenJobs(runs)]

    def parts[T](self, key: Callable[[int], T]) -> Iterator[tuple[T, BlockSpan]]:
        """Split the span into runs of jobs with the same `key`. Yield each value with its run."""
        for value, run in groupby([*self.ids()], key):
            ids = [*run]
            yield value, BlockSpan(self.block, range(ids[0], ids[-1] + 1), len(ids))


# One or more ready jobs in a queue, with ids from `id` up to `end`. Code outside this package may
# also use `live`, `spec_row`, `state`, `attempt`, `created_ms`, `run_at_ms`, `started_ms`, `extra`,
# `failures`, `ids`, `head`, `count`, `parts` and `take`, which `BlockSpan` describes. An entry
# whose `head` is 0 is stale. An entry of one job may not record a `take`, so remove it from its
# queue first.
QueueEntry = Job | BlockSpan


def to_queue_entry(entry: JobEntry | QueueEntry) -> QueueEntry:
    """Convert a block to a `BlockSpan` for a ready queue. Return any other entry unchanged."""
    return BlockSpan(entry) if isinstance(entry, Block) else entry


def to_queue_entries(entries: Sequence[JobEntry | QueueEntry]) -> tuple[Sequence[QueueEntry], int]:
    """Convert blocks to spans. Return the queue entries and their total number of jobs."""
    if _are_rows(entries):
        return entries, len(entries)
    return [*map(to_queue_entry, entries)], sum([entry.live for entry in entries])


def without_stale(entries: Sequence[QueueEntry]) -> Sequence[QueueEntry]:
    if _are_rows(entries):  # Avoid a function call per row.
        return [row for row in entries if row.state == READY]
    return [entry for entry in entries if entry.head()]


def surely_none_in(by_job: Mapping[int, object], entries: Sequence[JobEntry | QueueEntry]) -> bool:
    """Return True if a quick check shows that none of the jobs is in the table `by_job`. False
    means unknown."""
    return _are_rows(entries) and by_job.keys().isdisjoint(map(attrgetter("id"), entries))


def surely_all_in(by_job: Mapping[int, object], entries: Sequence[JobEntry | QueueEntry]) -> bool:
    """Return True if a quick check shows that all the jobs are in `by_job`."""
    return _are_rows(entries) and not [row for row in entries if row.id not in by_job]


def _are_rows(entries: Sequence[object]) -> TypeGuard[Sequence[Job]]:
    return set(map(type, entries)) == {Job}


def sub_span(entry: QueueEntry, start: int, end: int) -> QueueEntry:
    """Return an entry for the ids from `start` up to `end`, which must lie within `entry`."""
    if isinstance(entry, Job):
        return entry
    return BlockSpan(entry.block, range(start, end), entry.block.count(start, end))


def split_off(entry: QueueEntry, end: int) -> QueueEntry:
    """Remove and return the jobs below `end`, where `entry.id < end < entry.end`."""
    assert isinstance(entry, BlockSpan)
    # It is unknown which jobs are gone, so both parts may overcount. An undercount would make the
    # queue look empty.
    front = BlockSpan(entry.block, range(entry.id, end), min(end - entry.id, entry.live))
    entry.id, entry.live = end, min(entry.end - end, entry.live)
    return front


def front_ids(
    entries: deque[QueueEntry], head: HeadKey, bound: HeadKey | None, count: int
) -> Sequence[int]:
    """Return the ids of up to `count` jobs that `take_front` takes first: those of the first span,
    or the first rows that share a due time. `head` is the first job, and sorts before `bound`."""
    if isinstance(first := entries[0], BlockSpan):
        return first.next_ids(head, bound, count)
    due_ms = first.run_at_ms
    last_id = bound[2] if bound is not None and bound[:2] == head[:2] else NO_LAST_ID
    ids: list[int] = []
    for row in islice(entries, min(count, ROWS_AHEAD_MAX)):
        if (
            type(row) is not Job
            or row.state != READY
            or row.run_at_ms != due_ms
            or row.id > last_id
        ):
            break
        ids.append(row.id)
    return ids


def jobs_before_retry(entries: deque[QueueEntry], count: int) -> int:
    """Return how many of the first `count` jobs surely precede a job that has failed before."""
    found = 0
    for entry in entries:
        if isinstance(entry, BlockSpan):
            found += entry.count(min(entry.id + count, entry.end))
        elif entry.state == READY:
            if entry.failures:
                return found
            found += 1
        if found >= count:
            break
    return count


def take_front(
    entries: deque[QueueEntry], count: int, priority: float, bound: HeadKey | None
) -> tuple[Sequence[Job], int, list[QueueEntry]]:
    """Take up to `count` jobs from a queue of one priority, while they sort before `bound`. Return
    the jobs, the amount by which the sum of `live` fell, and the entries that left the queue."""
    taken: list[Sequence[Job]] = []
    rows: list[Job] = []  # The rows that follow the jobs in `taken`.
    dropped: list[QueueEntry] = []
    remaining, removed = count, 0
    while entries and remaining > 0:
        entry = entries[0]
        if isinstance(entry, Job):
            if entry.state == READY:
                if bound is not None and (priority, entry.run_at_ms, entry.id) > bound:
                    break
                rows.append(entry)
                remaining -= 1
        else:
            span_jobs = entry.take(
                remaining, entry.end_before(priority, bound), is_of_many=count >= LARGE_BATCH_MIN
            )
            taken += rows, span_jobs
            rows, remaining = [], remaining - len(span_jobs)
            removed += len(span_jobs)
            if entry.head():
                break
        removed += entry.live
        dropped.append(entries.popleft())
    return concat_jobs(*taken, rows) if taken else rows, removed, dropped


def all_spans(state: State) -> Iterator[QueueEntry]:
    """Yield a `BlockSpan` for each block, which together cover the waiting jobs that have no
    row."""
    return map(BlockSpan, state.tables.jobs.blocks.values())


class BlockRun(NamedTuple):
    """Consecutive jobs of one block."""

    block: Block
    ids: range


class TakenJobs(Sequence[Job]):
    """Jobs that the dispatcher has taken from blocks to assign them, as a lazy sequence of rows.
    Iterating before the assignment builds the rows, which the jobs then keep. After the assignment,
    use `rows`."""

    __slots__ = ("_ends", "parts")

    def __init__(self, parts: Sequence[BlockRun]) -> None:
        self.parts = parts
        self._ends = [*accumulate([len(part.ids) for part in parts])]

    @property
    def runs(self) -> list[range]:
        """The id ranges of the jobs."""
        return [part.ids for part in self.parts]

    def __len__(self) -> int:
        return self._ends[-1] if self._ends else 0

    def __iter__(self) -> Iterator[Job]:
        return chain.from_iterable(part.block.materialise(part.ids) for part in self.parts)

    @overload
    def __getitem__(self, place: SupportsIndex) -> Job: ...
    @overload
    def __getitem__(self, place: slice) -> Sequence[Job]: ...
    def __getitem__(self, index: SupportsIndex | slice) -> Job | Sequence[Job]:
        if not isinstance(index, slice):
            (job,) = self[int(index) : int(index) + 1]
            return job
        start, stop, _ = index.indices(len(self))
        runs: list[BlockRun] = []
        part_index = bisect_right(self._ends, start)
        while start < stop:
            block, ids = self.parts[part_index]
            first = start - self._ends[part_index] + len(ids)
            part_ids = ids[first : first + stop - start]
            runs.append(BlockRun(block, part_ids))
            start += len(part_ids)
            part_index += 1
        return TakenJobs(runs)

    def ids(self) -> list[int]:
        return [*chain.from_iterable(self.runs)]

    def rows(self, state: State) -> list[Job]:
        """Return the jobs' rows, whether or not they have left their blocks. Jobs whose first
        attempt has ended may be missing."""
        found: list[Job] = []
        for block, ids in self.parts:
            if block.next_removed(ids.start, ids.stop) == ids.stop:
                found += block.materialise(ids)
                continue
            departed_rows, first_attempt = block.left or {}, state.first_attempt(ids.start)
            for job_id, current_row in zip(ids, state.tables.jobs.row_of_each(ids), strict=True):
                if (row := departed_rows.get(job_id)) is not None:
                    found.append(row)
                elif block.holds(job_id):
                    found += block.materialise((job_id,))
                elif (
                    current_row is not None
                    and current_row.attempt == first_attempt
                    and current_row.state == RUNNING
                ):
                    found.append(current_row)
        return found


def taken_of(runs: Sequence[BlockRun], is_large_batch: bool) -> Sequence[Job]:
    """Return ranges of jobs that the dispatcher has taken as a lazy `TakenJobs`, or as rows if the
    ranges are short. A single short range at the edge of a large batch stays lazy, because rows
    would force the whole batch into rows."""
    is_edge = is_large_batch and len(runs) == 1
    if not is_edge and sum([len(run.ids) for run in runs]) < SLICE_JOBS_MIN * len(runs):
        return [job for run in runs for job in run.block.materialise(run.ids)]
    for run in runs:
        run.block.reserved_below = max(run.block.reserved_below, run.ids.stop)
    return TakenJobs(runs)


def ids_of(jobs: Sequence[Job]) -> list[int]:
    return jobs.ids() if isinstance(jobs, TakenJobs) else [job.id for job in jobs]


def id_ranges(jobs: Sequence[Job]) -> list[range]:
    """Return the id ranges of jobs that the dispatcher has taken from blocks, for
    `JobTable.started_together`. Return [] if the jobs are a list of rows."""
    return jobs.runs if isinstance(jobs, TakenJobs) else []


def jobs_with_extra(jobs: Sequence[Job]) -> list[Job]:
    """Return the taken jobs that have an `extra`, without creating rows for the others."""
    return [] if isinstance(jobs, TakenJobs) else [job for job in jobs if job.extra is not None]


def has_started_before(jobs: Sequence[Job]) -> bool:
    """Return whether any of the taken jobs has had an attempt, without creating rows."""
    return not isinstance(jobs, TakenJobs) and any(map(_attempt_of, jobs))


def rows_of(jobs: Sequence[Job], state: State) -> Sequence[Job]:
    """Return the rows of any sequence of taken jobs. See `TakenJobs.rows`."""
    return jobs.rows(state) if isinstance(jobs, TakenJobs) else jobs


def concat_jobs(*parts: Sequence[Job]) -> Sequence[Job]:
    """Concatenate job sequences. The result is lazy only if all parts are."""
    if len(parts) == 1:
        return parts[0]
    non_empty = [part for part in parts if part]
    if len(non_empty) == 1:
        return non_empty[0]
    taken = [part for part in non_empty if isinstance(part, TakenJobs)]
    if len(taken) == len(non_empty):
        return TakenJobs([run for part in taken for run in part.parts])
    return [*chain.from_iterable(non_empty)]
