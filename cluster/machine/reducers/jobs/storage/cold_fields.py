"""Lists the fields of live jobs whose values a node may keep on disk."""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import repeat

from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdField, WarmRows
from cluster.machine.stored.jobs.lifecycle import COMPLETED
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.jobs.storage.sharded_id_dict import NO_PAGE, PAGE_BITS
from cluster.machine.stored.jobs.storage.table import JobTable

# A job that leaves a spilled block gets a handle, which would be larger than a shorter payload.
BLOCK_BYTES_PER_JOB_MIN = 64


def ids_between(jobs: JobTable, ids: range) -> Iterator[int]:
    """Yield the ids of the blocks and rows in this range. The table may change meanwhile."""
    yield from [*jobs.blocks.irange(ids.start, ids.stop - 1)]
    numbers = range(ids.start >> PAGE_BITS, (ids.stop >> PAGE_BITS) + 1)
    for part in (jobs.rows, jobs.unordered):
        for number in sorted(filter(numbers.__contains__, part.pages)):
            page = sorted(part.pages.get(number, NO_PAGE))
            yield from page[bisect_left(page, ids.start) : bisect_left(page, ids.stop)]


def ids_at(jobs: JobTable, job_id: int) -> range:
    """Return the ids of the block that begins at this id, or else only this id."""
    block = jobs.blocks.get(job_id)
    return range(job_id, job_id + 1 if block is None else block.end)


def fields_of_job(jobs: JobTable, job_id: int) -> list[ColdField]:
    """Return the fields of the row with this id, and of the block that begins at it."""
    number = job_id >> PAGE_BITS
    row = jobs.rows.pages.get(number, NO_PAGE).get(job_id)
    row = row or jobs.unordered.pages.get(number, NO_PAGE).get(job_id)
    fields = fields_of_row(row) if type(row) is Job else []
    block = jobs.blocks.get(job_id)
    if block is not None and len(block.payloads) >= BLOCK_BYTES_PER_JOB_MIN * block.packed:
        fields.append((block, "payloads"))
        for rows in filter(None, (block.materialised, block.left)):
            fields += [(each, "payload") for each in rows.values()]
    return fields


def fields_of_row(job: Job) -> list[ColdField]:
    if job.extra is None or job.extra.attempts is None:
        return [(job, "payload")]
    return [(job, "payload"), (job.extra, "attempts")]


def unshare_blocks(jobs: JobTable, warm: WarmRows) -> Iterator[int]:
    """Drop the payloads of departed jobs from each block, and yield the bytes that this loads."""
    for first_id in [*jobs.blocks]:
        loaded_bytes = 0
        if (block := jobs.blocks.get(first_id)) is not None:
            departed = block.left or {}
            for job_id, row in departed.items():
                if row.state >= COMPLETED:
                    departed[job_id] = replace(row, payload=b"", extra=None)
            if block.live != block.packed:
                block.pack()
                warm.jobs.add(first_id)
                loaded_bytes = len(block.payloads)
        yield loaded_bytes


def open_slices(jobs: JobTable) -> Iterator[None]:
    """Give the running jobs rows, so that their payloads have fields. Yields once for each job."""
    for number in [*jobs.unordered.by_number]:
        if job_ids := [*jobs.unordered.pages.get(number, NO_PAGE)]:
            jobs.unordered.make_rows(job_ids)
            yield from repeat(None, len(job_ids))
