"""The table of all live jobs, which presents rows, slices and blocks as one mapping by id.

Iteration yields the rows first and then the jobs in blocks.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import TYPE_CHECKING, cast

from sortedcontainers import SortedDict

from cluster.machine.base.cold_values import WarmRows
from cluster.machine.stored.jobs.lifecycle import RUNNING, SCHEDULED
from cluster.machine.stored.jobs.storage.blocks import Block
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.jobs.storage.running_jobs import StartedJobs
from cluster.machine.stored.jobs.storage.sharded_id_dict import (
    PAGE_BITS,
    PagedJobMap,
    UnorderedJobs,
)
from cluster.machine.stored.jobs.storage.slices import Slice
from cluster.machine.stored.time.replicated_timers import BLOCK_DUE, DUE

if TYPE_CHECKING:
    from cluster.machine.stored.time.replicated_timers import TimerGroup, Timers

# One or more live jobs that differ only in id and payload. Code outside this package may use `id`,
# `end`, `ids()`, `live` (the job count), `spec_row`, `state`, `attempt`, `failures`, `created_ms`,
# `run_at_ms`, `extra` and `peek(id)` (a read-only row).
JobEntry = Job | Block


class JobTable(Mapping[int, Job]):
    """A mapping from id to live job. For a job in a block it returns a temporary read-only row.

    `rows` has the jobs that were created as rows, in ascending id order. `unordered` has the jobs
    that left a block or were replayed, in no order. `in_blocks` counts the rest."""

    __slots__ = ("blocks", "in_blocks", "rows", "unordered", "warm")

    def __init__(self) -> None:
        self.rows = PagedJobMap()
        self.unordered = UnorderedJobs()
        self.blocks: SortedDict = SortedDict()  # id of the first job -> Block
        self.in_blocks = 0
        self.warm = WarmRows()  # shared with `Tables`

    # -- looking ---------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self.rows) + len(self.unordered) + self.in_blocks

    def __contains__(self, job_id: object) -> bool:
        if job_id in self.rows or job_id in self.unordered:
            return True
        return isinstance(job_id, int) and self.block_of(job_id) is not None

    def __iter__(self) -> Iterator[int]:
        yield from self.rows
        yield from self.unordered
        for block in self.blocks.values():
            yield from block.ids()

    def __getitem__(self, job_id: int) -> Job:
        job = self.row(job_id)
        if job is not None:
            return job
        block = self.block_of(job_id)
        if block is None:
            raise KeyError(job_id)
        return block.peek(job_id)

    def row(self, job_id: int) -> Job | None:
        """Return a job's own row, or None. Every live job that has ever started or was returned by
        `mutable_jobs` has a row. For other jobs, the answer depends on the fast paths: use
        `find`."""
        page = self.unordered.pages.get(job_id >> PAGE_BITS)
        if page is not None and job_id in page:
            job = page[job_id]
            return job if type(job) is Job else self.unordered[job_id]
        row = self.rows.page_of(job_id).get(job_id)
        if row is None and self.unordered.closed and self.block_of(job_id) is None:
            return self.unordered.get(job_id)
        return row

    def find(self, job_id: int) -> JobEntry | None:
        """Return the entry that contains a job, or None if the job is not live."""
        row = self.rows.page_of(job_id).get(job_id)
        return row or self.block_of(job_id) or self.row(job_id)

    def row_of_each(self, job_ids: Sequence[int]) -> list[Job | None]:
        """Return `row` for each id, with a fast path for ids in one page."""
        if not job_ids or min(job_ids) >> PAGE_BITS != max(job_ids) >> PAGE_BITS:
            return [*map(self.row, job_ids)]
        found = [*map(self.rows.page_of(job_ids[0]).get, job_ids)]
        if all(found):
            return found
        if self.unordered.in_slices:
            self.unordered.make_rows(job_ids)
        unordered_page = self.unordered.page_of(job_ids[0])
        return [job or unordered_page.get(i) for i, job in zip(job_ids, found, strict=True)]

    def rows_of(self, job_ids: Iterable[int]) -> list[Job]:
        """Return the rows of these jobs, skipping jobs that have no row."""
        return [job for job in self.row_of_each([*job_ids]) if job is not None]

    def part_holding(self, job_id: int) -> PagedJobMap:
        """Return the part of the table, `rows` or `unordered`, that holds the job's row."""
        return self.rows if job_id in self.rows.page_of(job_id) else self.unordered

    def all_running_on(self, worker_id: int, jobs: Sequence[Job]) -> bool:
        """Return whether all these rows are live and running on this worker. It may wrongly return
        False for jobs that are not neighbours."""
        if [job for job in jobs if job.state != RUNNING or job.worker_id != worker_id]:
            return False
        page = self.rows.page_of(jobs[0].id)
        if jobs[0].id in page:
            return not [job for job in jobs if page.get(job.id) is not job]
        return self.unordered.has_rows(jobs)

    def all_rows(self) -> Iterator[Job]:
        return chain(self.rows.values(), self.unordered.values())

    def entries(self) -> Iterator[JobEntry]:
        """Iterate over all live jobs, without creating a row for each waiting job."""
        return chain(self.all_rows(), self.blocks.values())

    def sample_due(self, group: TimerGroup, scanned_max: int) -> Iterator[tuple[JobEntry, int]]:
        """Yield entries that a timer will make ready, each with the number of jobs that it stands
        for. The first live row among `scanned_max` members stands for all rows."""
        members = cast(Sequence[int], group.members)
        if group.kind == BLOCK_DUE:
            yield from ((each, each.live) for each in filter(None, map(self.blocks.get, members)))
        elif group.kind == DUE and (rows := self.rows_of(members[:scanned_max])):
            yield rows[0], group.live

    def started_together(self, runs: Iterable[range], worker_id: int) -> StartedJobs | None:
        """Return these jobs as columns, if they are all still running unchanged on this worker."""
        slices = self.unordered.matching_slices(runs, worker_id)
        return None if slices is None else StartedJobs(slices)

    def oldest_id(self) -> int | None:
        """Return the lowest id of a live job."""
        parts = (self.rows.by_number, self.unordered.by_number)
        lowest = [min(pages[min(pages)]) for pages in parts if pages]
        if self.blocks:
            lowest.append(next(self.blocks.peekitem(0)[1].ids()))
        return min(lowest, default=None)

    def block_of(self, job_id: int) -> Block | None:
        """Return the block that the job is in."""
        index = self.blocks.bisect_right(job_id)
        if not index:
            return None
        block: Block = self.blocks.peekitem(index - 1)[1]
        return block if block.holds(job_id) else None

    def holds_all(self, job_ids: range) -> bool:
        """Return True if a quick check shows that all these jobs are live. False means unknown."""
        job_id = job_ids.start
        while job_id < job_ids.stop:
            block = self.block_of(job_id)
            if block is None:
                page = self.rows.page_of(job_id)
                return all(map(page.__contains__, range(job_id, job_ids.stop)))
            if block.removed is not None:
                return False
            job_id = block.end
        return True

    def is_free(self, job_ids: range) -> bool:
        """Return whether a new block may use these ids: none is live, and no block overlaps
        them."""
        index = self.blocks.bisect_left(job_ids.stop)
        if index and self.blocks.peekitem(index - 1)[1].end > job_ids.start:
            return False
        return not (self.rows.has_any(job_ids) or self.unordered.has_any(job_ids))

    # -- changing --------------------------------------------------------------------------------

    def add(self, job: Job) -> None:
        """Add a new job, whose id must be higher than all others."""
        self.rows.put(job)

    def add_all(self, ids: Sequence[int], rows: list[Job]) -> None:
        self.rows.put_run(ids, rows)

    def add_block(self, block: Block) -> None:
        self.blocks[block.id] = block
        self.in_blocks += block.live
        self.warm.jobs.add(block.id)

    def add_restored(self, job: Job) -> None:
        """Add the row of a replayed or restored job."""
        self.unordered.put(job)
        self.warm.jobs.add(job.id)

    def replace(self, job: Job) -> None:
        """Replace a job's row with a new one."""
        self.part_holding(job.id).put(job)
        self.warm.jobs.add(job.id)

    def take_out(
        self, block: Block, ids: Sequence[int], rows: list[Job] | Slice | None, timers: Timers
    ) -> None:
        """Move jobs that have left a block into `unordered`, or out of the table if `rows` is None.
        An empty block is removed, and releases its timer."""
        self.in_blocks -= len(ids)
        if not block.live:
            del self.blocks[block.id]
            timers.release(block)
        elif block.live == block.packed:  # Packing has built a new blob.
            self.warm.jobs.add(block.id)
            self.warm.size += len(block.payloads)
        if isinstance(rows, Slice):
            self.unordered.put_slice(rows)
        elif rows is not None:
            self.unordered.put_run(ids, rows)

    def mutable_jobs(self, job_ids: Sequence[int], timers: Timers) -> list[Job | None]:
        """Return the rows of these jobs for modification, with None for a job that is not live. A
        job in a block gets its own row first."""
        if job_ids and job_ids[0] > job_ids[-1]:  # jobs leave a block in runs of ascending ids
            return self.mutable_jobs(job_ids[::-1], timers)[::-1]
        rows: list[Job | None] = []
        while (index := len(rows)) < len(job_ids):
            job = self.row(job_ids[index])
            block = self.block_of(job_ids[index]) if job is None else None
            if block is None:
                rows.append(job)
                continue
            ids = block.run(job_ids, index)
            new_rows = block.leave(ids)
            self.take_out(block, ids, new_rows, timers)
            if block.state == SCHEDULED:
                timer = timers.add(block.run_at_ms, DUE, ids)
                for row in new_rows:
                    row.timer = timer
            rows += new_rows
            self.warm.jobs.update(ids)
        return rows

    def remove(self, job_id: int) -> None:
        if not (self.rows.take(job_id) or self.unordered.take(job_id)):
            raise KeyError(job_id)

    def clear_slowly(self) -> None:
        """Empty the table gradually, because freeing a million jobs at once would block every
        thread."""
        self.rows.clear_slowly()
        self.unordered.clear_slowly()
        while self.blocks:
            self.blocks.popitem()


def single_jobs(entries: Iterable[JobEntry]) -> list[Job]:
    """Return the entries that are rows. Only such a job can have earlier attempts or locks."""
    return [entry for entry in entries if isinstance(entry, Job)]
