"""Estimates how much work a bulk cancellation or an undo is, so that the API can throttle the
request."""

from __future__ import annotations

from typing import TYPE_CHECKING

from cluster.machine.jobs.storage.bulk_fast_paths import block_runs, cancelled_runs
from cluster.machine.undo.before_image import BeforeImage

if TYPE_CHECKING:
    from cluster.machine.state import State

ROW_COST = 2  # The cost of changing one job on its own, in the unit of `cancel_cost`.


def cancel_cost(state: State, job_ids: list[int]) -> int:
    """Estimate the work of cancelling these jobs. In a block, a job costs 1, or 2 with keys."""
    if not block_runs(state, job_ids):
        return ROW_COST * len(job_ids)
    return len(job_ids) + sum(map(state.tables.job_keys.jobs.__contains__, job_ids))


def restore_cost(state: State, jobs: int, cancelled: BeforeImage | None) -> int:
    """Estimate the work of undoing a page of `jobs` jobs, in the unit of `cancel_cost`. Pass the
    page's before-image if its jobs were cancelled."""
    if cancelled is None or not cancelled_runs(state, cancelled):
        return ROW_COST * jobs
    return jobs + len(cancelled.needs)
