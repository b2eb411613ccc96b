"""Tells the API which bulk cancellations are cheap enough for large log entries."""

from cluster.machine.reducers.jobs.storage.bulk_fast_paths import block_runs
from cluster.machine.state import State


def are_cheap_to_cancel(state: State, job_ids: list[int]) -> bool:
    """Return whether the fast path would cancel these jobs together."""
    return bool(block_runs(state, job_ids))
