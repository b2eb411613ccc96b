"""Decides whether a function that is a dead letter has undone all its work, from level 19 on.

Names may be encrypted, so steps are not matched with their undos. Instead, the worker says what a
record proves (`RECORD_FACTS`), and the records are counted. An unknown outcome counts as an effect.
"""

from cluster.machine.state import State
from cluster.machine.stored.durable.rows import (
    COMPLETED,
    ENDED,
    FAILED,
    JOB_UNSUCCESSFUL,
    KEY_MARK,
    RANDOM_MARK,
    TRIED,
    UNDO_MARKS,
    UNDONE_MARK,
    Function,
    Record,
    Repair,
)
from quorate.wire.durable_values import OF_CALL, SETTLES_KEY

# After these errors, a step may have been running that has left no record.
INTERRUPTED = ("worker_lost", "worker_stopped", "timeout", "deadline", "ProcessCrashed")


def is_wholly_undone(state: State, row: Function) -> bool:
    """Its `failed_calls` may still have had effects."""
    repair = row.repair or Repair()
    if repair.key_round or repair.half_done:  # Records were discarded, or have ended with a call.
        return False
    if row.cancellation() or state.tables.dead.failure_of(row.job_id).error_type in INTERRUPTED:
        return False
    return _are_steps_undone(row) and _are_keys_settled(row) and _are_calls_undone(state, row)


def failed_calls(state: State, job_id: int) -> list[int]:
    """Return the ids of the dead letters that this function has called."""
    row = state.tables.callers.find(job_id)
    return [] if row is None else [each for each in row.calls if each in state.tables.dead]


def _are_steps_undone(row: Function) -> bool:
    undos = sum(each.kind == COMPLETED and each.event_number in UNDO_MARKS for each in row.records)
    return sum(each.has_effect for each in row.records) <= undos


def _are_keys_settled(row: Function) -> bool:
    """Return whether each step that has read its key was declined at once, or was undone."""
    marks = [each for each in row.records if each.kind in (COMPLETED, TRIED)]
    uses = sum(each.event_number == KEY_MARK and each.event != OF_CALL for each in marks)
    if uses and row.restarts:  # The retry may have dropped a use, and kept what has settled it.
        return False
    settled = sum(
        each.kind in (COMPLETED, FAILED) and each.event == SETTLES_KEY for each in row.records
    )
    if uses > settled:
        return False
    has_random_value = any(each.event_number == RANDOM_MARK for each in marks)  # It may be a key.
    return not (has_random_value and any(map(_has_unknown_outcome, row.records)))


def _has_unknown_outcome(record: Record) -> bool:
    if record.kind == FAILED:
        return not (record.event or record.event_number)  # A marked one is no step of the code.
    if record.kind == TRIED:
        return record.event_number not in UNDO_MARKS
    return record.kind == JOB_UNSUCCESSFUL


def _are_calls_undone(state: State, row: Function) -> bool:
    tables = state.tables
    if any(each.kind == ENDED and each.event_number != UNDONE_MARK for each in row.records):
        return False
    for undo in (row.repair or Repair()).call_undos:
        if undo.job_id in tables.jobs or undo.job_id in tables.dead:
            return False
    failed = len(failed_calls(state, row.job_id))
    caller = tables.callers.find(row.job_id)
    if caller is not None and len(caller.calls) > failed:  # A call has yet to end, or be undone.
        return False
    return sum(each.kind == JOB_UNSUCCESSFUL for each in row.records) <= failed
