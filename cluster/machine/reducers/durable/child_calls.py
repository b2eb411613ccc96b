"""Creates, cancels and undoes the child jobs that durable functions call.

One log entry creates a child and opens the caller's wait. The entry that ends the child also saves
its outcome for the caller. So a crash can neither duplicate a call nor lose its result.

When a caller ends, its open calls are cancelled. From level 19 on, that happens before the undos of
its steps if it has failed. If the caller failed permanently or was cancelled, its completed calls
are undone (saga compensation), the latest first.

From feature level 12 on, a call that another function waits for passes to that function instead of
being cancelled. A running call that has an undo is asked to stop and stays in the table as
abandoned. If it completes all the same, it is undone. The undos of its caller's other calls wait
for its end, so that their order holds. A call that must finish is abandoned in the same way, but is
not asked to stop, and keeps its retries. It ends once it only waits: see `outlasting_jobs`.
The undos also wait for what a call has left at any depth: see `nested_work`.
"""

from msgspec import json
from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.base.command_results import Rejected, Submitted
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_14, LEVEL_15, LEVEL_18
from cluster.machine.base.yielding_generators import Yielding, as_yielding, run_to_end
from cluster.machine.effects import Effects, Finished
from cluster.machine.reducers.attempts.failed_attempts import restart_attempt
from cluster.machine.reducers.durable.cleanup_on_cancel import (
    ask_to_stop,
    begin_clean_up,
    must_finish,
)
from cluster.machine.reducers.durable.key_seeds import inherit_keys, remember_call
from cluster.machine.reducers.durable.resumed_calls import follow_rename, outcome_of, resume_call
from cluster.machine.reducers.durable.wakeups import durable_functions, end_wait, restores_types
from cluster.machine.reducers.jobs.create_cancel_expire import (
    attach_logical_time,
    cancel_one,
    logical_time_of,
)
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import (
    outcome_json,
    split_outcome,
)
from cluster.machine.reducers.jobs.keys.debounced_options import replace_limit_keys
from cluster.machine.reducers.jobs.keys.in_order_and_debounce import is_debounced_whole
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import free_unique
from cluster.machine.reducers.jobs.links.compensation_queue_choice import with_compensation_queue
from cluster.machine.reducers.jobs.links.dependencies_and_callbacks import (
    create_after,
    create_first_undos,
    submit_linked,
)
from cluster.machine.reducers.jobs.links.priority_inheritance import raise_priority
from cluster.machine.reducers.jobs.watchers import (
    IMMEDIATE_WATCHER_KINDS,
    on_end,
    on_purge,
    on_revival,
)
from cluster.machine.reducers.journals.loose_ends import (
    add_loose_end,
    note_outlasting,
    note_unwinding,
)
from cluster.machine.reducers.journals.steps_kept_on_retry import (
    is_key_use,
    mark_undone,
    records_before_last_step,
    trim_for_retry,
)
from cluster.machine.reducers.limits.budgets import exempt_undos
from cluster.machine.reducers.locks.shared_locks import share_locks
from cluster.machine.state import NO_JOBS, State
from cluster.machine.stored.applications.tables import WorkerVersions
from cluster.machine.stored.durable.commands import Call
from cluster.machine.stored.durable.rows import (
    ENDED,
    JOB_UNSUCCESSFUL,
    REPAIRED_MARK,
    Called,
    Caller,
    CallUndo,
    CancelledCall,
    Function,
    Repair,
    Wait,
)
from cluster.machine.stored.durable.tables.child_calls import (
    CALLERS,
    CALLS,
    UNDOS,
    with_payload_digest,
)
from cluster.machine.stored.durable.tables.loose_ends import ENDING, UNCOVERED, UNDOING
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.commands import SubmitLinked
from cluster.machine.stored.jobs.rows import ON_CONFLICT_REJECT, JobSpec, JobWatcher, LinkedGroup
from cluster.machine.stored.jobs.tables.links import Dependents
from cluster.machine.tables import Job
from quorate.wire.durable_values import SUBMITTED

JOBS_PER_YIELD = 100  # jobs created or cancelled before yielding to the event loop
OUTCOME_TEXTS = {lifecycle.COMPLETED: "has completed", lifecycle.FAILED: "has failed"}
IMMEDIATE_WATCHER_KINDS.add(CALLERS)


def call_child(
    state: State, job: Job, row: Function, move: Call, effects: Effects
) -> Rejected | int:
    """Apply a function's call of a child job: create the child, or find the job that has its unique
    key, and open a wait for its end. Return 0 or the rejection."""
    tables, first_new_id = state.tables, state.next_job_id
    if move.end is not None:
        durable_functions(state).open(row, replace(move.wait, opened_ms=state.now_ms))
        types = move.end.types if restores_types(state, job) else ""
        end_wait(
            state, row, row.waits[-1], move.end.kind, bytes(move.end.value), effects, types=types
        )
        return 0
    if state.level >= LEVEL_14:
        move = with_payload_digest(move)
        if move.other_names:
            follow_rename(state, row, move)
        if row.restarts and resume_call(state, row, move, _spec_of(job, move), effects):
            return 0
        row.forget_half_done(lambda wait: wait.stable_name == move.wait.stable_name)
    child_id = _create_child(state, job, move, effects)
    if isinstance(child_id, Rejected):
        return child_id
    if child_id in (0, job.id):
        return Rejected.CONFLICT
    wait = replace(move.wait, awaited_job=child_id, opened_ms=state.now_ms)
    letter = tables.dead.get(child_id)
    if letter is not None:  # A dead letter still holds the unique key.
        durable_functions(state).open(row, wait)
        end_wait(state, row, wait, JOB_UNSUCCESSFUL, outcome_of(letter), effects)
        return 0
    if child_id not in tables.jobs:
        return Rejected.JOB_OVER
    durable_functions(state).open(row, wait)
    is_own = child_id >= first_new_id
    undo = move.undo and with_compensation_queue(
        state, move.undo, tables.jobs[child_id].spec_row.spec.queue
    )
    is_named = state.level >= LEVEL_14 and tables[WorkerVersions].find(job.worker_id) is not None
    called = Called(
        wait,
        is_own,
        undo,
        is_named=is_named,
        must_finish=move.must_finish,
        takes_types=restores_types(state, job),
        reads_json=move.reads_json,
    )
    if state.level >= LEVEL_15 and (extra := tables.jobs[child_id].extra) is not None:
        called = replace(called, unique_key=extra.unique_key)
    tables.callers.add(job.id, child_id, inherit_keys(state, row, called))
    if is_own:
        share_locks(state, job.id, child_id)
    else:
        _adopt(state, job.id, child_id, effects)
        raise_priority(state, [child_id], job.spec_row.spec.priority, effects)
    return 0


def submit_detached(
    state: State, job: Job, row: Function, move: Call, effects: Effects
) -> Rejected | int:
    """Create a job that is independent of the function, and save its id in the same log entry."""
    child_id = _create_child(state, job, move, effects)
    if isinstance(child_id, Rejected):
        return child_id
    if child_id in (0, job.id):
        return Rejected.CONFLICT
    if job.id not in state.tables.jobs:  # The new job has superseded the function itself.
        return 0
    wait = replace(move.wait, opened_ms=state.now_ms)
    durable_functions(state).open(row, wait)
    # The id does not come first, because `call_origins` would derive the keys of a call from it.
    outcome = json.encode({"status": SUBMITTED, "id": str(child_id)})
    end_wait(state, row, wait, ENDED, outcome, effects)
    return 0


def _adopt(state: State, caller: int, job_id: int, effects: Effects) -> None:
    """Take over a job that another function has abandoned, so that the job is not undone while its
    new caller needs it."""
    callers = state.tables.callers
    for row in callers.callers_of(job_id):
        if row.calls[job_id].is_abandoned:
            callers.remove(row, job_id)
            _make_owner(callers.get(caller), job_id)
            _undo_abandoned(state, row, effects)


def _make_owner(row: Caller, job_id: int) -> None:
    row.calls[job_id] = replace(row.calls[job_id], is_own=True)


def _spec_of(caller: Job, move: Call) -> JobSpec:
    """Return the options of a called job, which is at least as urgent as its caller."""
    spec, priority = move.groups[0].spec, caller.spec_row.spec.priority
    is_raised = spec.priority > priority and not move.is_detached
    return replace(spec, priority=priority) if is_raised else spec


def _create_child(state: State, job: Job, move: Call, effects: Effects) -> int | Rejected:
    """Submit the called job and return its id."""
    group: LinkedGroup = replace(move.groups[0], spec=_spec_of(job, move))
    if state.level >= LEVEL_18 and not move.is_detached and _has_key_of(job, group):
        return Rejected.CONFLICT  # The child would wait for the end of its caller.
    first_new_id = state.next_job_id
    result = run_to_end(as_yielding(submit_linked(state, SubmitLinked([group]), effects)))
    state.new_jobs, state.submitted = NO_JOBS, None
    if not isinstance(result, Submitted):
        assert isinstance(result, Rejected)
        return result
    child_id = result.first if result.ids is None else result.ids[0]
    if child_id < 0:  # The call gets the failure of the dead letter that keeps its key.
        return 0 if group.on_conflict == ON_CONFLICT_REJECT or move.is_detached else -child_id
    if child_id >= first_new_id:
        if (logical_time := logical_time_of(job)) is not None:
            attach_logical_time(state, range(child_id, child_id + 1), logical_time)
        if move.notes and child_id in state.tables.jobs:
            state.tables.job_notes.put(child_id, move.notes)
        if move.keys is not None:
            state.tables.job_keys.put(child_id, move.keys)
        else:
            state.unblocked_jobs.append(child_id)  # The job may be assigned in this log entry.
    elif is_debounced_whole(state, group):
        state.tables.job_notes.put(child_id, move.notes)
        replace_limit_keys(state, child_id, move.keys, effects)
        if (logical_time := logical_time_of(job)) is not None:
            attach_logical_time(state, range(child_id, child_id + 1), logical_time)
    return child_id


def _has_key_of(caller: Job, group: LinkedGroup) -> bool:
    return caller.extra is not None and group.unique_keys == [caller.extra.unique_key]


# -- the end of what was called --------------------------------------------------------------------


@on_end(CALLS)
def call_ended(state: State, watcher: JobWatcher, finished: Finished, effects: Effects) -> None:
    row, outcome = state.tables.callers.get(watcher.id), outcome_json(finished)
    if row.calls[finished.job.id].is_own:
        note_unwinding(state, finished.job, row.job_id)
    if row.calls[finished.job.id].is_abandoned:
        _abandoned_ended(state, row, finished.job, outcome, effects)
    else:
        _save_outcome(state, row, finished, outcome, effects)
    state.note_built(len(outcome))  # Each caller of a job with a unique key gets a copy.


def _save_outcome(
    state: State, row: Caller, finished: Finished, outcome: bytes, effects: Effects
) -> None:
    job = finished.job
    callers, called = state.tables.callers, row.calls[job.id]
    types = finished.output_types if called.takes_types else ""
    kind = ENDED if job.state == lifecycle.COMPLETED else JOB_UNSUCCESSFUL
    if kind == ENDED:
        callers.complete(row, job.id, outcome)
    elif job.state == lifecycle.FAILED:
        callers.fail(row, job.id)
    else:
        callers.remove(row, job.id)
    function = durable_functions(state).find(row.job_id)
    if function is None:
        return
    waits = durable_functions(state).waits_for_job(function, job.id)
    is_needed = waits or called.has_failed
    if state.level >= LEVEL_15 and (kind == ENDED or is_needed):
        ended = (each for child, each in reversed(effects.functions_ended) if child.id == job.id)
        child_function = durable_functions(state).find(job.id) or next(ended, None)
        is_unsettled = child_function is None or child_function.has_used_key()
        continues = called.always_continues(state.level)
        keeps_keys = kind == ENDED or continues or called.public_job or is_unsettled
        if called.is_own and keeps_keys:
            remember_call(function, called, job, child_function)
    mark = called.mark_of_result(state.level) if kind == ENDED else 0
    if types and waits:
        _leave_worker_without_types(state, row.job_id, effects)
    text = split_outcome(outcome)[0]
    for wait in waits:
        end_wait(state, function, wait, kind, text, effects, event_number=mark, types=types)
    if waits or kind != ENDED or not called.has_failed:
        return
    has_record = any(
        each.name == called.wait.name and not is_key_use(each) for each in function.records
    )
    if state.level >= LEVEL_14 and (called.has_new_inputs or not has_record):
        # The caller was retried, and has yet to make the call again.
        row.calls[job.id] = replace(called, outcome=outcome, output_types=types)
        state.tables.warm.callers.add(row.job_id)
    elif row.job_id in state.tables.dead:
        _replace_failure_record(state, function, called, text, types)


def _leave_worker_without_types(state: State, job_id: int, effects: Effects) -> None:
    """End the caller's attempt if it has since moved to a worker that would read plain JSON."""
    job = state.mutable_job(job_id)
    if job is not None and job.state == lifecycle.RUNNING and not restores_types(state, job):
        restart_attempt(state, job, effects)


def _abandoned_ended(state: State, row: Caller, job: Job, outcome: bytes, effects: Effects) -> None:
    if job.state == lifecycle.COMPLETED:
        state.tables.callers.complete(row, job.id, outcome)
    elif job.state == lifecycle.FAILED and row.calls[job.id].must_finish:
        state.tables.callers.fail(row, job.id)  # Its retry may get the result to undo.
    else:
        state.tables.callers.remove(row, job.id)
    _undo_abandoned(state, row, effects)


def _undo_abandoned(state: State, row: Caller, effects: Effects) -> None:
    """Undoes the completed calls that the function has abandoned, once none of them runs."""
    tables = state.tables
    if tables.callers.stopping_calls(row.job_id) or row.job_id in tables.stopping.by_job:
        return
    abandoned_ids = [i for i in reversed(row.calls) if row.calls[i].is_abandoned]
    abandoned_ids = [i for i in abandoned_ids if row.calls[i].outcome]
    undone = [row.calls[i] for i in abandoned_ids]
    last_undo = run_to_end(_create_undos(state, row, undone, effects))
    for job_id in abandoned_ids:
        free_unique(state, row.calls[job_id].unique_key, job_id)
        tables.callers.remove(row, job_id)
    if last_undo and row.job_id in tables.dead:
        _prepare_retry(state, row, undone, last_undo)
    if not row.calls:
        tables.callers.drop(row.job_id)


def _replace_failure_record(
    state: State, row: Function, called: Called, outcome: bytes, types: str
) -> None:
    """Replace the failure record of a call that has since been retried and completed. When the
    failed caller is retried, it continues with that result."""
    handled_records = records_before_last_step(row) if state.level >= LEVEL_12 else 0
    mark = called.mark_of_result(state.level)
    records = tuple(
        replace(
            each,
            kind=ENDED,
            value=outcome,
            types=types,
            at_ms=state.now_ms,
            event_number=REPAIRED_MARK if n < handled_records else mark,
        )
        if each.kind == JOB_UNSUCCESSFUL and each.name == called.wait.name
        else each
        for n, each in enumerate(row.records)
    )
    durable_functions(state).put_records(row, records)


@on_purge(CALLS)
def forget_call(state: State, watcher: JobWatcher, job_id: int, payload: ColdBytes) -> None:
    callers = state.tables.callers
    row = callers.get(watcher.id)
    was_abandoned = row.calls[job_id].is_abandoned
    callers.remove(row, job_id)
    if was_abandoned and not row.calls:  # The caller may have ended.
        callers.drop(row.job_id)


# -- the end of callers ----------------------------------------------------------------------------


@on_revival(CALLERS)
def reopen_waits(state: State, watcher: JobWatcher, job_id: int, effects: Effects | None) -> None:
    """Reopen a retried caller's waits for its unfinished calls. A failed call may have been retried
    too, and must not be made a second time. A call with a digest needs no wait before the caller
    makes it again; see `resumed_calls.py`."""
    row = durable_functions(state).find(job_id)
    for called_id, called in state.tables.callers.get(job_id).calls.items():
        if row is None or called_id not in state.tables.jobs or called.is_abandoned:
            continue
        if called.wait.payload_digest:
            continue
        journal_names = {*(each.name for each in row.records), *(each.name for each in row.waits)}
        if called.wait.name not in journal_names:
            durable_functions(state).open(row, replace(called.wait, opened_ms=state.now_ms))


@on_end(CALLERS)
def cancel_open_calls(
    state: State, watcher: JobWatcher, finished: Finished, effects: Effects
) -> Yielding[None]:
    """Cancel the unfinished calls of a caller that has ended."""
    caller_outcome = OUTCOME_TEXTS.get(finished.job.state, "was cancelled")
    yield from cancel_calls(state, watcher.id, caller_outcome, effects)


def cancel_calls(
    state: State, caller: int, caller_outcome: str, effects: Effects, *, has_failed: bool = False
) -> Yielding[None]:
    """Cancel the calls of this caller that have not ended. A failed call that an operator has
    retried outlasts the caller's failure, as it does if the retry comes after that failure."""
    row = state.tables.callers.find(caller)
    live_ids = [i for i in row.calls if i in state.tables.jobs] if row is not None else []
    if row is not None and state.level >= LEVEL_15 and (has_failed or caller in state.tables.dead):
        live_ids = [i for i in live_ids if not row.calls[i].is_resumable]
    for count, job_id in enumerate(live_ids, 1):
        assert row is not None
        _cancel(state, row, job_id, caller_outcome, effects)
        if count % JOBS_PER_YIELD == 0:
            yield


def _cancel(state: State, row: Caller, job_id: int, caller_outcome: str, effects: Effects) -> None:
    """Close the caller's waits for a job and cancel the job, unless someone else submitted it or
    another function takes it over."""
    called, function = row.calls[job_id], durable_functions(state).find(row.job_id)
    if called.is_abandoned:
        return
    if function is not None:
        for wait in durable_functions(state).waits_for_job(function, job_id):
            durable_functions(state).close(function, wait)
    should_cancel = called.is_own and not _transfer_ownership(state, row, job_id)
    job = state.mutable_job(job_id) if should_cancel and not must_finish(state, job_id) else None
    may_need_undo = called.undo is not None and state.level >= LEVEL_12
    reason = f"job {row.job_id}, which called it, {caller_outcome}"
    if job is not None and function is not None and state.level >= LEVEL_14:
        _note_interruption(state, function, called, job)
    _note_loose_end(state, row, job_id, should_cancel)
    if should_cancel:  # The caller may have taken its locks anew since it made the call.
        share_locks(state, row.job_id, job_id)
    if job is not None and not begin_clean_up(state, job, reason, effects):
        if may_need_undo and job.state == lifecycle.RUNNING:
            ask_to_stop(state, job, effects)
        else:
            cancel_one(state, job, reason, effects)
    if should_cancel and may_need_undo and job_id in state.tables.jobs:
        row.calls[job_id] = replace(called, has_failed=False)  # It may be a retried dead letter.
        state.tables.callers.abandon(row, job_id)
        return
    state.tables.callers.remove(row, job_id)
    if job is not None:
        note_unwinding(state, job, row.job_id)


def _note_loose_end(state: State, row: Caller, job_id: int, is_given_up: bool) -> None:
    """Add the row of a call that outlasts its caller, or that ends with a caller that waited."""
    of_caller = state.tables.loose_ends.by_job.get(row.job_id)
    if is_given_up and must_finish(state, job_id):
        note_outlasting(state, job_id, row.job_id)
    elif is_given_up and of_caller is not None and of_caller.kind in (ENDING, UNCOVERED):
        add_loose_end(state, job_id, ENDING, row.job_id)


def end_abandoned_call(state: State, row: Caller, job: Job, effects: Effects) -> None:
    """Cancel a pending call that has outlasted its caller's wait, because it only waits."""
    if (function := durable_functions(state).find(row.job_id)) is not None:
        called = row.calls[job.id]
        called = replace(called, wait=replace(called.wait, awaited_job=job.id))
        _note_interruption(state, function, called, job)
    reason = f"job {row.job_id}, which called it, no longer needs it, and it was only waiting"
    if not begin_clean_up(state, job, reason, effects):
        cancel_one(state, job, reason, effects)


def _note_interruption(state: State, caller: Function, called: Called, job: Job) -> None:
    """Record what a retry of the caller must know about a call that is about to be cancelled."""
    _note_half_done(state, caller, called)
    has_steps = job.attempt and job.id in state.tables.functions.by_job
    if caller.call_seeds and (called.undo is not None or has_steps):
        caller.call_seeds.pop(called.wait.stable_name, None)


def _note_half_done(state: State, caller: Function, called: Called) -> None:
    """Remember that a called function is cancelled, because its journal ends with it. The note is
    removed if that function ends without effects, unless it is itself waiting for a function."""
    table = durable_functions(state)
    if (child := table.find(called.wait.awaited_job)) is None:
        return
    awaited = _with_awaited_functions(state, child)
    has_used_key = any(each.has_used_key() for each in awaited)
    call = CancelledCall(called.wait, len(caller.records), called.is_named, has_used_key)
    caller.note_repair(half_done=(*(caller.repair or Repair()).half_done, call))
    if len(awaited) == 1:
        child.note_repair(cancelled_by=caller.job_id)


def _with_awaited_functions(state: State, top: Function) -> list[Function]:
    """Return a function, and those that it waits for at any depth."""
    rows, seen = [top], {top.job_id}
    for row in rows:
        for wait in row.waits:
            child = durable_functions(state).find(wait.awaited_job)
            if child is not None and child.job_id not in seen:
                seen.add(child.job_id)
                rows.append(child)
    return rows


def _transfer_ownership(state: State, row: Caller, job_id: int) -> bool:
    """Make another function that waits for this child job its owner, so that the child need not be
    cancelled. Return whether there is such a function."""
    for other in state.tables.callers.callers_of(job_id) if state.level >= LEVEL_12 else ():
        function = durable_functions(state).find(other.job_id)
        if function is None or other is row or other.job_id not in state.tables.jobs:
            continue
        if durable_functions(state).waits_for_job(function, job_id):
            _make_owner(other, job_id)
            return True
    return False


def close_cancelled_wait(state: State, row: Function, wait: Wait, effects: Effects) -> None:
    """Close a wait that the function has cancelled, and cancel the call that it was for."""
    durable_functions(state).close(row, wait)
    caller, job_id = state.tables.callers.find(row.job_id), wait.awaited_job
    if job_id and state.level >= LEVEL_14:  # The next call with this name is other work.
        row.note_cancelled_call(wait.stable_name)
    if job_id and caller is not None and not durable_functions(state).waits_for_job(row, job_id):
        _cancel(state, caller, job_id, "needs it no more", effects)


def fail_call(
    state: State, row: Function, job_id: int, outcome: bytes, reason: str, effects: Effects
) -> None:
    """End a function's waits for a job with this outcome, and give up the call."""
    for wait in durable_functions(state).waits_for_job(row, job_id):
        end_wait(state, row, wait, JOB_UNSUCCESSFUL, outcome, effects)
    _cancel(state, state.tables.callers.get(row.job_id), job_id, reason, effects)


@on_end(UNDOS)
def undo(state: State, watcher: JobWatcher, finished: Finished, effects: Effects) -> Yielding[None]:
    """Undo the completed calls of a caller that failed or was cancelled. The undos run one at a
    time, the latest call first, because later calls may depend on earlier ones."""
    callers, has_failed = state.tables.callers, finished.job.state == lifecycle.FAILED
    row = callers.get(watcher.id)
    completed = [each for each in reversed(row.calls.values()) if each.needs_undo]
    keeps_failed = has_failed and state.level >= LEVEL_14
    if finished.job.state == lifecycle.CANCELLED:  # A dead letter may yet get a result to undo.
        for job_id, called in row.calls.items():
            if called.must_finish and called.is_own and called.is_resumable:
                callers.abandon(row, job_id)
    if finished.job.state == lifecycle.COMPLETED or not completed:
        if not (has_failed and row.calls):
            callers.forget_calls(row.job_id)
        return
    if callers.stopping_calls(row.job_id):  # The undos start when the last of those has ended.
        for job_id in [i for i, each in row.calls.items() if each.needs_undo]:
            callers.abandon(row, job_id)
        callers.keep_only(
            row, lambda each: each.is_abandoned or (keeps_failed and each.is_resumable)
        )
        return
    for job_id, called in row.calls.items():
        if called.needs_undo:
            free_unique(state, called.unique_key, job_id)
    callers.keep_only(row, lambda each: each.awaits_retry or (keeps_failed and each.is_resumable))
    first_undo = state.next_job_id
    last_undo = yield from _create_undos(state, row, completed, effects)
    if (logical_time := logical_time_of(finished.job)) is not None:
        attach_logical_time(state, range(first_undo, last_undo + 1), logical_time)
    state.tables.undo_log.record_compensations(row.job_id, first_undo, last_undo)
    if has_failed:
        _prepare_retry(state, row, completed, last_undo)


def _create_undos(
    state: State, row: Caller, completed: list[Called], effects: Effects
) -> Yielding[int]:
    """Create a chain of undo jobs, each waiting for the previous one. Return the last id, or 0."""
    previous_id = 0
    for count, called in enumerate(completed, 1):
        assert called.undo is not None
        if previous_id:
            previous_id = create_after(state, previous_id, called.undo, called.outcome, effects)
        else:
            (previous_id,) = create_first_undos(
                state, row.job_id, called.undo, [called.outcome], effects
            )
        exempt_undos(state, (previous_id,))
        share_locks(state, row.job_id, previous_id, is_undo=True)
        if count % JOBS_PER_YIELD == 0:
            yield
    if completed:
        add_loose_end(state, previous_id, UNDOING, row.job_id, len(completed))
    return previous_id


def _prepare_retry(state: State, row: Caller, undone: list[Called], last_undo: int) -> None:
    """Make a retry of this dead letter wait for the last undo of its calls. Below feature level 12,
    the function also loses all of its records."""
    if state.level < LEVEL_12:
        trim_for_retry(state, row.job_id, has_new_payload=True)  # That drops all records.
    else:
        if state.level < LEVEL_14:
            state.tables.callers.forget_failed(row.job_id)
        mark_undone(state, row.job_id, {each.wait.name for each in undone})
    if state.level >= LEVEL_14 and (function := durable_functions(state).find(row.job_id)):
        first_undo = last_undo - len(undone) + 1
        undos = [CallUndo(each.wait, n) for n, each in enumerate(undone, first_undo)]
        function.note_repair(call_undos=(*(function.repair or Repair()).call_undos, *undos))
    if state.tables.dependents.of(row.job_id) is None:
        state.tables.dependents.put(Dependents(row.job_id, 1, (last_undo,), in_order=True))
