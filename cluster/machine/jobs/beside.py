"""What tables know of jobs beside their rows, asked for many at once."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cluster.machine.tables import Tables


def has_any(rows: Mapping[int, object], job_ids: Collection[int]) -> bool:
    """Whether any of these jobs has a row there: those of others must not cost them a step each."""
    return bool(rows) and not rows.keys().isdisjoint(job_ids)


def have_more(tables: Tables, job_ids: Collection[int], *, keys: bool = True) -> bool:
    """Whether anything is known of these jobs beside their rows that leaves the state with them."""
    return (
        has_any(tables.turns.by_job, job_ids)
        or (keys and has_any(tables.job_keys.jobs, job_ids))
        or has_any(tables.job_notes.by_job, job_ids)
        or has_any(tables.spending, job_ids)
        or has_any(tables.checkpoints.states, job_ids)
        or has_any(tables.functions.by_job, job_ids)
    )
