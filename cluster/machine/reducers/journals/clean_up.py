"""Decides whether a cancelled function resumes for its clean-up, and records its open waits."""

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_14, LEVEL_15
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import CLEAN_UP, COMPLETED
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.storage.rows import Job


def is_resumed_for_clean_up(state: State, job: Job) -> bool:
    """Return whether this job's function is resumed for a cancellation or deadline."""
    table = state.tables.functions
    row = table.by_job.get(job.id)
    declaration = table.declarations.by_job.get(job.id)
    if row is None:
        return False
    if declaration is not None and not declaration.cleans_up:
        # A later attempt on a worker of release 0.2.0 may have found clean-up.
        return state.level >= LEVEL_14 and any(
            each.kind == CLEAN_UP and each.attempt > declaration.attempt for each in row.records
        )
    # Workers of release 0.2.0 save a record if they find clean-up. Only a cluster that has run
    # at level 13 resumes their functions without that record.
    if declaration is None and not state.has_strict_defaults:
        return row.has_clean_up()
    has_moved = job.state == lifecycle.RUNNING and row.attempt == job.attempt
    if has_moved and table.may_ignore_cancellation(row, job.attempt):
        return False
    if declaration is not None or row.times_away or row.waits:
        return True
    # Jobs on external engines save only completed steps, and are stopped by their worker.
    return any(record.kind != COMPLETED for record in row.records)


def note_cancelled_waits(state: State, job_id: int) -> None:
    """Remember the open waits of a job that is being cancelled or is ending."""
    row = state.tables.functions.by_job.get(job_id)
    if row is None or not row.waits or state.level < LEVEL_15:
        return
    waits = {each.name: each for each in row.cancelled_waits}
    waits |= {each.name: replace(each, due_ms=state.now_ms) for each in row.waits}
    row.cancelled_waits = tuple(waits.values())
