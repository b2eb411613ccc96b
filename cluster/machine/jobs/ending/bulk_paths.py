"""Bulk fast paths that complete or cancel many similar jobs, updating shared counters only once."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import groupby
from typing import TYPE_CHECKING

from cluster.machine.effects import EndedSlice, Finished
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.side_tables import have_side_data

if TYPE_CHECKING:
    from cluster.machine.commands import CompleteJobs, CompleteMany
    from cluster.machine.effects import Effects
    from cluster.machine.state import State
    from cluster.machine.tables import Job, SpecRow, Tables
    from cluster.timerwheel import Timer

BULK_JOBS_MIN = 8  # for fewer jobs, the bulk path is no faster
CANCEL = lifecycle.transitions("cancel")


def cancel_in_bulk(
    state: State, jobs: Sequence[Job | None], reason: str, effects: Effects
) -> Sequence[Job]:
    """Cancel pending jobs in bulk, as `cancel_one` would, and return their rows. Returns nothing,
    with nothing changed, if any job needs individual handling."""
    tables, now_ms = state.tables, state.now_ms
    rows = [
        job
        for job in jobs
        if job is not None
        and job.extra is None
        and job.state in lifecycle.REASON
        and job.run_at_ms != lifecycle.FOR_JOBS_MS
    ]
    own = {job.id for job in rows}
    if len(own) < max(len(jobs), BULK_JOBS_MIN) or have_side_data(tables, own):
        return ()
    home, ids = tables.jobs.home_of(rows[0].id), [job.id for job in rows]
    if not home.page_of(ids[0]).keys() >= own:
        return ()
    home.drop(ids)
    at = 0
    for _, run in groupby([(id(job.kind), job.state, id(job.timer)) for job in rows]):
        first, count = rows[at], len(list(run))
        at += count
        if first.timer is not None:
            state.timers.drop(first.timer, count)
        tables.count_kind(first.kind, first.state, -count)
        first.kind.jobs -= count
        if not first.kind.jobs:
            tables.forget_spec(first.kind)
    for job in rows:
        job.state, job.timer = CANCEL[job.state], None
    state.totals.cancelled += len(rows)
    effects.jobs_withdrawn += rows
    effects.jobs_finished += [Finished(job, now_ms, None, "cancelled", reason) for job in rows]
    return rows


def may_stay_in_slice(tables: Tables, job_ids: Collection[int]) -> bool:
    """Return whether these jobs can complete as a slice: no breaker or side table needs each of
    them."""
    return not (len(tables.breakers) or have_side_data(tables, job_ids))


def complete_slices(
    state: State, command: CompleteJobs | CompleteMany, holders: list[int], effects: Effects
) -> list[tuple[SpecRow, Timer | None, int]] | None:
    """Complete jobs that are still in slices without creating rows. Returns (spec, timer, count)
    for each slice, or None, with nothing changed, if any job needs individual handling."""
    tables, ids = state.tables, command.job_ids
    apart = tables.jobs.apart
    found = apart.slices_of(ids)
    if found is None or (command.logs and any(command.logs)) or not may_stay_in_slice(tables, ids):
        return None
    at = 0
    for some, count in found:
        start, at, worker_id = at, at + count, some.like.worker_id
        by = holders[start:at]
        if (
            command.attempts[start:at].count(some.like.attempt) < count
            or by.count(worker_id) + by.count(0) < count
        ):
            return None
    at, outputs = 0, command.outputs or ()
    for some, count in found:
        start, at = at, at + count
        part = ids[start:at]
        holder = tables.workers.get(some.like.worker_id)
        if holder is not None:
            holder.end(some, part, is_closed=some.like.id in apart.closed)
        rate = tables.workers.rates.get(some.like.worker_id)
        spent = None if rate is None else rate.spent(state.now_ms - some.like.started_ms)
        ended = EndedSlice(some.ended(), part, state.now_ms, outputs[start:at], spent=spent)
        effects.jobs_finished.add_lazy_run(ended.first(), count, ended)
    apart.drop_slices(ids, found)
    return [(some.like.kind, some.like.timer, count) for some, count in found]
