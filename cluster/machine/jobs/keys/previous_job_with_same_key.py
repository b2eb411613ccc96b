"""Finds a job's predecessor among the jobs with the same unique key: see `in_order_and_debounce`.

A predecessor may be cancelled or expire while it waits, a cancelled attempt may still be running,
and dead letters block jobs in strict order. So when a job ends, its successor looks up what it must
wait for next.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cluster.machine.state import State


def next_before(state: State, key: str, job_id: int, before: int, *, is_strict: bool) -> int:
    """Return the job that `job_id` must now wait for, searching back from `before`, or 0 if
    none."""
    tables = state.tables
    stopping, dead = tables.stopping, tables.dead
    while before and not (
        before in tables.jobs or before in stopping.by_job or (is_strict and before in dead)
    ):
        before = tables.dependents.before(before)
    if not before:
        before = stopping.last_of_key(key, job_id)
    if not before and is_strict:
        before = dead.last_of_key(key, job_id)
    return before


def live_before(state: State, key: str, job_id: int) -> int:
    """Return the job's nearest live predecessor with this key, or 0 if there is none."""
    live, before = state.tables.jobs, state.tables.dependents.before(job_id)
    while before and before not in live:
        before = state.tables.dependents.before(before)
    extra = live[before].extra if before else None
    return before if extra is not None and extra.unique_key == key else 0
