"""Finds the work that a job with ON_CONFLICT_CANCEL_PREVIOUS must wait for, from level 19 on.

Such a job cancels the earlier jobs of its key. It starts when they have stopped, and so have the
jobs that they called, and when all their undos have run. A failed undo blocks it until that dead
letter is retried or purged, because a later repair could otherwise reverse the new job's work.

The job watches one unfinished job at a time, through an ordinary dependency. The end of that job
may create undos, so the next one is chosen after the command: see `advance_superseding_jobs`.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from cluster.machine.reducers.journals.steps_kept_on_retry import has_unfinished_undo
from cluster.machine.stored.durable.tables.loose_ends import UNDOING
from cluster.machine.tables import Tables


class SupersededWork(NamedTuple):
    """`job_ids` are the jobs that are unfinished or may still get undos. `awaited_id` is the job to
    watch, or 0 if nothing is left."""

    job_ids: tuple[int, ...]
    awaited_id: int


def superseded_work(tables: Tables, known_ids: Iterable[int], new_id: int) -> SupersededWork:
    """Return what is left of these jobs, their calls and their undos. The job `new_id` does not
    count, although one of them may have called it."""
    job_ids = [*dict.fromkeys(known_ids)]
    seen = {new_id, *job_ids}
    unfinished: list[int] = []
    kept: list[int] = []
    for job_id in job_ids:
        started = [each for each in _unfinished_work_of(tables, job_id) if each != new_id]
        if _is_active(tables, job_id) or _has_failed_undo(tables, job_id):
            unfinished.append(job_id)
        elif not started:
            continue
        kept.append(job_id)
        unfinished += [each for each in started if each in tables.dead]
        job_ids += [each for each in started if each not in seen]
        seen.update(started)
    return SupersededWork(tuple(kept), next(iter(unfinished), 0))


def _is_active(tables: Tables, job_id: int) -> bool:
    return job_id in tables.jobs or job_id in tables.stopping.by_job


def _has_failed_undo(tables: Tables, job_id: int) -> bool:
    function = tables.functions.find(job_id)
    return function is not None and job_id in tables.dead and has_unfinished_undo(function)


def _unfinished_work_of(tables: Tables, job_id: int) -> Iterator[int]:
    """Yield the job's unfinished calls and undos, and its undos that are dead letters."""
    if (caller := tables.callers.find(job_id)) is not None:
        own_ids = (each for each, called in caller.calls.items() if called.is_own)
        yield from (each for each in own_ids if _is_active(tables, each))
    for row in tables.loose_ends.of_owner(job_id):
        if row.kind == UNDOING:
            yield from (i for i in row.undo_ids if _is_active(tables, i) or i in tables.dead)
        elif _is_active(tables, row.job_id):
            yield row.job_id
