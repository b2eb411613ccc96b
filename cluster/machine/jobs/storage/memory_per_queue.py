"""Estimates how much memory the jobs of each queue use. The node asks when memory is low."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from cluster.machine.base.dict_with_sorted_index import YieldingSearch

if TYPE_CHECKING:
    from cluster.machine.state import State

CHUNK_SIZE = 500
ROW_BYTES = 400  # per job, without its payload


def bytes_per_queue(state: State) -> YieldingSearch[Counter[str]]:
    """Return the estimated bytes per queue, including dead letters. It yields between chunks."""
    bytes_by_queue, jobs, dead = Counter[str](), state.tables.jobs, state.tables.dead
    for count, block in enumerate(list(jobs.blocks.values()), 1):
        bytes_by_queue[block.spec_row.queue.name] += len(block.payloads)
        if not count % CHUNK_SIZE:
            yield
    ids = [*jobs.rows, *jobs.unordered]
    for start in range(0, len(ids), CHUNK_SIZE):
        for job in jobs.rows_of(ids[start : start + CHUNK_SIZE]):
            bytes_by_queue[job.spec_row.queue.name] += ROW_BYTES + len(job.payload)
        yield
    ids = list(dead)
    for start in range(0, len(ids), CHUNK_SIZE):
        for letter in filter(None, map(dead.get, ids[start : start + CHUNK_SIZE])):
            size = len(letter.job.payload) + len(letter.log) + len(letter.error_message)
            bytes_by_queue[letter.job.spec_row.spec.queue] += ROW_BYTES + size
        yield
    return bytes_by_queue
