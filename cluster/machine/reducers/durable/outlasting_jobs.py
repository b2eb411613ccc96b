"""The rule for every cancellation and timeout: work in progress finishes, and a job that only waits
ends. It applies from feature level 19 on.

An interrupted job has no result, so its undo could not run. That is why a begun job with an undo
*outlasts* the caller that has given it up, or the cancellation or timeout of its workflow. But the
earlier undos wait for that job. So it is ended as soon as it only waits (see `idle_jobs`).

Nothing is ended while the job or one of its calls is on a worker. That worker is asked to suspend
the function, which it does only when no step is running. The job is then checked again.

With `finish_calls=False`, a running call is asked to stop, and is undone only if it still
completes. A second cancellation after at least 30 seconds ends a call that does not stop, and the
cluster does that by itself after 24 hours.

The caller cannot be retried until its working calls have ended. If all tries of a call fail after
its caller was cancelled, a retry of the call's dead letter is followed by its undo. `jobs cancel
--no-clean-up` on the called job ends it without its undo.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from cluster.machine.base.schedule_timing_types import key_bucket
from cluster.machine.effects import Effects
from cluster.machine.reducers.durable.child_calls import end_abandoned_call
from cluster.machine.reducers.durable.cleanup_on_cancel import begin_clean_up
from cluster.machine.reducers.jobs.create_cancel_expire import cancel_one
from cluster.machine.reducers.journals.idle_jobs import idle_tree
from cluster.machine.reducers.journals.loose_ends import check_later, note_outlasting
from cluster.machine.reducers.journals.nested_work import is_unwinding, nested_work
from cluster.machine.reducers.workflows.late_waits import impose_deadline
from cluster.machine.state import State
from cluster.machine.stored.durable.tables.loose_ends import ENDING, OUTLASTING, UNDOING, LooseEnd
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workflows.rows import RUNNING
from cluster.machine.stored.workflows.tables.workflows import job_ids_of
from cluster.machine.tables import Job

WAKE_UPS_MAX = 20  # per check; each suspension causes another check


def end_waiting_jobs(state: State, job_ids: list[int], effects: Effects) -> Iterator[None]:
    """Handle jobs that may have begun to wait. Each may outlast, or be called by one that does."""
    for job_id in _with_callers(state, job_ids):
        if job_id in state.tables.loose_ends.outlasting:
            _end_if_waiting(state, state.tables.loose_ends.by_job[job_id], effects)
            yield


def must_suspend(state: State, job_id: int) -> bool:
    """Return whether a job or one of its callers ends if its worker finds the job idle."""
    table = state.tables.loose_ends
    if not table.outlasting:
        return False
    rows = (table.by_job[i] for i in _with_callers(state, [job_id]) if i in table.outlasting)
    return any(job.id == job_id for row in rows for job in _idle_jobs(state, row))


def is_outlasting(state: State, row: LooseEnd) -> bool:
    """Return whether the job is still given up. Another caller may have taken it over, and a
    workflow may have been retried."""
    tables = state.tables
    if row.kind != OUTLASTING or row.job_id not in tables.jobs:
        return False
    if (flow := tables.workflows.by_id.get(row.owner_id)) is not None:
        return flow.cancelled is not None or flow.is_late(state.now_ms)
    caller = tables.callers.find(row.owner_id)
    called = None if caller is None else caller.calls.get(row.job_id)
    return called is not None and called.is_abandoned


def unfinished_job(state: State, row: LooseEnd) -> Job | None:
    """Return the pending or running job for which the undos of the row's owner wait, if there is
    one. That job may be an undo itself."""
    jobs = state.tables.jobs
    if row.kind != UNDOING:
        is_awaited = row.kind == ENDING or is_outlasting(state, row)
        return jobs.get(row.job_id) if is_awaited else None
    return next((jobs.get(each) for each in row.undo_ids if each in jobs), None)


def _has_failed_undo(state: State, row: LooseEnd) -> bool:
    return row.kind == UNDOING and any(each in state.tables.dead for each in row.undo_ids)


def _has_nested_work(state: State, row: LooseEnd) -> bool:
    return is_unwinding(state.tables, row) and any(nested_work(state.tables, [row.job_id]))


def check_loose_end(state: State, key: str, due_ms: int, effects: Effects) -> None:
    """Drop a row that is out of date, and check an outlasting job again, because a breaker may have
    opened. This is a timer handler."""
    table = state.tables.loose_ends
    row = table.by_job.get(int(key))
    if row is None or key_bucket(row.check_ms) != due_ms:
        return
    is_needed = _has_failed_undo(state, row) or _has_nested_work(state, row)
    if unfinished_job(state, row) is None and not is_needed:
        table.drop(row.job_id)
        return
    check_later(state, row)
    if row.kind == OUTLASTING:
        state.jobs_waiting.append(row.job_id)
    elif row.kind == UNDOING:  # Another caller may have taken over the job that the undos wait for.
        state.jobs_waiting.append(row.undo_ids[0])


def add_outlasting_jobs(state: State) -> None:
    """Add the rows of the jobs that were given up below level 19."""
    tables = state.tables
    for caller in sorted(tables.callers.rows(), key=lambda each: each.job_id):
        for job_id in tables.callers.stopping_calls(caller.job_id):
            if caller.calls[job_id].must_finish:
                note_outlasting(state, job_id, caller.job_id)
    for _, flow in sorted(tables.workflows.by_id.items()):
        if flow.state != RUNNING or (flow.cancelled is None and not flow.is_late(state.now_ms)):
            continue
        for plan, step in zip(flow.plans, flow.steps, strict=True):
            is_given_up = flow.cancelled is not None or step.started_ms < flow.deadline_ms
            if is_given_up and plan.finishes_once_begun(state.level):
                for job_id in job_ids_of(step):
                    note_outlasting(state, job_id, flow.id)


def _with_callers(state: State, job_ids: list[int]) -> list[int]:
    """Return these jobs and their callers at any depth, each once."""
    found = [*dict.fromkeys(job_ids)]
    seen = {*found}
    for job_id in found:
        for caller in state.tables.callers.callers_of(job_id):
            if caller.job_id not in seen:
                seen.add(caller.job_id)
                found.append(caller.job_id)
    return found


def _idle_jobs(state: State, row: LooseEnd) -> list[Job]:
    return idle_tree(state, row.job_id, row.since_ms) if is_outlasting(state, row) else []


def _end_if_waiting(state: State, row: LooseEnd, effects: Effects) -> None:
    idle = _idle_jobs(state, row)
    running = [each for each in idle if each.state == lifecycle.RUNNING]
    for each in running[:WAKE_UPS_MAX]:
        effects.functions_woken.append((each.worker_id, each.id, each.attempt))
    if running or not idle or (job := state.mutable_job(row.job_id)) is None:
        return
    state.tables.loose_ends.put(replace(row, kind=ENDING))
    flow = state.tables.workflows.by_id.get(row.owner_id)
    if flow is None:
        end_abandoned_call(state, state.tables.callers.get(row.owner_id), job, effects)
    elif flow.cancelled is None:
        impose_deadline(state, job, flow.deadline_ms)
    elif not begin_clean_up(state, job, flow.cancelled, effects):
        cancel_one(state, job, flow.cancelled, effects)
