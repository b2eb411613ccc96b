"""Maps job ids to rows in many small dicts, because resizing one huge dict blocks the event
loop."""

from collections.abc import Iterable, Iterator, Mapping, Sequence, ValuesView
from itertools import chain, groupby
from operator import is_
from typing import Any

from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.jobs.storage.slices import PACK_FACTOR, Slice, are_consecutive

PAGE_BITS = 16  # 65,536 ids: such a dict grows within 3 ms
NO_PAGE: Mapping[int, Job] = {}


class PagedJobMap(Mapping[int, Job]):
    """A mapping from job id to row, split into pages by id. Bulk operations use a page directly to
    avoid a call per job. Iteration goes page by page, in insertion order."""

    __slots__ = ("_count", "pages")

    def __init__(self) -> None:
        self.pages: dict[int, dict[int, Job]] = {}  # by id >> PAGE_BITS; none is empty
        self._count = 0

    @property
    def by_number(self) -> dict[int, dict[int, Job]]:
        return self.pages

    def __len__(self) -> int:
        return self._count

    def __contains__(self, job_id: object) -> bool:
        return isinstance(job_id, int) and job_id in self.page_of(job_id)

    def __getitem__(self, job_id: int) -> Job:
        return self.page_of(job_id)[job_id]

    def __iter__(self) -> Iterator[int]:
        return chain.from_iterable(self.by_number.values())

    def __reversed__(self) -> Iterator[int]:
        return chain.from_iterable(map(reversed, reversed(self.by_number.values())))

    def values(self) -> ValuesView[Job]:
        return _Values(self)

    def page_of(self, job_id: int) -> Mapping[int, Job]:
        """Return the page that would contain this job."""
        return self.pages.get(job_id >> PAGE_BITS, NO_PAGE)

    def has_any(self, ids: range) -> bool:
        numbers = range(ids[0] >> PAGE_BITS, (ids[-1] >> PAGE_BITS) + 1)
        return not all(self.pages.get(number, NO_PAGE).keys().isdisjoint(ids) for number in numbers)

    def is_disjoint(self, other: PagedJobMap) -> bool:
        """Return whether the two collections have no job in common."""
        return all(
            page.keys().isdisjoint(other.by_number.get(number, ()))
            for number, page in self.by_number.items()
        )

    def put(self, job: Job) -> None:
        """Insert or replace a job's row."""
        job_id = job.id
        page = self.pages.get(job_id >> PAGE_BITS)
        if page is None or job_id not in page:
            page = self.by_number.setdefault(job_id >> PAGE_BITS, {})
            self._count += job_id not in page
        page[job_id] = job

    def put_run(self, ids: Sequence[int], rows: Sequence[Job]) -> None:
        """Insert many rows with ascending ids."""
        if ids and ids[0] >> PAGE_BITS == ids[-1] >> PAGE_BITS:  # the common case
            self._put(ids[0] >> PAGE_BITS, zip(ids, rows, strict=True))
        else:
            self.put_all(ids, rows)

    def put_all(self, ids: Sequence[int], rows: Sequence[Job]) -> None:
        """Insert many rows in any order."""
        pairs = zip(ids, rows, strict=True)
        for number, page_pairs in groupby(pairs, lambda pair: pair[0] >> PAGE_BITS):
            self._put(number, page_pairs)

    def _put(self, number: int, pairs: Iterable[tuple[int, Job]]) -> None:
        page = self.by_number.get(number)
        if page is None:
            page = self.by_number[number] = {}
        before = len(page)
        page.update(pairs)
        self._count += len(page) - before

    def take(self, job_id: int) -> bool:
        """Remove a job's row, and return whether it existed."""
        page = self.by_number.get(job_id >> PAGE_BITS)
        if page is None or page.pop(job_id, None) is None:
            return False
        self._count -= 1
        if not page:
            del self.by_number[job_id >> PAGE_BITS]
        return True

    def drop(self, job_ids: Sequence[int]) -> None:
        """Remove rows that are all in one page. Raises KeyError if one is missing."""
        number = job_ids[0] >> PAGE_BITS
        page = self.pages[number]
        for job_id in job_ids:
            del page[job_id]
        self._count -= len(job_ids)
        if not page:
            del self.pages[number]

    def clear_slowly(self) -> None:
        """Remove all rows one by one, so that other threads can run meanwhile."""
        while self.by_number:
            _, page = self.by_number.popitem()
            while page:
                page.popitem()
        self._count = 0


class UnorderedJobs(PagedJobMap):
    """The part of the job table for jobs that left a block or were replayed, in no id order.

    It also holds slices. Each job of a slice maps to the `Slice` until one of them is looked up,
    which creates rows for all of them. A slice is *closed* while no job of it was looked up and its
    jobs end in id order. The jobs of a closed slice have no entries in the pages at all.
    """

    __slots__ = ("_closed_by_head", "closed", "in_slices")

    def __init__(self) -> None:
        self.closed: dict[int, Slice] = {}  # by the id of their first job
        self._closed_by_head: dict[
            int, Slice
        ] = {}  # the closed slices by their first unfinished job
        super().__init__()
        self.in_slices = 0  # the number of jobs that have no row yet

    @property
    def by_number(self) -> dict[int, dict[int, Job]]:
        if self.closed:
            self._open_slices()
        return self.pages

    def page_of(self, job_id: int) -> Mapping[int, Job]:
        return self.by_number.get(job_id >> PAGE_BITS, NO_PAGE)

    def has_any(self, ids: range) -> bool:
        """Return whether any of these jobs is in this table, without adding page entries for the
        jobs of slices."""
        return super().has_any(ids) or any(
            first < ids.stop and first + job_slice.left > ids.start
            for first, job_slice in self._closed_by_head.items()
        )

    def _open_slices(self) -> None:
        closed, self.closed, self._closed_by_head = self.closed, {}, {}
        for job_slice in closed.values():
            self._count -= job_slice.left
            entries: list[Any] = [job_slice] * job_slice.left
            self.put_run(job_slice.ids_after, entries)

    def __getitem__(self, job_id: int) -> Job:
        entry: Any = super().__getitem__(job_id)
        if type(entry) is Slice:
            self._materialise(entry)
        return super().__getitem__(job_id)

    def values(self) -> ValuesView[Job]:
        for page in [*self.by_number.values()] if self.in_slices else ():
            self.make_rows([*page])
        return super().values()

    def as_rows(self, entries: dict[int, Job]) -> dict[int, Job]:
        """Return these entries of the pages with a row in place of each slice."""
        if Slice not in map(type, entries.values()):
            return entries
        return {job_id: self[job_id] for job_id in entries}

    def put_slice(self, job_slice: Slice) -> None:
        """Add a slice of jobs that have just started. It is *closed*: its jobs get no individual
        entries in the pages yet."""
        self.closed[job_slice.template.id] = self._closed_by_head[job_slice.template.id] = job_slice
        self._count += job_slice.left
        self.in_slices += job_slice.left

    def entries_of(self, ids: Sequence[int]) -> Iterator[Any]:
        """Yield each job's row or slice, or None if the job has no entry in the pages, as in a
        closed slice. Only the page of the first id is searched."""
        return map(self.pages.get(ids[0] >> PAGE_BITS, NO_PAGE).get, ids)

    def slices_of(self, ids: list[int]) -> list[tuple[Slice, int]] | None:
        """Return the slices of these jobs, each with its number of consecutive ids. Returns None if
        any job has a row, is absent or is listed twice."""
        found, index, all_closed = list[tuple[Slice, int]](), 0, True
        while index < len(ids):
            closed_slice, run_start = self._closed_by_head.get(ids[index]), index
            if closed_slice is not None:
                index += min(closed_slice.left, len(ids) - index)
                if any(closed_slice is job_slice for job_slice, _ in found) or not are_consecutive(
                    ids[run_start:index]
                ):
                    return self._slices_of_open(ids)
                found.append((closed_slice, index - run_start))
                continue
            all_closed = False
            for job_slice, run in groupby(self.entries_of(ids[index:])):
                if type(job_slice) is not Slice:
                    break
                found.append((job_slice, len(list(run))))
                index += found[-1][1]
            if index == run_start:
                return self._slices_of_open(ids)
        return found if all_closed or len({*ids}) == len(ids) else None

    def _slices_of_open(self, ids: list[int]) -> list[tuple[Slice, int]] | None:
        """Give every job of a slice its own entry in the pages, and retry `slices_of`. This is the
        fallback for jobs that end out of id order. Return None if all jobs had entries already."""
        if not self.closed:
            return None
        self._open_slices()
        return self.slices_of(ids)

    def has_rows(self, jobs: Sequence[Job]) -> bool:
        """Return whether these exact row objects are the current ones, here or in a slice. It may
        wrongly return False for jobs of several pages."""
        ids, index = [job.id for job in jobs], 0
        if all(map(is_, jobs, self.entries_of(ids))):
            return True
        while index < len(ids):
            closed_slice, run_start = self._closed_by_head.get(ids[index]), index
            if closed_slice is not None:
                index += min(closed_slice.left, len(ids) - index)
                if not closed_slice.holds(jobs[run_start:index]):
                    return False
                continue
            for entry, run in groupby(self.entries_of(ids[index:])):
                if entry is None:
                    break
                start, index = index, index + len(list(run))
                if not (
                    entry.holds(jobs[start:index]) if type(entry) is Slice else entry is jobs[start]
                ):
                    return False
            if index == run_start:
                return False
        return True

    def matching_slices(self, runs: Iterable[range], worker_id: int) -> list[Slice] | None:
        """Return the slices that match these ranges exactly. Returns None unless all their jobs are
        still running unchanged on this worker."""
        found: list[Slice] = []
        for ids in runs:
            job_slice = self._closed_by_head.get(ids.start) or next(self.entries_of(ids))
            if type(job_slice) is not Slice or job_slice.ids != ids or job_slice.left < len(ids):
                return None
            if job_slice.template.worker_id != worker_id:
                return None
            found.append(job_slice)
        return found

    def make_rows(self, ids: Sequence[int]) -> None:
        """Materialise the slices of these jobs. Only the page of the first id is searched."""
        entries: list[Any] = [*map(self.page_of(ids[0]).get, ids)]
        if Slice in set(map(type, entries)):
            for job_slice in [entry for entry, _ in groupby(entries)]:
                if type(job_slice) is Slice and job_slice.left:
                    self._materialise(job_slice)

    def drop_slices(self, ids: Sequence[int], runs: Iterable[tuple[Slice, int]]) -> None:
        """Remove finished jobs from their slices without creating rows."""
        index = 0
        for job_slice, count in runs:
            if job_slice.template.id in self.closed:
                self._end_first(job_slice, count)
            else:
                self.drop(ids[index : index + count])
            index += count
            self.in_slices -= count
            job_slice.left -= count
            if 0 < job_slice.left <= job_slice.packed // PACK_FACTOR:
                job_slice.pack(self._remaining_ids(job_slice))

    def _end_first(self, job_slice: Slice, count: int) -> None:
        first = job_slice.ids_after[0]
        del self._closed_by_head[first]
        self._count -= count
        job_slice.ended_first += count
        if count < job_slice.left:
            self._closed_by_head[first + count] = job_slice
        else:
            del self.closed[job_slice.template.id]

    def _materialise(self, job_slice: Slice) -> None:
        ids = self._remaining_ids(job_slice)
        self.put_run(ids, job_slice.rows_left(ids))
        self.in_slices -= len(ids)
        job_slice.left = 0

    def _remaining_ids(self, job_slice: Slice) -> Sequence[int]:
        """Return the ids of the jobs that are still in the slice."""
        ids = job_slice.ids_after
        if job_slice.left == len(ids):
            return ids
        if ids[0] >> PAGE_BITS == ids[-1] >> PAGE_BITS:  # the common case
            entries = [*self.entries_of(ids)]
        else:
            entries = [next(self.entries_of((job_id,))) for job_id in ids]
        return [job_id for job_id, entry in zip(ids, entries, strict=True) if entry is job_slice]


class _Values(ValuesView[Job]):
    """A view of all rows that iterates over the pages directly, without a lookup per job."""

    _mapping: PagedJobMap

    def __iter__(self) -> Iterator[Job]:
        return chain.from_iterable(map(dict.values, self._mapping.by_number.values()))
