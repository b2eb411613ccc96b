"""Computes the memory that accepted jobs may still need.

A job in a block takes 100 bytes or less. When it fails or expires, it gets a row, a timer and a
list of attempts, and nothing can refuse that. The node therefore keeps memory free for the largest
form of every unfinished job and dead letter. Payloads and tracebacks are not part of this charge,
because they move to scratch files.
"""

from __future__ import annotations

from typing import NamedTuple

from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.jobs.storage.memory_per_queue import jobs_without_rows, rows_with_attempts
from cluster.machine.state import State
from cluster.machine.workflows.table import WAITING, Workflow

from .object_sizes import sample_of

JOB_BYTES = 1_024  # a job with a time limit that waits for its retry
# What a job takes already:
NEW_ROW_BYTES = 250
DEAD_LETTER_BYTES = 375
WORKFLOWS_SAMPLED = 200


class JobCharges(NamedTuple):
    """The parts of the charge that need a sample. The other parts are counts of the state."""

    rows_with_attempts: int = 0
    future_jobs_per_workflow: float = 0.0

    def total_bytes(self, state: State) -> int:
        tables, without_rows = state.tables, jobs_without_rows(state)
        new_rows = max(len(tables.jobs) - without_rows - self.rows_with_attempts, 0)
        future_jobs = round(self.future_jobs_per_workflow * len(tables.workflows.by_id))
        return (
            (without_rows + future_jobs) * JOB_BYTES
            + new_rows * (JOB_BYTES - NEW_ROW_BYTES)
            + len(tables.dead) * (JOB_BYTES - DEAD_LETTER_BYTES)
        )


def measure_charges(state: State) -> Yielding[JobCharges]:
    rows = yield from rows_with_attempts(state)
    workflows = state.tables.workflows.by_id
    count = min(len(workflows), WORKFLOWS_SAMPLED)
    future_jobs = 0
    for each in sample_of(workflows, count):
        if isinstance(each, Workflow):  # The sample has the ids too.
            future_jobs += _future_jobs(each)
            yield
    return JobCharges(rows, future_jobs / max(count, 1))


def _future_jobs(flow: Workflow) -> int:
    """Count the steps and the known items of a workflow that have no job yet."""
    if flow.ended_ms:
        return 0
    return sum([(step.state == WAITING) + step.unstarted_items for step in flow.steps])
