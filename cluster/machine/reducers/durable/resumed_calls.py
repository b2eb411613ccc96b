"""Lets a retried function continue the job of a call that had failed.

A new job would repeat the completed steps of the failed one, with other idempotency keys. An
ordinary task would get another public id, which is its key. So when the function makes the call
again, the dead letter is retried instead. That happens no earlier, because the function may first
repeat other work, or never reach the call.

Equal values may have different bytes, as sets do. So payloads are compared only if the function has
repeated work, or if a new job would repeat nothing.

When a retried caller makes a failed call again, the result depends on the called job:

* A dead letter is retried with the call's current options. A durable function keeps its completed
  steps, and an ordinary task loses its checkpoint.
* A job with an unfinished undo finishes its undos, and the call fails again.
* A job that was retried by hand gives the caller its result.
* A job that was purged, was cancelled by hand or has passed its `total_timeout` is replaced by a
  job that inherits its keys. The keys are new if the old job has run an undo, a clean-up step or a
  call, or was a running function when its cancellation ended it.

If the call of a failed function has another payload, the first matching rule applies. A job that
has left no effect is replaced. If the caller has got another payload, the job gets the call's
payload. If the retry has repeated earlier work, the call fails. Otherwise the job continues with
its old payload.
"""

from msgspec import Raw
from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_15
from cluster.machine.effects import Effects, Finished
from cluster.machine.reducers.dead_letters.retry_and_purge import (
    own_replay_refusal,
    revive_dead_letter,
)
from cluster.machine.reducers.durable.retry_obstacles import (
    failed_undo,
    function_to_continue,
    obstacle_of_child,
    would_repeat_effects,
)
from cluster.machine.reducers.durable.wakeups import durable_functions, end_wait
from cluster.machine.reducers.jobs.create_cancel_expire import extra_of
from cluster.machine.reducers.jobs.ending.outcome_json_for_dependents import (
    JobEnd,
    encode_outcome,
    outcome_json,
    split_outcome,
)
from cluster.machine.reducers.jobs.links.compensation_queue_choice import with_compensation_queue
from cluster.machine.reducers.jobs.links.dependencies_and_callbacks import attach_callbacks
from cluster.machine.reducers.journals.steps_kept_on_retry import (
    drop_failed_call,
    has_unfinished_undo,
    is_keyless,
    is_lasting,
)
from cluster.machine.reducers.limits.argument_keys import replacing_keys
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import Call
from cluster.machine.stored.durable.rows import (
    ENDED,
    JOB_UNSUCCESSFUL,
    REFUSE,
    REPEAT,
    Called,
    Caller,
    Function,
    Wait,
)
from cluster.machine.stored.durable.tables.child_calls import digest_of
from cluster.machine.stored.jobs.commands import RetryFunctions
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob
from cluster.machine.stored.jobs.rows import JobChanges, JobSpec
from cluster.machine.stored.time.replicated_timers import DEADLINE, EXPIRE

OTHER_ARGUMENTS = (
    "Job {id} was called with other arguments before the retry, and may have had effects. Check "
    "`quorate jobs steps {id}`. To create a new job, retry the caller with `--from` and the name "
    "of the call."
)
FAILED_UNDO = "Job {id} has failed to undo the previous call. Retry that job, and then the caller."


def outcome_of(letter: DeadJob) -> bytes:
    error = letter.error_type, str(letter.error_message)
    return outcome_json(Finished(letter.job, letter.finished_ms, None, *error))


def follow_rename(state: State, row: Function, move: Call) -> None:
    """Give what earlier calls have left under another name the name of this call."""

    def renamed(wait: Wait) -> Wait:
        if wait.stable_name not in move.other_names:
            return wait
        return replace(wait, name=move.wait.name, name_digest=move.wait.name_digest)

    for name in move.other_names:
        if row.call_seeds and (known := row.call_seeds.pop(name, None)):
            row.call_seeds[move.wait.stable_name] = replace(known, name=move.wait.name)
    if (caller := state.tables.callers.find(row.job_id)) is not None:
        for job_id, called in caller.calls.items():
            if called.has_failed:
                caller.calls[job_id] = replace(called, wait=renamed(called.wait))
    if row.repair is not None:
        undos = (replace(each, wait=renamed(each.wait)) for each in row.repair.call_undos)
        row.note_repair(call_undos=tuple(undos))
    row.forget_half_done(lambda wait: wait.stable_name in move.other_names)


def resume_call(state: State, row: Function, move: Call, spec: JobSpec, effects: Effects) -> bool:
    """Give a call the job that an earlier call of its name has left, with the options in `spec`.
    Return False if the call needs a new job."""
    tables = state.tables
    if undo := failed_undo(state, row, move.wait.stable_name):
        _fail(state, row, move, undo.wait.awaited_job, FAILED_UNDO.format(id=undo.job_id), effects)
        return True
    caller = tables.callers.find(row.job_id)
    if caller is None or not (job_id := _failed_job(caller, move.wait)):
        return False
    called, letter = caller.calls[job_id], tables.dead.get(job_id)
    called = replace(called, wait=replace(called.wait, awaited_job=job_id))  # It may be abandoned.
    if state.level >= LEVEL_15 and move.undo is not None and letter is not None:
        called = replace(called, undo=with_compensation_queue(state, move.undo, spec.queue))
        called = replace(called, must_finish=move.must_finish)
    child = function_to_continue(state, job_id, called)
    is_same = _is_same_work(letter, called, move)
    if letter is not None and _continues_task(state, letter, called, move):
        wait = replace(move.wait, awaited_job=job_id, opened_ms=state.now_ms)
        durable_functions(state).open(row, wait)
        caller.calls[job_id] = replace(called, wait=wait, has_failed=False, has_new_inputs=False)
        changes = JobChanges(None if is_same else move.groups[0].payloads[0])
        command = RetryFunctions([job_id], move.groups[0].run_at_ms, changes)
        _set_side_data(state, job_id, move)
        revive_dead_letter(state, letter, command, effects, spec)
        tables.checkpoints.drop(job_id)
        _set_time_limits(state, job_id, move)
        return True
    if letter is not None and (
        child is None
        or not (is_same or would_repeat_effects(state, child))
        or _starts_afresh(state, row, child)
    ):
        drop_failed_call(state, caller, job_id)
        return False
    is_other_work = letter is not None and letter.spec_row.spec.name != spec.name
    keeps_steps = None if is_same or row.repair is None else row.repair.keeps_steps
    may_have_compensated = row.repair is not None and row.repair.may_have_compensated
    failed_steps = REFUSE if may_have_compensated else REPEAT
    command = RetryFunctions([job_id], release="", failed_steps=failed_steps)
    if letter is not None and keeps_steps is not None:  # The caller has got a new payload too.
        keys = replacing_keys(tables.job_keys.of(job_id), move.keys)
        changes = JobChanges(
            move.groups[0].payloads[0], keys=keys, payload_types=spec.payload_types or None
        )
        command = replace(
            command, changes=changes, keeps_steps=keeps_steps, is_forced=not may_have_compensated
        )
    elif called.has_new_inputs and not is_same:
        is_other_work = True
    if is_other_work:
        caller.calls[job_id] = replace(called, wait=replace(called.wait, name=move.wait.name))
        _fail(state, row, move, job_id, OTHER_ARGUMENTS.format(id=job_id), effects)
        return True
    wait = replace(move.wait, awaited_job=job_id, opened_ms=state.now_ms)
    durable_functions(state).open(row, wait)
    called = caller.calls[job_id] = replace(called, wait=wait, has_new_inputs=False)
    if (
        letter is not None
        and child is not None
        and not _retry(state, letter, command, spec, effects)
    ):
        end_wait(state, row, wait, JOB_UNSUCCESSFUL, outcome_of(letter), effects)
        return True
    caller.calls[job_id] = replace(called, has_failed=False)
    if called.outcome:  # An operator has retried the job.
        mark = called.mark_of_result(state.level)
        end_wait(
            state,
            row,
            wait,
            ENDED,
            split_outcome(bytes(called.outcome))[0],
            effects,
            event_number=mark,
            types=called.output_types,
        )
        if not called.needs_undo:
            tables.callers.remove(caller, job_id)
    return True


def _starts_afresh(state: State, caller: Function, child: Function) -> bool:
    """If the caller repeats all its work, a new job may replace a function that has used no key."""
    reruns = caller.repair is not None and caller.repair.keeps_steps is False
    return reruns and is_keyless(child) and obstacle_of_child(state, child) is not None


def _set_side_data(state: State, job_id: int, move: Call) -> None:
    """Give a continued task the keys, notes and follow-up jobs that a new job would get."""
    tables = state.tables
    if move.keys is None:
        tables.job_keys.drop(job_id)
    else:
        tables.job_keys.swap(job_id, move.keys)
    tables.job_notes.put(job_id, move.notes)
    if (old := tables.callbacks.find(job_id)) is not None:
        tables.callbacks.put(replace(old, left=0))
    attach_callbacks(state, move.groups[0], range(job_id, job_id + 1))


def _set_time_limits(state: State, job_id: int, move: Call) -> None:
    """Give a continued task the time limits of its call, because a retry by hand has none."""
    group = move.groups[0]
    job = state.mutable_job(job_id)
    assert job is not None
    extra = extra_of(job)
    state.timers.release_extra(extra)
    extra.expires_at_ms = group.expires_at_ms
    if group.queue_timeout_ms:
        extra.expires_at_ms = max(group.run_at_ms, state.now_ms) + group.queue_timeout_ms
    if extra.expires_at_ms:
        extra.expire_timer = state.timers.add(extra.expires_at_ms, EXPIRE, [job_id])
    if group.deadline_ms:
        extra.deadline_ms = group.deadline_ms
        extra.deadline_timer = state.timers.add(group.deadline_ms, DEADLINE, [job_id])


def _continues_task(state: State, letter: DeadJob, called: Called, move: Call) -> bool:
    """Return whether the call retries this dead letter, which has no steps. Like a step, the job
    keeps its key although its arguments change. But a retry cannot change a unique key or locks,
    nor wait for dependencies."""
    if state.level < LEVEL_15 or not (called.is_own and called.is_resumable):
        return False
    row = state.tables.functions.find(letter.job.id)
    if not letter.job.attempt or (row is not None and not all(map(is_lasting, row.records))):
        return False
    group = move.groups[0]
    if any(each.status != "completed" for each in group.depends_on):
        return False
    if (group.unique_keys or group.locks) and not _is_same_work(letter, called, move):
        return False
    is_same_task = letter.spec_row.spec.name == group.spec.name
    return is_same_task and own_replay_refusal(state, letter) is None


def _fail(
    state: State, row: Function, move: Call, job_id: int, message: str, effects: Effects
) -> None:
    """Fail a call that can neither continue this job nor safely create another."""
    wait = replace(move.wait, opened_ms=state.now_ms)
    name = move.groups[0].spec.name
    end = JobEnd(
        id=str(job_id),
        name=name,
        status="failed",
        attempt=0,
        error_type="not_retryable",
        error_message=message,
        output=Raw(b"null"),
    )
    durable_functions(state).open(row, wait)
    end_wait(state, row, wait, JOB_UNSUCCESSFUL, encode_outcome(end), effects)


def _failed_job(caller: Caller, wait: Wait) -> int:
    name = wait.stable_name
    failed = (
        job_id
        for job_id, each in caller.calls.items()
        if each.has_failed and (not each.is_abandoned or each.awaits_retry)
    )
    return max((i for i in failed if caller.calls[i].wait.stable_name == name), default=0)


def _is_same_work(letter: DeadJob | None, called: Called, move: Call) -> bool:
    """A call from before feature level 14 has no digest."""
    if letter is None:
        return called.wait.payload_digest in ("", move.wait.payload_digest)
    digest = called.wait.payload_digest or digest_of(bytes(letter.job.payload))
    is_same_task = letter.spec_row.spec.name == move.groups[0].spec.name
    return is_same_task and digest == move.wait.payload_digest


def _retry(
    state: State, letter: DeadJob, command: RetryFunctions, spec: JobSpec, effects: Effects
) -> bool:
    """Retry the job of a call, or return False if that is not possible or not safe. The retry of
    the caller was accepted, so undone steps may be repeated."""
    child = state.tables.functions.by_job[letter.job.id]
    if obstacle_of_child(state, child) or own_replay_refusal(state, letter) is not None:
        return False
    if has_unfinished_undo(child):
        command = RetryFunctions(command.job_ids, release="")
    revive_dead_letter(state, letter, command, effects, spec)
    return True
