"""Lets a retried function continue the job of a call that had failed.

A new job would repeat the completed steps of the failed one, with other idempotency keys. So when
the function makes the call again with the same payload, the dead letter is retried instead. That
happens no earlier, because the function may first repeat other work, or never reach the call.
"""

from __future__ import annotations

from hashlib import blake2b

from msgspec.structs import replace

from cluster.machine.durable.child_call_table import Called, Caller
from cluster.machine.durable.step_journal import ENDED, JOB_UNSUCCESSFUL, Call, Function, Wait
from cluster.machine.durable.steps_kept_on_retry import (
    REFUSE,
    REPEAT,
    function_to_continue,
    has_unfinished_undo,
    may_have_compensated,
)
from cluster.machine.durable.wakeups import durable_functions, end_wait
from cluster.machine.effects import Effects, Finished
from cluster.machine.jobs.dead_letters import (
    DeadJob,
    RetryFunctions,
    own_replay_refusal,
    revive_dead_letter,
)
from cluster.machine.jobs.ending.outcome_json_for_dependents import outcome_json
from cluster.machine.state import State


def with_payload_digest(move: Call) -> Call:
    """The job's own payload cannot be compared later, because a restart replaces it."""
    if move.wait.payload_digest:
        return move
    return replace(move, wait=replace(move.wait, payload_digest=_digest(_payload_of(move))))


def _payload_of(move: Call) -> bytes:
    return b"".join(move.groups[0].payloads)


def _digest(payload: bytes) -> str:
    return blake2b(payload, digest_size=8).hexdigest()


def outcome_of(letter: DeadJob) -> bytes:
    error = letter.error_type, str(letter.error_message)
    return outcome_json(Finished(letter.job, letter.finished_ms, None, *error))


def resume_call(state: State, row: Function, move: Call, effects: Effects) -> bool:
    """Give a call the job that an earlier call of its name has left. Return False if the call needs
    a new job."""
    tables = state.tables
    caller = tables.callers.find(row.job_id)
    if caller is None or not (job_id := _failed_job(caller, move.wait)):
        return False
    called, letter = caller.calls[job_id], tables.dead.get(job_id)
    wait = replace(move.wait, awaited_job=job_id, opened_ms=state.now_ms)
    if letter is not None:
        child = function_to_continue(state, job_id, called)
        if child is None or not _is_same_work(letter, called, move):
            tables.callers.remove(caller, job_id)
            return False
        durable_functions(state).open(row, wait)
        caller.calls[job_id] = replace(called, wait=wait)
        if not _retry(state, letter, child, effects):
            end_wait(state, row, wait, JOB_UNSUCCESSFUL, outcome_of(letter), effects)
            return True
    else:  # An operator has retried the job.
        durable_functions(state).open(row, wait)
    caller.calls[job_id] = replace(called, wait=wait, has_failed=False)
    if called.outcome:
        end_wait(state, row, wait, ENDED, called.outcome, effects)
        if not called.needs_undo:
            tables.callers.remove(caller, job_id)
    return True


def _failed_job(caller: Caller, wait: Wait) -> int:
    name = wait.stable_name
    failed = (i for i, each in caller.calls.items() if each.has_failed and not each.is_abandoned)
    return max((i for i in failed if caller.calls[i].wait.stable_name == name), default=0)


def _is_same_work(letter: DeadJob, called: Called, move: Call) -> bool:
    """A call from before feature level 14 has no digest."""
    digest = called.wait.payload_digest or _digest(bytes(letter.job.payload))
    is_same_task = letter.spec_row.spec.name == move.groups[0].spec.name
    return is_same_task and digest == move.wait.payload_digest


def _retry(state: State, letter: DeadJob, child: Function, effects: Effects) -> bool:
    """Retry the job of a call, or return False if that is not possible or not safe. The retry of
    the caller was accepted, so undone steps may be repeated."""
    if may_have_compensated(child) or own_replay_refusal(state, letter) is not None:
        return False
    failed_steps = REFUSE if has_unfinished_undo(child) else REPEAT
    command = RetryFunctions([child.job_id], release="", failed_steps=failed_steps)
    revive_dead_letter(state, letter, command, effects)
    return True
