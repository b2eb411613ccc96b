"""Estimates how much memory the jobs of each queue use, and how many jobs have failed before.

Large tables are sampled. Reading every row during a snapshot would make the kernel copy them all.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from cluster.machine.base.dict_with_sorted_index import YieldingSearch
from cluster.machine.jobs.storage.rows import Job
from cluster.machine.jobs.storage.sharded_id_dict import PAGE_BITS

if TYPE_CHECKING:
    from cluster.machine.jobs.storage.table import JobTable
    from cluster.machine.state import State

CHUNK_SIZE = 500
SAMPLE_SIZE, STEP_MIN = 500, 8
GOLDEN_RATIO = 40_503  # Of 65,536. Its multiples fall in step with no pattern in the ids.
ROW_BYTES = 400  # per job, without its payload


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


def jobs_without_rows(state: State) -> int:
    """Return how many live jobs are stored as columns."""
    return state.tables.jobs.in_blocks + state.tables.jobs.unordered.in_slices


def rows_with_attempts(state: State) -> YieldingSearch[int]:
    """Estimate how many live jobs have past attempts."""
    jobs, count = state.tables.jobs, 0
    for rows, weight in _sampled_rows(jobs, (len(jobs) - jobs.in_blocks) // SAMPLE_SIZE + 1):
        count += weight * sum([bool(job.extra and job.extra.attempts) for job in rows])
        yield
    return count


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
