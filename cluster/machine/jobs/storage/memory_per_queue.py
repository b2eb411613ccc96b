"""Estimates how much memory the jobs of each queue use. The node asks when memory is low.

Large tables are sampled. Reading every row during a snapshot would make the kernel copy them all.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from cluster.machine.base.dict_with_sorted_index import YieldingSearch
from cluster.machine.jobs.storage.sharded_id_dict import PAGE_BITS

if TYPE_CHECKING:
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
    for number, page in [*jobs.rows.by_number.items(), *jobs.unordered.by_number.items()]:
        if len(page) <= SAMPLE_SIZE or step < STEP_MIN:
            ids, weight = [*page], 1
        else:
            ids, weight = _sample(number << PAGE_BITS, 1 << PAGE_BITS, step), step
        for job in jobs.rows_of([*filter(page.__contains__, ids)]):
            bytes_by_queue[job.spec_row.queue.name] += weight * (ROW_BYTES + len(job.payload))
        yield
    for position in _sample(0, len(dead), step):
        letter = dead.peekitem(position)[1]
        size = len(letter.job.payload) + len(letter.log) + len(letter.error_message)
        bytes_by_queue[letter.job.spec_row.spec.queue] += step * (ROW_BYTES + size)
    for count, queue in enumerate([*state.tables.queues.values()], 1):
        if queue.specs:  # The sample may have missed it.
            bytes_by_queue.setdefault(queue.name, ROW_BYTES)
        if not count % CHUNK_SIZE:
            yield
    return bytes_by_queue


def _sample(first: int, count: int, step: int) -> list[int]:
    """Return one of every `step` numbers."""
    return [
        first + n * step + n * GOLDEN_RATIO % 65_536 * step // 65_536 for n in range(count // step)
    ]
