"""Finds the cancelled calls that a function's clean-up and the undos of its steps wait for."""

from collections.abc import Iterator

from cluster.machine.reducers.journals.nested_work import left_by, nested_work, unwinding_jobs
from cluster.machine.tables import Tables


def calls_before_clean_up(tables: Tables, job_id: int) -> list[int]:
    """Return the jobs that the function has given up and that still work or clean up, at any depth.

    The undos of calls do not count, because they may need a lock that the function holds. If it
    holds a lock or runs under one, the same goes for the clean-up of calls.
    """
    job_ids = tables.callers.stopping_calls(job_id) + unwinding_jobs(tables, job_id)
    if job_ids and _is_under_lock(tables, job_id):
        work = _work_without_clean_up(tables, job_ids)
    else:
        work = nested_work(tables, job_ids)
    return [each for each in work if not tables.loose_ends.is_undo(each)]


def _is_under_lock(tables: Tables, job_id: int) -> bool:
    """Return whether the function or an ancestor has `locks=`, or is in an `app.lock` block."""
    if job_id in tables.shared_locks.names_by_job:  # Its caller may have given it up.
        return True
    function = tables.functions.find(job_id)
    prefix = f"{function.tenant}." if function is not None and function.tenant else ""
    lineage = [job_id]
    seen = {job_id}
    for each in lineage:
        has_lease = any(name.startswith(prefix) for name in tables.locks.leased_by(each))
        if has_lease or each in tables.lock_queues.by_job:
            return True
        callers = [row.job_id for row in tables.callers.callers_of(each) if row.job_id not in seen]
        lineage += callers
        seen.update(callers)
    return False


def _work_without_clean_up(tables: Tables, job_ids: list[int]) -> Iterator[int]:
    """Like `nested_work`, but replace a function that cleans up by the calls it made earlier."""
    found = [*nested_work(tables, job_ids)]
    seen = {*found}
    for job_id in found:
        function = tables.functions.find(job_id)
        if function is None or not function.only_cleans_up() or tables.loose_ends.is_undo(job_id):
            yield job_id
            continue
        cancelled = {wait.awaited_job for wait in function.cancelled_waits}
        earlier = [each for each in tables.callers.open_calls(job_id) if each in cancelled]
        work = nested_work(tables, [*earlier, *left_by(tables, job_id)])
        left = [each for each in work if each not in seen]
        found += left
        seen.update(left)
