"""Decides which step records a durable function keeps when a user retries its job."""

from __future__ import annotations

from collections.abc import Container, Sequence
from itertools import accumulate, compress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_14
from cluster.machine.durable.step_journal import (
    CANCELLED,
    COMPLETED,
    ENDED,
    FAILED,
    JOB_UNSUCCESSFUL,
    KEY_MARK,
    TRIED,
    UNDO_MARK,
    Function,
    Record,
    Repair,
    Repeated,
)
from cluster.machine.mailboxes.table import TOPIC_PREFIX

if TYPE_CHECKING:
    from cluster.machine.state import State

FAILURE_KINDS = (TRIED, FAILED, JOB_UNSUCCESSFUL)
# What a retry does with a failed step that other steps have followed. Those steps may have
# compensated for earlier ones, and the cluster cannot tell.
REFUSE, REPEAT, KEEP = range(3)
# The `event_number` of the record of a call that failed, was followed by steps, and has completed
# since.
REPAIRED_MARK = 1
# The `event_number` of the record of a call that was undone when its caller failed for good.
UNDONE_MARK = 2
REPEATED_MAX = 50  # A retry of more steps leaves all later records unchecked.


def has_begun(state: State, job_id: int) -> bool:
    """Return whether the job's function has begun. It then counts as running, also while it
    sleeps."""
    row = state.tables.functions.find(job_id)
    if row is None or state.level < LEVEL_12:
        return False
    return bool(row.records or row.waits or row.attempt)


def records_before_last_step(row: Function) -> int:
    """Return how many records had been saved when the last completed step or call began."""
    completed = (each for each in row.records if each.kind in (COMPLETED, ENDED))
    steps = (each for each in completed if not (is_undone(each) or is_key_use(each)))
    return max((each.began for each in steps), default=0)


def is_key_use(record: Record) -> bool:
    return record.kind == COMPLETED and record.event_number == KEY_MARK


def mark_undone(state: State, job_id: int, names: Container[bytes]) -> None:
    """Mark these calls as undone. A retry makes them again, unless it continues the clean-up of a
    cancelled job."""
    table = state.tables.functions
    if (row := table.find(job_id)) is not None:
        records = tuple(
            replace(each, event_number=UNDONE_MARK)
            if each.kind == ENDED and each.name in names
            else each
            for each in row.records
        )
        table.put_records(row, records)


def is_undo(record: Record) -> bool:
    return record.kind in (COMPLETED, FAILED, TRIED) and record.event_number == UNDO_MARK


def has_unfinished_undo(row: Function) -> bool:
    """Return whether an undo has failed, or the job has ended between two of its tries."""
    undos = [*filter(is_undo, row.records)]
    if any(each.kind == FAILED for each in undos):
        return True
    return bool(undos) and undos[-1].kind == TRIED and undos[-1] is row.records[-1]


def is_failure(record: Record) -> bool:
    """A cancellation counts if it only started the clean-up for a failure, such as lost workers."""
    is_clean_up = record.kind == CANCELLED and bool(record.event)
    return is_clean_up or record.kind in (FAILED, JOB_UNSUCCESSFUL)


def is_cancelled(row: Function) -> bool:
    """Return whether a retry can only continue the function's clean-up."""
    record = row.cancellation()
    return record is not None and not is_failure(record)


def is_repaired(record: Record) -> bool:
    return record.kind == ENDED and record.event_number == REPAIRED_MARK


def is_undone(record: Record) -> bool:
    return record.kind == ENDED and record.event_number == UNDONE_MARK


def trim_for_retry(
    state: State,
    job_id: int,
    keep_count: int | None = None,
    *,
    drop_all: bool = False,
    failed_steps: int = REPEAT,
    new_keys: Sequence[int] | None = None,
) -> bool:
    """Trim a function's records for a retry. Return whether the job has a function.

    With `keep_count`, keep that many records. Otherwise keep all records except failures, or none
    if `drop_all` is true. With KEEP, failures that other steps have followed stay too. Calls that
    were undone stay only together with a cancellation. With REFUSE, a function with an unfinished
    undo loses only the failures of its undos, so that the retry finishes them.

    With `keep_count`, `new_keys` has the indexes of the key uses and failed calls that start
    afresh. None means all of them.
    """
    table = state.tables.functions
    row = table.find(job_id)
    if row is None:
        return False
    table.close_all(job_id)
    if drop_all:
        state.tables.callers.forget_failed(job_id)
    is_plain = keep_count is None and not drop_all
    finishes_undos = is_plain and failed_steps == REFUSE and has_unfinished_undo(row)
    if finishes_undos:
        keep_mask = [each.kind == COMPLETED or not is_undo(each) for each in row.records]
    elif keep_count is not None:  # Earlier failures stay: they decided the function's path.
        keep_mask = [
            (n < keep_count and each.kind != TRIED) or is_completed_undo(each)
            for n, each in enumerate(row.records)
        ]
    else:
        handled_records = records_before_last_step(row) if failed_steps == KEEP else 0
        keep_mask = [
            not drop_all
            and (each.kind not in FAILURE_KINDS or (n < handled_records and each.kind != TRIED))
            for n, each in enumerate(row.records)
        ]
    if is_plain and not finishes_undos and failed_steps != KEEP:
        _drop_clean_up(row, keep_mask)
    kept = compress(row.records, keep_mask)
    only_cleans_up = finishes_undos or any(each.kind == CANCELLED for each in kept)
    if not only_cleans_up:
        keep_mask = [keep_mask[n] and not is_undone(each) for n, each in enumerate(row.records)]
    if state.level >= LEVEL_14:
        renewed = set() if is_plain else _renewed(row, keep_mask, None if drop_all else new_keys)
        keep_mask = [
            n not in renewed and (keep_mask[n] or is_key_use(each))
            for n, each in enumerate(row.records)
        ]
        repeated = {each.name for n, each in enumerate(row.records) if n in renewed}
        _forget_calls(state, row, repeated, drop_all=drop_all)
        if not only_cleans_up:
            _note_new_inputs(state, row, keep_mask)
        old = row.repair or Repair()
        row.repair = replace(
            _repair_of(row, keep_mask, keeps_keys=is_plain),
            kept_count=old.kept_count if finishes_undos else sum(keep_mask),
            half_done=old.half_done if is_plain else (),
            call_undos=tuple(each for each in old.call_undos if each.job_id in state.tables.jobs),
        )
    row.event_positions = _rewound_positions(row, keep_mask)
    state.tables.mailboxes.rewind(job_id, row.records, keep_mask)
    table.put_records(row, _filter_records(row.records, keep_mask))
    table.declarations.restart(row)
    row.restarts, row.away = row.restarts + 1, 0
    return True


def _drop_clean_up(row: Function, keep_mask: list[bool]) -> None:
    """Drop a cancellation that a failure has caused, and the clean-up steps that followed it."""
    cancellation = row.cancellation()
    if cancellation is None or not is_failure(cancellation):
        return
    for number in range(row.records.index(cancellation), len(row.records)):
        record = row.records[number]
        if record.kind in (CANCELLED, COMPLETED) and not is_undo(record):
            keep_mask[number] = False


def _note_new_inputs(state: State, row: Function, keep_mask: Sequence[bool]) -> None:
    """Mark the calls that come after work which the retry repeats. Undone steps run again too."""
    if (caller := state.tables.callers.find(row.job_id)) is None:
        return
    dropped = (
        n
        for n, each in enumerate(row.records)
        if not (keep_mask[n] or each.kind == TRIED or each.is_note)
    )
    first = -1 if any(map(is_completed_undo, row.records)) else next(dropped, None)
    for job_id, called in caller.calls.items():
        if first is not None and first < called.wait.began:
            caller.calls[job_id] = replace(called, has_new_inputs=True)


def is_completed_undo(record: Record) -> bool:
    """Every retry keeps such a record, because it makes the undone step run again."""
    return record.kind == COMPLETED and is_undo(record)


def _renewed(row: Function, keep_mask: Sequence[bool], new_keys: Sequence[int] | None) -> set[int]:
    if new_keys is not None:
        return {*new_keys}
    return {n for n, each in enumerate(row.records) if is_key_use(each) or not keep_mask[n]}


def _forget_calls(
    state: State, row: Function, repeated: Container[bytes], *, drop_all: bool
) -> None:
    """Keep a retry from continuing the dead letters of the `repeated` calls, and from taking an
    outcome that the function has already got."""
    callers = state.tables.callers
    if (caller := callers.find(row.job_id)) is None:
        return
    received = {each.name for each in row.records if each.kind == ENDED}
    for job_id, called in [*caller.calls.items()]:
        name = called.wait.name
        if called.outcome and (drop_all or name in received or name in repeated):
            caller.calls[job_id] = replace(called, has_failed=False)
        elif called.has_failed and name in repeated and job_id in state.tables.dead:
            callers.remove(caller, job_id)


def _repair_of(row: Function, keep_mask: Sequence[bool], *, keeps_keys: bool) -> Repair:
    """Return what a retry means for the keys of steps, and for the check of its replays. A step
    that runs again may end differently, so the code may leave out what had followed it."""
    old, kept_before = row.repair or Repair(), [*accumulate(keep_mask, initial=0)]
    until = kept_before[-1]
    key_round = row.restarts if old.key_round is None else old.key_round
    repair = Repair(key_round if keeps_keys else row.restarts + 1)

    def renumbered(number: int) -> int:
        return kept_before[min(number, len(keep_mask))]

    repeated = [
        replace(each, after=renumbered(each.after), until=renumbered(each.until))
        for each in old.repeated
        if renumbered(each.after) < until or each.after == each.until
    ]
    for number, record in enumerate(row.records):
        if keep_mask[number] or record.kind == TRIED or is_undo(record) or is_key_use(record):
            continue
        if (after := kept_before[number]) < until:
            repeated.append(Repeated(record.name, after, after if is_undone(record) else until))
    if old.unchecked is None and len(repeated) <= REPEATED_MAX:
        return replace(repair, repeated=(*repeated,) if until else ())
    starts = [*(each.after for each in repeated), *map(renumbered, (old.unchecked or ())[:1])]
    return replace(repair, unchecked=(min(starts), until))


def seed_journal(state: State, records: tuple[Record, ...]) -> None:
    """Start the step journal of the job that was just submitted with records copied from another
    job. Do nothing if the submission found an existing job."""
    submitted, table = state.submitted, state.tables.functions
    if submitted is None or submitted.replayed:
        return
    job = state.tables.jobs.get(submitted.first)
    if job is not None and submitted.count == 1 and job.id not in table.by_job:
        row = table.by_job[job.id] = table.new(job)
        table.put_records(row, records)
        trim_for_retry(state, job.id, len(records))


def _filter_records(records: Sequence[Record], keep_mask: Sequence[bool]) -> tuple[Record, ...]:
    """Return the kept records, with `began` adjusted to count only kept records."""
    kept_before = [*accumulate(keep_mask, initial=0)]
    return tuple(
        replace(record, began=kept_before[min(record.began, len(records))])
        for record, is_kept in zip(records, keep_mask, strict=True)
        if is_kept
    )


def _rewound_positions(row: Function, keep_mask: Sequence[bool]) -> dict[str, int] | None:
    """Rewind the function's event positions, so that events in dropped records arrive again."""
    positions = dict(row.event_positions or {})
    for record, is_kept in zip(row.records, keep_mask, strict=True):
        is_event = record.kind != CANCELLED and not record.event.startswith(TOPIC_PREFIX)
        if record.event and not is_kept and is_event:
            positions[record.event] = min(positions.get(record.event, 0), record.event_number - 1)
    return positions or None
