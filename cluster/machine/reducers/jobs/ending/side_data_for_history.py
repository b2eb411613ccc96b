"""Copies a job's keys, locks, description and metadata into its `Finished` effect before the tables
drop them.

The history stores them, so that a clone of the job can request the same. For a job with keys and no
locks, the effect refers to the key row directly.
"""

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from cluster.machine.effects import Finished
from cluster.machine.stored.jobs.rows import Needs
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow
from cluster.machine.tables import Tables


def with_side_data(tables: Tables, finished: Finished) -> Finished:
    """Return `finished` with the job's keys, locks and notes. Call this before they are dropped."""
    needs, notes = needs_of(tables, finished.job.id), tables.job_notes.of(finished.job.id)
    return replace(finished, needs=needs, notes=notes) if notes or needs is not None else finished


def needs_of(tables: Tables, job_id: int) -> Needs | KeyRow | None:
    lock_row, key_row = tables.lock_queues.get(job_id), tables.job_keys.jobs.get(job_id)
    if lock_row is None:
        return key_row
    return Needs(lock_row.locks, None if key_row is None else key_row.keys)


def needs_lookup(tables: Tables) -> Callable[[int], Needs | KeyRow | None] | None:
    """Return a function that looks up a job's keys and locks, or None if no job has any."""
    if tables.lock_queues.by_job:
        return partial(needs_of, tables)
    return tables.job_keys.jobs.get if tables.job_keys.jobs else None
