"""Decides whether a job that has not completed still keeps its unique key, from level 18 on.

The key's record stays for its TTL in any case, so that an erasure can make it final. The decision
is made at each use of the key, and so follows a purge of the dead letter and the undo of a purge.

A dead letter with saved steps also counts as having had effects if it has failed through a time
limit or a lost worker, or has raised `BeginAgain`. So does a step with an unknown outcome that has
read its `step_key`, or follows `ctx.uuid()` or `ctx.random()`. Only an undone result, or
`NonRetryable` on the step's only try, is a known outcome.
"""

from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.reducers.journals.undone_work import failed_calls, is_wholly_undone
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import Function
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob
from cluster.machine.stored.jobs.tables.keys import UniqueRecord

# The error types of an attempt that a shutdown has interrupted, or whose process has died.
INTERRUPTIONS = ("worker_stopped", "ProcessCrashed")


def is_free(state: State, record: UniqueRecord | None) -> bool:
    """Return whether a new job may take the key of a job that has this record."""
    if record is None:
        return True
    return record.end == lifecycle.FAILED and not may_have_had_effects(state, record.job_id)


def awaits_repair(state: State, record: UniqueRecord) -> bool:
    """Return whether a dead letter keeps the key, because a new job could repeat its effects."""
    return record.end == lifecycle.FAILED and may_have_had_effects(state, record.job_id)


def may_have_had_effects(state: State, job_id: int) -> bool:
    """Return whether the job is a dead letter whose work a retry continues, but a new job would
    repeat or lose."""
    job_ids = [job_id]
    seen = {job_id}
    for each in job_ids:
        if _has_own_effects(state, each):
            return True
        if state.level >= LEVEL_19 and each in state.tables.dead:
            calls = [call for call in failed_calls(state, each) if call not in seen]
            seen.update(calls)
            job_ids += calls
    return False


def _has_own_effects(state: State, job_id: int) -> bool:
    tables = state.tables
    if (letter := tables.dead.get(job_id)) is None:
        return False
    function = tables.functions.find(job_id)
    if function is not None and _has_work_left(state, function):
        return True
    mailbox = tables.mailboxes.by_job.get(job_id)
    if mailbox is not None and (mailbox.unread or mailbox.received):
        return True
    if any(use.read_public_id for use in tables.spending.of(job_id).uses):
        return True
    return _has_unknown_outcome(letter)


def _has_work_left(state: State, function: Function) -> bool:
    if not function.has_done_work():
        return False
    return state.level < LEVEL_19 or not is_wholly_undone(state, function)


def _has_unknown_outcome(letter: DeadJob) -> bool:
    """Return whether a job that must start only once was lost or stopped in the middle."""
    job = letter.job
    if job.spec_row.spec.max_retries or job.extra is None:
        return False
    return any(
        each.outcome in ("lost", "timeout") or each.error_type in INTERRUPTIONS
        for each in job.extra.attempts or ()
    )
