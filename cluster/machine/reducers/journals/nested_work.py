"""Finds the nested work that the undos of a function or workflow wait for, from level 19 on.

A call or workflow step may end, or be given up, while its clean-up, its own calls or their undos
are unfinished. That work came later than the owner's completed steps, so it is undone first. A
loose end links such a job to its owner for as long as any of that work is left.

A failed undo does not hold up the earlier ones, as in any chain of undos.
"""

from collections.abc import Iterable, Iterator

from cluster.machine.stored.durable.tables.loose_ends import OUTLASTING, UNDOING, LooseEnd
from cluster.machine.tables import Tables


def unwinding_jobs(tables: Tables, owner_id: int) -> list[int]:
    """Return the owner's calls or steps that may have left work."""
    rows = tables.loose_ends.of_owner(owner_id)
    return [row.job_id for row in rows if is_unwinding(tables, row)]


def jobs_before_undo(tables: Tables, owner_id: int, undo_id: int) -> list[int]:
    """Return the jobs whose `nested_work` must end before this undo starts. A function that has
    ended may still be undoing a call that it gave up earlier."""
    job_ids = unwinding_jobs(tables, owner_id)
    if owner_id in tables.jobs:
        return job_ids
    for row in tables.loose_ends.of_owner(owner_id):
        if row.kind == UNDOING and row.job_id < undo_id:
            job_ids += filter(tables.jobs.__contains__, row.undo_ids)
    return job_ids


def is_unwinding(tables: Tables, row: LooseEnd) -> bool:
    """A live job that does not clean up has been retried, and belongs to its owner again."""
    if row.kind in (OUTLASTING, UNDOING):
        return False
    if row.job_id not in tables.jobs:
        return True
    function = tables.functions.find(row.job_id)
    return function is not None and function.cancellation() is not None


def nested_work(tables: Tables, job_ids: Iterable[int]) -> Iterator[int]:
    """Yield those of these jobs that are unfinished, and what the others have left at any depth."""
    found = [*job_ids]
    seen = {*found}
    for job_id in found:
        if job_id in tables.jobs or job_id in tables.stopping.by_job:
            yield job_id
            continue
        left = [each for each in left_by(tables, job_id) if each not in seen]
        found += left
        seen.update(left)


def left_by(tables: Tables, job_id: int) -> Iterator[int]:
    """Yield the calls that this job has given up, and the undos of its calls."""
    yield from tables.callers.stopping_calls(job_id)
    for row in tables.loose_ends.of_owner(job_id):
        if row.kind == UNDOING:
            yield from row.undo_ids
        elif is_unwinding(tables, row):
            yield row.job_id
