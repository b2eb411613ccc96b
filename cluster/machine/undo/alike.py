"""Fast path that restores a page of cancelled jobs that have no side-table data."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import TYPE_CHECKING

from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.beside import has_any
from cluster.machine.time.wheel import DUE
from cluster.machine.undo.former import due_again_ms

if TYPE_CHECKING:
    from cluster.machine.effects import Effects
    from cluster.machine.jobs.dead_letters.table import DeadJob
    from cluster.machine.state import State
    from cluster.machine.undo.former import Former


def live_again(state: State, former: Former, letters: Sequence[DeadJob], effects: Effects) -> bool:
    """Restore all these cancelled jobs, which must be sorted by id. Return False, with nothing
    changed, if any of them needs the general path."""
    tables, jobs = state.tables, [letter.job for letter in letters]
    ids = [job.id for job in jobs]
    own = {*ids}
    if (
        former.has_more
        or former.needs
        or any(
            job.extra is not None
            or job.state not in lifecycle.REASON
            or job.run_at_ms == lifecycle.FOR_JOBS_MS
            for job in jobs
        )
        or any(tables.jobs.row_of_each(ids))
        or has_any(tables.dead, own)
        or has_any(tables.stopping.by_job, own)
    ):
        return False
    now_ms, at = state.now_ms, 0
    for _, run in groupby([(id(job.kind), job.run_at_ms) for job in jobs]):
        some = jobs[at : at + len(list(run))]
        at += len(some)
        kind, due_ms = tables.intern(some[0].kind.spec), due_again_ms(state, some[0].run_at_ms)
        kind.jobs += len(some)
        timer, after = None, lifecycle.READY
        if due_ms > now_ms:
            timer = state.timers.add(due_ms, DUE, [job.id for job in some])
            after = lifecycle.SCHEDULED
        for job in some:
            job.kind, job.state, job.timer = kind, after, timer
            job.run_at_ms, job.worker_id, job.started_ms = due_ms, 0, 0
        tables.count_kind(kind, after, len(some))
        if timer is None:
            effects.jobs_ready += some
    tables.jobs.apart.put_run(ids, jobs)
    state.totals.submitted += len(jobs)
    state.totals.uncancelled += len(jobs)
    return True
