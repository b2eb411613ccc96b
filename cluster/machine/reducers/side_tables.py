"""Declares the side tables of jobs, which hold the data that only some jobs have.

Code that removes a job calls `drop_side_data`, and names the tables that it handles itself. So the
rows of a new table are dropped by default. Only the completion of jobs, which is the hot path, has
its own code for each table: see `attempts.assign_and_complete`.
"""

from collections.abc import Callable, Collection, Mapping
from operator import attrgetter
from typing import NamedTuple

from cluster.machine.tables import Tables


class SideTable(NamedTuple):
    """`drop` does nothing for a job that has no row."""

    rows: Callable[[Tables], Mapping[int, object]]
    drop: Callable[[Tables, int], object]


LIMIT_KEYS = SideTable(
    rows=attrgetter("job_keys.jobs"),
    drop=lambda tables, job_id: tables.job_keys.drop(job_id),
)
NOTES = SideTable(
    rows=attrgetter("job_notes.by_job"),
    drop=lambda tables, job_id: tables.job_notes.take(job_id),
)
COSTS = SideTable(
    rows=attrgetter("spending"),
    drop=lambda tables, job_id: tables.spending.pop(job_id, None),
)
CHECKPOINTS = SideTable(
    rows=attrgetter("checkpoints.states"),
    drop=lambda tables, job_id: tables.checkpoints.drop(job_id),
)
JOURNALS = SideTable(
    rows=attrgetter("functions.by_job"),
    drop=lambda tables, job_id: tables.functions.drop(job_id),
)
LOCK_REQUESTS = SideTable(
    rows=attrgetter("lock_queues.by_job"),
    drop=lambda tables, job_id: tables.lock_queues.forget(job_id),
)
SIDE_TABLES = (LIMIT_KEYS, NOTES, COSTS, CHECKPOINTS, JOURNALS, LOCK_REQUESTS)


def has_any(rows: Mapping[int, object], job_ids: Collection[int]) -> bool:
    """Return whether any of these jobs has an entry in `rows`, without a Python loop."""
    return bool(rows) and not rows.keys().isdisjoint(job_ids)


def have_side_data(
    tables: Tables, job_ids: Collection[int], *, besides: Collection[SideTable] = ()
) -> bool:
    """Return whether any of these jobs has a row in a side table."""
    for table in SIDE_TABLES:
        if (rows := table.rows(tables)) and table not in besides and has_any(rows, job_ids):
            return True
    return False


def drop_side_data(tables: Tables, job_id: int, *, besides: Collection[SideTable] = ()) -> None:
    """Delete a job's rows from the side tables."""
    for table in SIDE_TABLES:
        if table.rows(tables) and table not in besides:
            table.drop(tables, job_id)
