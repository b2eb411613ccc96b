"""All live jobs, by id. Who holds them: rows, and blocks of those that nobody has touched.

Iterating goes through the rows in the order in which they came, then through the blocks.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain

from sortedcontainers import SortedDict

from cluster.machine.jobs.lifecycle import RUNNING
from cluster.machine.jobs.storage.blocks import Block
from cluster.machine.jobs.storage.pages import PAGE_BITS, Apart, Pages
from cluster.machine.jobs.storage.rows import Job
from cluster.machine.jobs.storage.slices import Slice


class JobTable(Mapping[int, Job]):
    """As a mapping it shows any job; a job of a block as a row that is only to be read.

    `rows` came as rows, their ids grow. `apart` came out of a block, or were dead once: these stand
    in no order. `in_blocks` counts the rest.
    """

    __slots__ = ("apart", "blocks", "in_blocks", "rows")

    def __init__(self) -> None:
        self.rows = Pages()
        self.apart = Apart()
        self.blocks: SortedDict = SortedDict()  # id of the first job -> Block
        self.in_blocks = 0

    # -- looking ---------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self.rows) + len(self.apart) + self.in_blocks

    def __contains__(self, job_id: object) -> bool:
        if job_id in self.rows or job_id in self.apart:
            return True
        return isinstance(job_id, int) and self.block_of(job_id) is not None

    def __iter__(self) -> Iterator[int]:
        yield from self.rows
        yield from self.apart
        for block in self.blocks.values():
            yield from block.ids()

    def __getitem__(self, job_id: int) -> Job:
        job = self.row(job_id)
        if job is not None:
            return job
        block = self.block_of(job_id)
        if block is None:
            raise KeyError(job_id)
        return block.look(job_id)

    def row(self, job_id: int) -> Job | None:
        """The row of a job that has one of its own."""
        page = self.apart.pages.get(job_id >> PAGE_BITS)
        if page is not None and job_id in page:
            job = page[job_id]
            return job if type(job) is Job else self.apart[job_id]
        row = self.rows.page_of(job_id).get(job_id)
        if row is None and self.apart.closed and self.block_of(job_id) is None:
            return self.apart.get(job_id)
        return row

    def find(self, job_id: int) -> Job | Block | None:
        """Its row, or the block that it is in."""
        row = self.rows.page_of(job_id).get(job_id)
        return row or self.block_of(job_id) or self.row(job_id)

    def row_of_each(self, job_ids: Sequence[int]) -> list[Job | None]:
        """As `row`; neighbours cost no call each."""
        if not job_ids or min(job_ids) >> PAGE_BITS != max(job_ids) >> PAGE_BITS:
            return [*map(self.row, job_ids)]
        found = [*map(self.rows.page_of(job_ids[0]).get, job_ids)]
        if all(found):
            return found
        if self.apart.in_slices:
            self.apart.make_rows(job_ids)
        apart = self.apart.page_of(job_ids[0])
        return [job or apart.get(i) for i, job in zip(job_ids, found, strict=True)]

    def rows_of(self, job_ids: Iterable[int]) -> list[Job]:
        """The rows of these jobs, except those that have none."""
        return [job for job in self.row_of_each([*job_ids]) if job is not None]

    def home_of(self, job_id: int) -> Pages:
        """Where the row is, if the job has one."""
        return self.rows if job_id in self.rows.page_of(job_id) else self.apart

    def all_run_at(self, worker_id: int, jobs: Sequence[Job]) -> bool:
        """Whether all of these rows are still live and run at this worker. May be False although
        they do, for jobs that never were in a block, or that are no neighbours."""
        count = len(jobs)
        if [job.state for job in jobs].count(RUNNING) < count or [
            job.worker_id for job in jobs
        ].count(worker_id) < count:
            return False
        return self.apart.has_rows(jobs)

    def all_rows(self) -> Iterator[Job]:
        return chain(self.rows.values(), self.apart.values())

    def oldest_id(self) -> int | None:
        """The lowest id of a live job."""
        homes = (self.rows.by_number, self.apart.by_number)
        lowest = [min(pages[min(pages)]) for pages in homes if pages]
        if self.blocks:
            lowest.append(next(self.blocks.peekitem(0)[1].ids()))
        return min(lowest, default=None)

    def block_of(self, job_id: int) -> Block | None:
        """The block that the job is in."""
        at = self.blocks.bisect_right(job_id)
        if not at:
            return None
        block: Block = self.blocks.peekitem(at - 1)[1]
        return block if block.holds(job_id) else None

    def holds_all(self, job_ids: range) -> bool:
        """Whether all of these jobs are in blocks. May be False although they are, if a block has
        lost some of its jobs."""
        at = job_ids.start
        while at < job_ids.stop:
            block = self.block_of(at)
            if block is None or block.gone is not None:
                return False
            at = block.end
        return True

    def is_free(self, job_ids: range) -> bool:
        """Whether a block may have these ids: none lives, and no other block reaches there."""
        at = self.blocks.bisect_left(job_ids.stop)
        if at and self.blocks.peekitem(at - 1)[1].end > job_ids.start:
            return False
        return not (self.rows.has_any(job_ids) or self.apart.has_any(job_ids))

    # -- changing --------------------------------------------------------------------------------

    def add(self, job: Job) -> None:
        """A new job; its id is above all others."""
        self.rows.put(job)

    def add_block(self, block: Block) -> None:
        self.blocks[block.id] = block
        self.in_blocks += block.live

    def put_apart(self, job: Job) -> None:
        """A job lives again."""
        self.apart.put(job)

    def replace(self, job: Job) -> None:
        """Put the same job into another row."""
        self.home_of(job.id).put(job)

    def take_out(self, block: Block, ids: Sequence[int], rows: list[Job] | Slice | None) -> None:
        """These jobs just left the block, or without `rows` the table; one that is empty now goes.
        Whoever calls this sees to the block's timer."""
        self.in_blocks -= len(ids)
        if not block.live:
            del self.blocks[block.id]
        if isinstance(rows, Slice):
            self.apart.put_slice(rows)
        elif rows is not None:
            self.apart.put_run(ids, rows)

    def remove(self, job_id: int) -> None:
        if not self.apart.take(job_id):
            self.rows.drop((job_id,))

    def clear_slowly(self) -> None:
        """Piece by piece: a million jobs freed at once would hold up every thread."""
        self.rows.clear_slowly()
        self.apart.clear_slowly()
        while self.blocks:
            self.blocks.popitem()
