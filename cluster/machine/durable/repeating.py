"""What a function keeps of its steps when a person has its job run again."""

from __future__ import annotations

from collections.abc import Container, Sequence
from itertools import accumulate, compress
from typing import TYPE_CHECKING

from msgspec.structs import replace

from cluster.machine.base.levels import ISOLATION
from cluster.machine.durable.records import (
    BROKEN,
    CANCELLED,
    COMPLETED,
    ENDED,
    FAILED,
    TRIED,
    Function,
    Record,
)
from cluster.machine.mailboxes.table import MAILBOX
from cluster.machine.results import Rejected

if TYPE_CHECKING:
    from cluster.machine.state import State

AGAIN = (TRIED, FAILED, BROKEN)
# What a retry does with a failed step that other steps have followed. Those steps may have
# compensated for earlier ones, and the cluster cannot tell.
REFUSE, REPEAT, KEEP = range(3)
# The `heard` of the record of a call that failed, was followed by steps, and has completed since.
REPAIRED = 1
# The `heard` of the record of a call that was undone when its caller failed for good.
UNDONE = 2


def has_begun(state: State, job_id: int) -> bool:
    """Whether the job's function has begun. It then counts as running, also while it sleeps."""
    row = state.tables.functions.find(job_id)
    if row is None or state.level < ISOLATION:
        return False
    return bool(row.records or row.waits or row.attempt)


def followed(row: Function) -> int:
    """So many of the first records had been saved before some completed step or call began."""
    done = (each for each in row.records if each.kind in (COMPLETED, ENDED))
    return max((each.began for each in done if not _is_undone(each)), default=0)


def mark_undone(state: State, job_id: int, names: Container[bytes]) -> None:
    """A retry makes these calls again, unless it continues the clean-up of a cancelled job."""
    table = state.tables.functions
    if (row := table.find(job_id)) is not None:
        records = tuple(
            replace(each, heard=UNDONE) if each.kind == ENDED and each.name in names else each
            for each in row.records
        )
        table.put_records(row, records)


def why_not_repeated(state: State, job_id: int, failed_steps: int = REFUSE) -> Rejected | None:
    """Why a retry that keeps the completed steps of this dead letter is refused."""
    row = state.tables.functions.find(job_id)
    if row is None or state.level < ISOLATION or failed_steps == REPEAT:
        return None
    repeats_calls = failed_steps != KEEP and row.cancellation() is None
    for record in row.records[: followed(row)]:
        if repeats_calls and _is_undone(record):
            return Rejected.STEPS_FOLLOWED
        if _is_repaired(record) or (record.kind in (FAILED, BROKEN) and failed_steps != KEEP):
            return Rejected.STEPS_FOLLOWED
    return None


def _is_repaired(record: Record) -> bool:
    return record.kind == ENDED and record.heard == REPAIRED


def _is_undone(record: Record) -> bool:
    return record.kind == ENDED and record.heard == UNDONE


def repeat(
    state: State,
    job_id: int,
    first: int | None = None,
    *,
    forgets: bool = False,
    failed_steps: int = REPEAT,
) -> bool:
    """Keeps the `first` records. Without `first` it keeps all but the failures, or none if it
    `forgets`. With KEEP the failures that steps have followed stay, too. Calls that were undone
    stay only together with a cancellation. Returns whether the job has a function."""
    table = state.tables.functions
    row = table.find(job_id)
    if row is None:
        return False
    table.close_all(job_id)
    if forgets:
        state.tables.callers.forget_failed(job_id)
    if first is not None:  # what had failed by then belongs to the way that it went
        kept = [n < first and each.kind != TRIED for n, each in enumerate(row.records)]
    else:
        handled = followed(row) if failed_steps == KEEP else 0
        kept = [
            not forgets and (each.kind not in AGAIN or (n < handled and each.kind != TRIED))
            for n, each in enumerate(row.records)
        ]
    if not any(each.kind == CANCELLED for each in compress(row.records, kept)):
        kept = [kept[n] and not _is_undone(each) for n, each in enumerate(row.records)]
    row.heard = _heard(row, kept)
    state.tables.mailboxes.rewind(job_id, row.records, kept)
    table.put_records(row, _only(row.records, kept))
    row.restarts, row.away = row.restarts + 1, 0
    return True


def begin(state: State, records: tuple[Record, ...]) -> None:
    """The job of the last submission has these behind it. One that was there before goes on."""
    submitted, table = state.submitted, state.tables.functions
    if submitted is None or submitted.replayed:
        return
    job = state.tables.jobs.get(submitted.first)
    if job is not None and submitted.count == 1 and job.id not in table.by_job:
        row = table.by_job[job.id] = table.new(job)
        table.put_records(row, records)
        repeat(state, job.id, len(records))


def _only(records: Sequence[Record], kept: Sequence[bool]) -> tuple[Record, ...]:
    """`began` goes on counting those that were there before."""
    before = [*accumulate(kept, initial=0)]
    return tuple(
        replace(each, began=before[min(each.began, len(records))])
        for each, is_kept in zip(records, kept, strict=True)
        if is_kept
    )


def _heard(row: Function, kept: Sequence[bool]) -> dict[str, int] | None:
    """Events of which the function no longer knows come again."""
    heard = dict(row.heard or {})
    for each, is_kept in zip(row.records, kept, strict=True):
        if each.event and not is_kept and not each.event.startswith(MAILBOX):
            heard[each.event] = min(heard.get(each.event, 0), each.heard - 1)
    return heard or None
