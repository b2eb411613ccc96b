"""Estimates how much memory the jobs of each queue use. The node asks when memory is low."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from cluster.machine.base.dict_with_sorted_index import Search

if TYPE_CHECKING:
    from cluster.machine.state import State

PORTION = 500
ROW_BYTES = 400  # per job, without its payload


def backlogs(state: State) -> Search[Counter[str]]:
    """Return the estimated bytes per queue, including dead letters. It yields between chunks."""
    found, jobs, dead = Counter[str](), state.tables.jobs, state.tables.dead
    for place, block in enumerate(list(jobs.blocks.values()), 1):
        found[block.spec_row.queue.name] += len(block.payloads)
        if not place % PORTION:
            yield
    ids = [*jobs.rows, *jobs.unordered]
    for start in range(0, len(ids), PORTION):
        for job in jobs.rows_of(ids[start : start + PORTION]):
            found[job.spec_row.queue.name] += ROW_BYTES + len(job.payload)
        yield
    ids = list(dead)
    for start in range(0, len(ids), PORTION):
        for letter in filter(None, map(dead.get, ids[start : start + PORTION])):
            size = len(letter.job.payload) + len(letter.log) + len(letter.error_message)
            found[letter.job.spec_row.spec.queue] += ROW_BYTES + size
        yield
    return found
