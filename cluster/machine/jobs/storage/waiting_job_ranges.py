"""Lets the ready queues and the dispatcher refer to many waiting jobs without a row for each.

A row per job would cost more than the assignment itself, and is rarely needed. A `Span` stands for
jobs that wait in a queue, and `TakenJobs` for jobs that the dispatcher has taken from it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, chain, groupby
from typing import NamedTuple, SupportsIndex, TypeVar, overload

from cluster.machine.jobs.lifecycle import RUNNING
from cluster.machine.jobs.storage.blocks import Block
from cluster.machine.jobs.storage.rows import Job, JobExtra, SpecRow
from cluster.machine.jobs.storage.slices import EDGES_FACTOR, SLICE_JOBS_MIN
from cluster.machine.state import State

T = TypeVar("T")
TOGETHER_MIN = SLICE_JOBS_MIN  # Fewer jobs for one worker are handled one by one.
MANY = EDGES_FACTOR * SLICE_JOBS_MIN  # In an assignment of this size, short runs stay lazy too.


class Span:
    """The untaken jobs of a block with ids from `at` up to `end`. `live` counts them, and may
    include jobs that are gone."""

    __slots__ = ("at", "block", "end", "live")

    def __init__(self, block: Block, part: range | None = None, live: int = 0) -> None:
        self.block = block
        self.at = part.start if part is not None else block.id
        self.end = part.stop if part is not None else block.end
        self.live = live if part is not None else block.live

    @property
    def id(self) -> int:
        """The id that all spans of one entry share."""
        return self.block.id

    @property
    def kind(self) -> SpecRow:
        return self.block.kind

    @property
    def state(self) -> int:
        return self.block.state

    @property
    def run_at_ms(self) -> int:
        return self.block.run_at_ms

    @property
    def extra(self) -> JobExtra | None:
        return self.block.extra

    @staticmethod
    def of(entry: Block | Span) -> Span:
        return entry if isinstance(entry, Span) else Span(entry)

    def ids(self) -> Iterator[int]:
        return self.block.ids_between(self.at, self.end)

    def count(self, end: int = 0) -> int:
        """Return exactly how many of the jobs are still there, or how many of those below `end`."""
        block, end = self.block, end or self.end
        covers_block = self.at == block.id and end == block.end
        return block.live if covers_block else block.count(self.at, end)

    def next_ids(self, first: int, end: int) -> range:
        """Return the consecutive ids from the head `first` on that are below `end`."""
        return range(first, self.block.next_gone(first, min(end, self.end)))

    def part(self, ids: range, live: int) -> Span:
        return Span(self.block, ids, live)

    def head(self) -> int:
        """Return the next job's id, 0 if there is none."""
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
        self.live -= count - left
        return taken_of(runs, is_of_many) if block.extra is None else [*TakenJobs(runs)]

    def parts(self, key: Callable[[int], T]) -> Iterator[tuple[T, Span]]:
        """Split the span into runs of jobs with the same `key`. Yield each value with its run."""
        for value, run in groupby([*self.ids()], key):
            ids = [*run]
            yield value, Span(self.block, range(ids[0], ids[-1] + 1), len(ids))

    def cut(self, job_id: int) -> Span | None:
        """Shorten the span to end before `job_id`. Return the remainder, or None if it has no
        job."""
        block, first, end = self.block, self.block.next_live(job_id), self.end
        self.end, self.live = job_id, block.count(self.at, job_id)
        return Span(block, range(first, end), block.count(first, end)) if 0 < first < end else None


def all_spans(state: State) -> Iterator[Span]:
    """Iterate over the live jobs that `JobTable.all_rows` leaves out."""
    return map(Span, state.tables.jobs.blocks.values())


class Run(NamedTuple):
    """Consecutive jobs of one block."""

    block: Block
    ids: range


class TakenJobs(Sequence[Job]):
    """A lazy sequence of taken jobs. Iterating before the assignment materialises their rows, which
    the jobs then keep. After the assignment, use `rows`."""

    __slots__ = ("_ends", "parts")

    def __init__(self, parts: Sequence[Run]) -> None:
        self.parts = parts
        self._ends = [*accumulate([len(part.ids) for part in parts])]

    @property
    def runs(self) -> list[range]:
        """The id ranges of the jobs."""
        return [part.ids for part in self.parts]

    def __len__(self) -> int:
        return self._ends[-1] if self._ends else 0

    def __iter__(self) -> Iterator[Job]:
        return chain.from_iterable(part.block.show(part.ids) for part in self.parts)

    @overload
    def __getitem__(self, place: SupportsIndex) -> Job: ...
    @overload
    def __getitem__(self, place: slice) -> Sequence[Job]: ...
    def __getitem__(self, place: SupportsIndex | slice) -> Job | Sequence[Job]:
        if not isinstance(place, slice):
            (job,) = self[int(place) : int(place) + 1]
            return job
        start, stop, _ = place.indices(len(self))
        found: list[Run] = []
        at = bisect_right(self._ends, start)
        while start < stop:
            block, ids = self.parts[at]
            first = start - self._ends[at] + len(ids)
            some = ids[first : first + stop - start]
            found.append(Run(block, some))
            start += len(some)
            at += 1
        return TakenJobs(found)

    def ids(self) -> list[int]:
        return [*chain.from_iterable(self.runs)]

    def rows(self, state: State) -> list[Job]:
        """Return the jobs' rows, whether or not they have left their blocks. Jobs whose first
        attempt has ended may be missing."""
        found: list[Job] = []
        for block, ids in self.parts:
            if block.next_gone(ids.start, ids.stop) == ids.stop:
                found += block.show(ids)
                continue
            left, first = block.left or {}, state.first_attempt(ids.start)
            for job_id, now in zip(ids, state.tables.jobs.row_of_each(ids), strict=True):
                if (row := left.get(job_id)) is not None:
                    found.append(row)
                elif block.holds(job_id):
                    found += block.show((job_id,))
                elif now is not None and now.attempt == first and now.state == RUNNING:
                    found.append(now)
        return found


def taken_of(runs: Sequence[Run], is_of_many: bool) -> Sequence[Job]:
    """Return the runs as a lazy `TakenJobs`, or as rows if they are short. A single short run at
    the edge of a large batch stays lazy, because rows would force the whole batch into rows."""
    is_edge = is_of_many and len(runs) == 1
    if not is_edge and sum([len(run.ids) for run in runs]) < SLICE_JOBS_MIN * len(runs):
        return [job for run in runs for job in run.block.show(run.ids)]
    for run in runs:
        run.block.lent = max(run.block.lent, run.ids.stop)
    return TakenJobs(runs)


def ids_of(jobs: Sequence[Job]) -> list[int]:
    return jobs.ids() if isinstance(jobs, TakenJobs) else [job.id for job in jobs]


def rows_of(jobs: Sequence[Job], state: State) -> Sequence[Job]:
    """Return the rows of any sequence of taken jobs. See `TakenJobs.rows`."""
    return jobs.rows(state) if isinstance(jobs, TakenJobs) else jobs


def joined(*parts: Sequence[Job]) -> Sequence[Job]:
    """Concatenate job sequences. The result is lazy only if all parts are."""
    if len(parts) == 1:
        return parts[0]
    some = [part for part in parts if part]
    if len(some) == 1:
        return some[0]
    taken = [part for part in some if isinstance(part, TakenJobs)]
    if len(taken) == len(some):
        return TakenJobs([run for part in taken for run in part.parts])
    return [*chain.from_iterable(some)]
