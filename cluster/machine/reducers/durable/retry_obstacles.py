"""Finds what keeps a user from retrying a durable function, or the calls that it would continue.

With another payload, a step that follows the use of a key may be a refund, after which the old key
would charge nothing. Reading `step_key` or `public_id`, drawing a random value and calling an
ordinary task count as such a use. The retry is refused if such steps followed a failure, if the
function ended by its own exception or a deadline, or if work has used a key and an `on_failure` job
exists. A retry with the same payload ignores `on_failure` jobs.

A plain retry of a cancelled job only continues its clean-up. `--from` or another payload can drop
the cancellation, so they need `--failed-steps force` while the outcome of a step is unknown.
"""

from collections.abc import Container, Iterator
from itertools import filterfalse
from typing import Literal, NamedTuple

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_14, LEVEL_15, LEVEL_18
from cluster.machine.reducers.journals.steps_kept_on_retry import (
    calls_of,
    has_failed_since_cancellation,
    has_unfinished_undo,
    is_cancelled,
    is_completed_undo,
    is_failure,
    is_key_use,
    is_keyless,
    is_random,
    is_repaired,
    is_standing_call,
    is_undo,
    is_undone,
    records_before_compensation,
    records_before_first_key,
    records_before_last_step,
    records_before_unknown_outcome,
    spent_random_values,
)
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import (
    CANCELLED,
    COMPLETED,
    ENDED,
    FAILURE_KINDS,
    JOB_UNSUCCESSFUL,
    KEEP,
    REFUSE,
    REPEAT,
    Called,
    CallUndo,
    CancelledCall,
    Function,
    Repair,
    Wait,
)
from cluster.machine.stored.jobs.tables.links import CALLBACKS

Cause = Literal[
    "unfinished_undo",
    "failed_undo",
    "half_done",
    "followed",
    "undone",
    "repaired",
    "compensated",
    "old_keys",
    "own_ending",
    "follow_up",
    "completed_call",
    "random_keys",
    "cancelled",
]


class RetryObstacle(NamedTuple):
    """The step or call `name` of the function `job_id` is in the way. `other_job` is the undo of
    the call. If the function is a child, `call` is the retried job's call that leads to it."""

    cause: Cause
    job_id: int
    name: bytes
    other_job: int = 0
    call: bytes = b""


def find_obstacle(
    state: State,
    job_id: int,
    failed_steps: int = REFUSE,
    together: Container[int] = (),
    keep_count: int | None = None,
) -> RetryObstacle | None:
    """Return why this dead letter cannot be retried, or None. That includes the failed calls that
    it would continue, unless the same command retries them by a choice: `together` has the ids of
    that command. `keep_count` is set for a retry from a step or with another payload."""
    row = state.tables.functions.find(job_id)
    if row is None or state.level < LEVEL_12:
        return None
    return obstacle_in_journal(state, row, failed_steps, together, keep_count)


def obstacle_in_journal(
    state: State,
    row: Function,
    failed_steps: int = REFUSE,
    together: Container[int] = (),
    keep_count: int | None = None,
) -> RetryObstacle | None:
    """Like `find_obstacle`, for a row that need not be in the state."""
    if state.level < LEVEL_14:
        return _needed_choice(state, row, failed_steps) if keep_count is None else None
    if keep_count is not None:
        return _obstacle_to_repeating(state, row, failed_steps, keep_count)
    if has_unfinished_undo(row) and (failed_steps != KEEP or state.level >= LEVEL_15):
        return None if failed_steps == REFUSE or is_cancelled(row) else _unfinished_undo(row)
    if is_cancelled(row):
        return _needed_choice(state, row, failed_steps)
    if obstacle := _failed_undo_obstacle(state, row) or _needed_choice(state, row, failed_steps):
        return obstacle
    for call, child in _functions_to_continue(state, row, failed_steps):
        if failed_steps == REFUSE or child.job_id not in together:
            obstacle = obstacle_of_child(state, child)
        if obstacle is None and failed_steps == REFUSE and not has_unfinished_undo(child):
            obstacle = _needed_choice(state, child, REFUSE)
        if obstacle is not None:
            return obstacle._replace(call=call.name)
    return None


def _obstacle_to_repeating(
    state: State, row: Function, failed_steps: int, keep_count: int
) -> RetryObstacle | None:
    """Return an undo that a retry from a step would drop. KEEP gives up the undos of steps."""
    if all(is_undo(each) or each.is_note for each in row.records[keep_count:]) and (
        keep_count and has_unfinished_undo(row)
    ):
        return None  # Only undos run again.
    if obstacle := _failed_undo_obstacle(state, row):
        return obstacle
    if failed_steps == KEEP:
        return None
    if obstacle := _unfinished_undo(row):
        return obstacle
    for call, child in _functions_to_continue(state, row, REPEAT):
        if obstacle := _unfinished_undo(child) or _failed_undo_obstacle(state, child):
            return obstacle._replace(call=call.name)
    return None


def obstacle_to_old_keys(state: State, job_id: int, failed_steps: int) -> RetryObstacle | None:
    """Return why a new payload cannot simply repeat all steps with their old keys. Another system
    would ignore a step that other steps have compensated for."""
    row = state.tables.functions.find(job_id)
    if row is None or state.level < LEVEL_15:
        return None
    if obstacle := _unfinished_undo(row):  # Only a retry from a step gives it up.
        return obstacle
    if failed_steps == REFUSE and (obstacle := _compensation_of_key(row)):
        return obstacle._replace(cause="old_keys")
    for call, child in _functions_to_continue(state, row, REPEAT):
        if not is_keyless(child) and (obstacle := obstacle_of_child(state, child)):
            return obstacle._replace(call=call.name)
    return None


def _compensation_of_key(row: Function) -> RetryObstacle | None:
    return None if _possible_effects(row) < 2 or is_keyless(row) else _possible_compensation(row)


def may_have_spent_keys(state: State, row: Function) -> bool:
    """Return whether a step or a follow-up job may have compensated for work with a key."""
    obstacle = obstacle_to_new_payload(state, row.job_id, REFUSE, reruns=True)
    return bool(obstacle or _compensation_of_key(row))


def obstacle_of_keys(
    state: State, job_id: int, keep_count: int | None, reruns: bool
) -> RetryObstacle | None:
    """Return work that a retry would repeat, and whose idempotency key may be no step key. Only the
    user knows whether that key would be right. `reruns` is true if all steps run again."""
    row = state.tables.functions.find(job_id)
    if row is None or state.level < LEVEL_15:
        return None
    if (reruns or keep_count is not None) and _still_owes_undo(row):
        return RetryObstacle("cancelled", job_id, row.records[0].name)
    if obstacle := _doubtful_key(row, keep_count, reruns):
        return obstacle
    for call, child in _functions_to_continue(state, row, REPEAT):
        if obstacle := _doubtful_key(child, None, reruns):
            return obstacle._replace(call=call.name)
    return None


def _still_owes_undo(row: Function) -> bool:
    """Return whether a cancelled job has failed to learn the outcome of a step that used a key."""
    if not is_cancelled(row) or has_unfinished_undo(row):
        return False
    has_unknown_outcome = records_before_unknown_outcome(row) < len(row.records)
    return has_unknown_outcome and has_failed_since_cancellation(row)


def _doubtful_key(row: Function, keep_count: int | None, reruns: bool) -> RetryObstacle | None:
    """Undone work needs a new key, but a random value stays. Work that stands needs its old key,
    but the new job of a call gets only the keys in its `CallSeed`."""
    if keep_count is None and (has_unfinished_undo(row) or (is_cancelled(row) and not reruns)):
        return None  # Only the clean-up may run.
    if values := spent_random_values(row, keep_count):
        return RetryObstacle("random_keys", row.job_id, row.records[values[0]].name)
    seeds = (row.call_seeds or {}).values()
    doubtful = {each.name for each in seeds if each.needs_choice or each.undoable_job}
    for record in row.records if reruns else ():
        if is_standing_call(record) and record.name in doubtful:
            return RetryObstacle("completed_call", row.job_id, record.name)
    return None


def _standing_results(row: Function) -> int:
    """Return at least the number of results that were not undone. An undo from before the last
    retry does not count, because that retry may have dropped its result."""
    results = sum(each.is_result and not is_undone(each) for each in row.records)
    latest = row.records[(row.repair or Repair()).kept_count :]
    return results - sum(map(is_completed_undo, latest))


def _possible_effects(row: Function) -> int:
    """A compensation takes two. Work without a result counts if it may have used a key."""
    return _standing_results(row) + sum(
        is_key_use(each) or is_random(each) or each.kind == JOB_UNSUCCESSFUL for each in row.records
    )


def obstacle_to_new_payload(
    state: State, job_id: int, failed_steps: int, reruns: bool
) -> RetryObstacle | None:
    """Return a step that may have compensated earlier work before the function ended itself. With
    another payload, the function would go on as if that work still stood."""
    row = state.tables.functions.find(job_id)
    if row is None or state.level < LEVEL_15 or failed_steps != REFUSE:
        return None
    if obstacle := _own_ending(row, reruns):
        return obstacle
    for call, child in _functions_to_continue(state, row, REPEAT):
        if obstacle := _own_ending(child, reruns):
            return obstacle._replace(call=call.name)
    return _follow_up(state, row)


def _follow_up(state: State, top: Function) -> RetryObstacle | None:
    """Return work that has used a key, if the failure has started an `on_failure` job."""
    rows = [*_with_calls(state, top)]
    failed = [i for row in rows for i, each in calls_of(state, row).items() if each.has_failed]
    watchers = (each for i in (top.job_id, *failed) for each in state.tables.watched.of(i))
    callbacks = (state.tables.callbacks.get(each.id) for each in watchers if each.kind == CALLBACKS)
    if not any(each.on_failure for each in callbacks):
        return None
    for row in filter(_standing_results, rows):
        for record in row.records[records_before_first_key(row) :]:
            if record.is_result and not is_undone(record):
                return RetryObstacle("follow_up", row.job_id, record.name)
    for row in rows:  # A try without a result may have had its effect too.
        if (number := records_before_unknown_outcome(row)) < len(row.records):
            return RetryObstacle("follow_up", row.job_id, row.records[number].name)
    return None


def _own_ending(row: Function, reruns: bool) -> RetryObstacle | None:
    """A function that ends with a failed step has not had the chance to compensate for it. Steps
    that were undone run again with new keys, and a single step has nothing to compensate."""
    if reruns and records_before_compensation(row, keeps_steps=False) == len(row.records):
        return None
    steps = [each for each in row.records if not (is_undo(each) or each.is_note)]
    tried = [each for each in steps if each.kind in FAILURE_KINDS and not each.event_number]
    results = [each for each in steps if each.is_result and not is_undone(each)]
    completed = {each.name for each in results}
    has_failed_step = any(each.name not in completed for each in tried)
    if has_failed_step and row.cancellation() is None:
        return None
    is_call = any(each.kind == ENDED for each in results)
    if not results or (_standing_results(row) < 2 and not is_call):
        return None
    return RetryObstacle("own_ending", row.job_id, results[-1].name)


def obstacle_of_child(state: State, row: Function) -> RetryObstacle | None:
    """Return why no choice for its caller can continue this function, or None."""
    if has_unfinished_undo(row):
        return None
    if obstacle := _failed_undo_obstacle(state, row) or _possible_compensation(row):
        return obstacle
    return _needed_choice(state, row, REFUSE) if calls_needing_choice(state, row) else None


def _failed_undo_obstacle(state: State, row: Function) -> RetryObstacle | None:
    if (undo := failed_undo(state, row)) is None:
        return None
    return RetryObstacle("failed_undo", row.job_id, undo.wait.name, undo.job_id)


def failed_undo(state: State, row: Function, stable_name: bytes = b"") -> CallUndo | None:
    """Return an undo that is a dead letter, of the call with this name or else of any call."""
    if row.repair is None:
        return None
    for undo in row.repair.call_undos:
        if undo.job_id in state.tables.dead and stable_name in (b"", undo.wait.stable_name):
            return undo
    return None


def half_done_calls(row: Function) -> list[CancelledCall]:
    """Return the cancelled calls with possible effects that a retry would make again. If the code
    went on after cancelling a call without a failure, as after a timeout, so does its replay."""
    if row.repair is None or is_cancelled(row):
        return []
    steps = (each for each in row.records if not (is_undo(each) or each.is_note))
    last_began = max((each.began for each in steps if each.kind != CANCELLED), default=-1)
    return [
        call
        for call in row.repair.half_done
        if last_began < call.after or any(map(is_failure, row.records[: call.after]))
    ]


def calls_needing_choice(state: State, row: Function) -> list[CancelledCall]:
    """Return the `half_done_calls` that keep a retry from running without a choice. Below level 18,
    a call outside an application needs a choice only if it has used a key."""
    calls = half_done_calls(row)
    if state.level >= LEVEL_18:
        return calls
    return [call for call in calls if call.has_used_key or call.is_named]


def _unfinished_undo(row: Function) -> RetryObstacle | None:
    if not has_unfinished_undo(row):
        return None
    tries = [each for each in row.records if is_undo(each) and each.kind != COMPLETED]
    return RetryObstacle("unfinished_undo", row.job_id, tries[-1].name)


def _possible_compensation(row: Function) -> RetryObstacle | None:
    """Return a failure that steps other than undos have followed."""
    own_steps = [*filterfalse(is_undo, row.records)]
    if row.cancellation() is not None:  # The function has noted where it was interrupted.
        own_steps = [each for each in own_steps if not each.is_note]
    followed = records_before_last_step(replace(row, records=tuple(own_steps)))
    for record in row.records[:followed]:
        if is_failure(record) or is_repaired(record):
            return RetryObstacle("compensated", row.job_id, record.name)
    return None


def _needed_choice(state: State, row: Function, failed_steps: int) -> RetryObstacle | None:
    if failed_steps == REPEAT:
        return None
    repeats_calls = failed_steps != KEEP and not is_cancelled(row)
    for record in row.records[: records_before_last_step(row)]:
        if repeats_calls and is_undone(record):
            return RetryObstacle("undone", row.job_id, record.name)
        if is_repaired(record):
            return RetryObstacle("repaired", row.job_id, record.name)
        if is_failure(record) and failed_steps != KEEP:
            return RetryObstacle("followed", row.job_id, record.name)
    if repeats_calls and (calls := calls_needing_choice(state, row)):
        return RetryObstacle("half_done", row.job_id, calls[0].wait.name)
    return None


# -- the calls that a retry continues --------------------------------------------------------------


def _functions_to_continue(
    state: State, top: Function, failed_steps: int
) -> Iterator[tuple[Wait, Function]]:
    """Yield the dead letters that a retry of this function would retry too, at any depth. Each
    comes with the function's own call that leads to it."""
    handled = top.records[: records_before_last_step(top)] if failed_steps == KEEP else ()
    kept_names, seen = {each.name for each in handled}, {top.job_id}
    to_visit = [(called.wait, child, called) for child, called in _failed_calls(state, top)]
    while to_visit:
        call, row, called = to_visit.pop()
        if row.job_id in seen or call.name in kept_names:
            continue
        seen.add(row.job_id)
        if function_to_continue(state, row.job_id, called) is None:
            continue
        yield call, row
        if not has_unfinished_undo(row):
            to_visit += [(call, *each) for each in _failed_calls(state, row)]


def function_to_continue(state: State, job_id: int, called: Called) -> Function | None:
    """Return the function of a call that is a dead letter, or None if the call gets a new job. The
    retry of a cancelled function only finishes its undos."""
    row = _failed_function(state, job_id, called)
    if row is None or (is_cancelled(row) and not has_unfinished_undo(row)):
        return None
    if called.always_continues(state.level):
        return row
    return row if any(_is_unsettled(state, each) for each in _with_calls(state, row)) else None


def would_repeat_effects(state: State, row: Function) -> bool:
    """Return whether a new job could repeat an effect of this dead letter."""
    return any(
        _is_unsettled(state, each) or each.may_have_effects() for each in _with_calls(state, row)
    )


def _is_unsettled(state: State, row: Function) -> bool:
    """Return whether an effect is unknown or an undo is unfinished. A lost worker cannot save that
    it has used a key."""
    if row.has_used_key() or has_unfinished_undo(row) or calls_needing_choice(state, row):
        return True
    failure = state.tables.dead.failure_of(row.job_id)
    if failure.error_type == "worker_lost" or failed_undo(state, row):
        return True
    return _has_retried_call(state, row, failure.finished_ms)


def _has_retried_call(state: State, row: Function, failed_ms: int) -> bool:
    """Return whether an operator has retried a failed call of this dead letter."""
    for job_id, called in calls_of(state, row).items():
        if called.is_resumable and job_id not in state.tables.dead:
            return True
    return any(each.kind == ENDED and each.at_ms > failed_ms for each in row.records)


def _with_calls(state: State, top: Function) -> Iterator[Function]:
    """Yield a function, and those of its failed calls at any depth."""
    to_visit, seen = [top], set[int]()
    while to_visit:
        row = to_visit.pop()
        if row.job_id not in seen:
            seen.add(row.job_id)
            yield row
            to_visit += [child for child, _ in _failed_calls(state, row)]


def _failed_calls(state: State, row: Function) -> Iterator[tuple[Function, Called]]:
    for job_id, called in calls_of(state, row).items():
        if (child := _failed_function(state, job_id, called)) is not None:
            yield child, called


def _failed_function(state: State, job_id: int, called: Called) -> Function | None:
    is_dead = called.is_own and called.is_resumable and job_id in state.tables.dead
    return state.tables.functions.find(job_id) if is_dead else None
