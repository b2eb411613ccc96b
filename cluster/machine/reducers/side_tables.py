"""Bulk checks for whether jobs have entries in side tables, such as locks, keys or notes."""

from collections.abc import Collection, Mapping

from cluster.machine.tables import Tables


def has_any(rows: Mapping[int, object], job_ids: Collection[int]) -> bool:
    """Return whether any of these jobs has an entry in `rows`, without a Python loop."""
    return bool(rows) and not rows.keys().isdisjoint(job_ids)


def have_side_data(tables: Tables, job_ids: Collection[int], *, keys: bool = True) -> bool:
    """Return whether any of these jobs has side-table entries that must be removed when it ends."""
    return (
        has_any(tables.lock_queues.by_job, job_ids)
        or (keys and has_any(tables.job_keys.jobs, job_ids))
        or has_any(tables.job_notes.by_job, job_ids)
        or has_any(tables.spending, job_ids)
        or has_any(tables.checkpoints.states, job_ids)
        or has_any(tables.functions.by_job, job_ids)
    )
