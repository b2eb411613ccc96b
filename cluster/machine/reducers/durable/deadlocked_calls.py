"""Breaks the cycles of calls and retained locks that `reducers.locks.cycles` finds, from level 19
on.

If several holders have work under their locks, none can give its lock up without risking a lost
update. As in a database, one of them loses: a call in the cycle ends with `Deadlock`, and its job
never runs. That is the call that has closed the cycle, unless it is clean-up or its job has begun.
The outcome is saved in the caller's journal, so every replay gets it.

In any other cycle, a suspended holder gives up its locks.
"""

from collections.abc import Iterable

from msgspec import Raw

from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.effects import Effects
from cluster.machine.reducers.durable.child_calls import fail_call
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import JobEnd, encode_outcome
from cluster.machine.reducers.locks.cycles import (
    Hold,
    Holds,
    cycle_of_calls,
    has_work_under_locks,
    is_suspended_holder,
)
from cluster.machine.reducers.locks.retention import has_exclusive_step
from cluster.machine.state import State
from cluster.machine.tables import Tables
from quorate.wire.durable_values import DEADLOCK


def break_cycles(state: State, caller: int, called: Iterable[int], effects: Effects) -> None:
    """Break all cycles through these calls of a function."""
    tables = state.tables
    if state.level < LEVEL_19 or not tables.lock_queues.by_job:
        return
    job_ids = dict.fromkeys(called)
    while True:
        in_use = cycle_of_calls(tables, caller, job_ids, has_work_under_locks)
        if hold := _losing_hold(tables, in_use):
            _fail_with_deadlock(state, hold, effects)
            if hold.call.caller == caller:
                job_ids.pop(hold.call.job_id, None)
        elif cycle := cycle_of_calls(tables, caller, job_ids, is_suspended_holder):
            _give_up_locks(state, cycle)
        else:
            return


def _losing_hold(tables: Tables, cycle: Holds) -> Hold | None:
    """Return the first lock in a cycle of several whose waiting call may fail."""
    if len(cycle) < 2:
        return None
    for hold in cycle:
        row = tables.functions.find(hold.call.caller)
        if row is None or row.only_cleans_up() or tables.jobs[hold.call.job_id].attempt:
            continue
        if tables.functions.waits_for_job(row, hold.call.job_id):
            return hold
    return None


def _fail_with_deadlock(state: State, hold: Hold, effects: Effects) -> None:
    row = state.tables.functions.by_job[hold.call.caller]
    job = state.tables.jobs[hold.call.job_id]
    task = job.spec_row.spec.name
    lock = hold.name.removeprefix(f"{row.tenant}.")
    message = (
        f"The call of {task} needs lock {lock}, which job {hold.job_id} keeps while it waits for a "
        "lock of this job or its callers. Take all these locks in the outermost caller's `locks=`, "
        "instead of in the called jobs. The called job has not run."
    )
    end = JobEnd(
        id=str(job.id),
        name=task,
        status="cancelled",
        attempt=0,
        error_type=DEADLOCK,
        error_message=message,
        output=Raw(b"null"),
    )
    fail_call(state, row, job.id, encode_outcome(end), "would have deadlocked", effects)


def _give_up_locks(state: State, cycle: Holds) -> None:
    """A function that has no work under its locks goes first."""
    tables = state.tables

    def risk(hold: Hold) -> tuple[bool, bool]:
        job = tables.jobs[hold.job_id]
        return has_exclusive_step(tables, job), has_work_under_locks(tables, job)

    hold = min(cycle, key=risk)
    tables.lock_holders.drop(hold.job_id)
    state.attempts_ended.append(hold.job_id)  # `locks.handover` then releases its locks.
