"""Represents taken jobs as id ranges in their blocks. A row per job would cost more than the
assignment itself, and is rarely needed."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, chain
from typing import NamedTuple, SupportsIndex, overload

from cluster.machine.jobs.lifecycle import RUNNING
from cluster.machine.jobs.storage.slices import SLICE_JOBS_MIN
from cluster.machine.state import State
from cluster.machine.tables import Block, Job


class Run(NamedTuple):
    """Consecutive jobs of a block that has no `extra`."""

    block: Block
    ids: range


class Taken(Sequence[Job]):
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
        return Taken(found)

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
    """Return the runs as a lazy `Taken`, or as rows if they are short. A single short run at the
    edge of a large batch stays lazy, because rows would force the whole batch into rows."""
    is_edge = is_of_many and len(runs) == 1
    if not is_edge and sum([len(run.ids) for run in runs]) < SLICE_JOBS_MIN * len(runs):
        return [job for run in runs for job in run.block.show(run.ids)]
    for run in runs:
        run.block.lent = max(run.block.lent, run.ids.stop)
    return Taken(runs)


def ids_of(jobs: Sequence[Job]) -> list[int]:
    return jobs.ids() if isinstance(jobs, Taken) else [job.id for job in jobs]


def rows_of(jobs: Sequence[Job], state: State) -> Sequence[Job]:
    """Return the rows of any sequence of taken jobs. See `Taken.rows`."""
    return jobs.rows(state) if isinstance(jobs, Taken) else jobs


def joined(*parts: Sequence[Job]) -> Sequence[Job]:
    """Concatenate job sequences. The result is lazy only if all parts are."""
    if len(parts) == 1:
        return parts[0]
    some = [part for part in parts if part]
    if len(some) == 1:
        return some[0]
    taken = [part for part in some if isinstance(part, Taken)]
    if len(taken) == len(some):
        return Taken([run for part in taken for run in part.parts])
    return [*chain.from_iterable(some)]
