"""Estimates how much memory the jobs of each queue use, and how much more they may need.

Large tables are sampled. Reading every row during a snapshot would make the kernel copy them all.
"""

from collections import Counter
from collections.abc import Iterator
from operator import sub
from typing import NamedTuple

from cluster.machine.base.dict_with_sorted_index import YieldingSearch
from cluster.machine.reducers.side_tables import have_side_data
from cluster.machine.state import State
from cluster.machine.stored.jobs.storage.blocks import Block
from cluster.machine.stored.jobs.storage.rows import Job, JobExtra
from cluster.machine.stored.jobs.storage.sharded_id_dict import PAGE_BITS
from cluster.machine.stored.jobs.storage.table import JobTable
from cluster.machine.stored.jobs.tables.dead_letters import LETTER_BYTES
from cluster.machine.tables import Tables

CHUNK_SIZE = 500
SAMPLE_SIZE, STEP_MIN = 500, 8
GOLDEN_RATIO = 40_503  # Of 65,536. Its multiples fall in step with no pattern in the ids.
BLOCKS_SAMPLED = 200
ROW_BYTES = 400  # per job, without its payload
NEW_ROW_BYTES = 250
JOB_BYTES = 1_024  # the largest form: a job with a time limit that waits for its retry
# One entry can expire all jobs, and its effects last until the history has written them.
EXPIRING_ROW_BYTES, EXPIRING_IN_BLOCK_BYTES = 320, 80


def bytes_per_queue(state: State) -> YieldingSearch[Counter[str]]:
    """Return the estimated bytes per queue, including dead letters. It yields between chunks."""
    bytes_by_queue, jobs, dead = Counter[str](), state.tables.jobs, state.tables.dead
    for count, block in enumerate(list(jobs.blocks.values()), 1):
        bytes_by_queue[block.spec_row.queue.name] += len(block.payloads)
        if not count % CHUNK_SIZE:
            yield
    step = (len(jobs) - jobs.in_blocks + len(dead)) // SAMPLE_SIZE + 1
    for rows, weight in _sampled_rows(jobs, step):
        for job in rows:
            bytes_by_queue[job.spec_row.queue.name] += weight * (ROW_BYTES + len(job.payload))
        yield
    for letter in map(dead.__getitem__, dead.sample(step)):
        size = len(letter.job.payload) + len(letter.log) + len(letter.error_message)
        bytes_by_queue[letter.job.spec_row.spec.queue] += step * (ROW_BYTES + size)
    for count, queue in enumerate([*state.tables.queues.values()], 1):
        if queue.specs:  # The sample may have missed it.
            bytes_by_queue.setdefault(queue.name, ROW_BYTES)
        if not count % CHUNK_SIZE:
            yield
    return bytes_by_queue


class JobCounts(NamedTuple):
    """The numbers of jobs by what they may need, as far as these are known without a sample."""

    in_blocks: int = 0
    others: int = 0
    with_side_data: int = 0  # an upper bound, which includes dead letters

    @classmethod
    def of(cls, tables: Tables) -> JobCounts:
        with_side_data = len(tables.job_keys.jobs) + len(tables.job_notes.by_job)
        with_side_data += len(tables.lock_queues.by_job) + tables.watched.job_count
        in_blocks = tables.jobs.in_blocks
        return cls(in_blocks, len(tables.jobs) - in_blocks, with_side_data)

    def growth_since(self, earlier: JobCounts) -> int:
        """Return the most that the jobs may need that were added since."""
        sizes = EXPIRING_IN_BLOCK_BYTES, EXPIRING_ROW_BYTES, JOB_BYTES
        added = map(sub, self, earlier)
        return sum([size * count for size, count in zip(sizes, added, strict=True) if count > 0])


def possible_growth(state: State) -> YieldingSearch[int]:
    """Estimate the memory that the live jobs need in addition if they all fail or expire."""
    tables, jobs = state.tables, state.tables.jobs
    total = jobs.unordered.in_slices * JOB_BYTES
    for rows, weight in _sampled_rows(jobs, (len(jobs) - jobs.in_blocks) // SAMPLE_SIZE + 1):
        total += weight * sum([_growth_of_row(tables, job) for job in rows])
        yield
    step = len(jobs.blocks) // BLOCKS_SAMPLED + 1
    for block in [jobs.blocks.peekitem(at)[1] for at in _sample(0, len(jobs.blocks), step)]:
        total += step * _growth_of_block(tables, block)
        yield
    return total


def _needs_own_handling(tables: Tables, ids: range) -> bool:
    is_awaited = tables.watched.has_any(ids) or tables.dependents.has_any(ids)
    return is_awaited or have_side_data(tables, ids)


def _has_time_limit(extra: JobExtra | None) -> bool:
    return extra is not None and bool(extra.expires_at_ms or extra.deadline_ms)


def _growth_of_row(tables: Tables, job: Job) -> int:
    has_failed = job.extra is not None and job.extra.attempts is not None and job.started_ms
    if not has_failed and _needs_own_handling(tables, range(job.id, job.end)):
        return JOB_BYTES - NEW_ROW_BYTES
    return EXPIRING_ROW_BYTES if _has_time_limit(job.extra) else 0


def _growth_of_block(tables: Tables, block: Block) -> int:
    if _needs_own_handling(tables, range(block.id, block.end)):
        return block.live * JOB_BYTES
    if _has_time_limit(block.extra):
        return block.live * EXPIRING_IN_BLOCK_BYTES
    freed = len(block.payloads) if isinstance(block.payloads, bytes) else 0
    if not isinstance(block.ends, range):
        freed += len(block.ends) * block.ends.itemsize
    return max(block.live * LETTER_BYTES - freed, 0)


def _sampled_rows(jobs: JobTable, step: int) -> Iterator[tuple[list[Job], int]]:
    """Yield about one of every `step` rows, in lists with the number that each row stands for.
    Jobs that run in slices are left out, because a lookup would create their rows."""
    for number, page in [*jobs.rows.pages.items(), *jobs.unordered.pages.items()]:
        if len(page) <= SAMPLE_SIZE or step < STEP_MIN:
            ids, weight = [*page], 1
        else:
            ids, weight = _sample(number << PAGE_BITS, 1 << PAGE_BITS, step), step
        yield [row for row in map(page.get, ids) if isinstance(row, Job)], weight


def _sample(first: int, count: int, step: int) -> list[int]:
    """Return one of every `step` numbers."""
    return [
        first + n * step + n * GOLDEN_RATIO % 65_536 * step // 65_536 for n in range(count // step)
    ]
