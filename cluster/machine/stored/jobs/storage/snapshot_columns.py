"""The columnar snapshot encoding of live jobs and dead letters.

A column whose values are all equal is stored as that one value, which is the usual case. Fields are
appended with defaults and never reordered.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, pairwise, repeat
from typing import Any

from msgspec import Struct
from msgspec.structs import asdict, replace

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.stored.jobs.rows import Attempt, text_length
from cluster.machine.stored.jobs.storage.rows import (
    NO_TIMING,
    Job,
    JobExtra,
    JobTiming,
    SpecRow,
    shared_number,
)
from quorate.wire.schedule_logical_time import LogicalTime

Column = int | list[int]


class ShortExtraRow(Struct, array_like=True, gc=False):
    """The stored form of a job's rarely used fields (`JobExtra`) if it has no logical time. It is
    shorter than `ExtraRow`, so that the pages of the undo log do not grow for such jobs."""

    unique_key: str
    unique_ttl_ms: int
    schedule_id: str
    nominal_ms: int
    expires_at_ms: int
    deadline_ms: int
    attempts: Sequence[Attempt] | None
    expire_timer: bool
    deadline_timer: bool
    stop_by_ms: int = 0


class ExtraRow(ShortExtraRow, array_like=True, gc=False):
    """A `JobExtra` in a snapshot. For the timers it stores only whether they exist."""

    logical: LogicalTime | None = None


class JobColumns(Struct, array_like=True, gc=False):
    """A group of jobs in a snapshot. `specs` holds indexes into a list of specs, and `timers` due
    times (0: none). `extras` belong to the rows at the indexes in `extra_at`."""

    ids: list[int]
    specs: Column
    payloads: list[ColdBytes]
    states: Column
    created_ms: Column
    run_at_ms: Column
    attempts: Column
    failures: Column
    workers: Column
    started_ms: Column
    timers: Column
    extra_at: list[int]
    extras: list[ExtraRow]
    apart: bool = False  # the rows belong to `JobTable.unordered` and are unordered


# -- writing -------------------------------------------------------------------------------------


def estimated_bytes(jobs: Sequence[Job]) -> int:
    """Estimate the encoded size of these jobs in bytes."""
    return sum([len(job.payload) for job in jobs]) + sum(
        text_length(job.extra.attempts)
        for job in jobs
        if job.extra is not None and job.extra.attempts is not None
    )


def job_columns(jobs: Sequence[Job], specs: list[int], is_unordered: bool = False) -> JobColumns:
    extra_at = [position for position, job in enumerate(jobs) if job.extra is not None]
    return JobColumns(
        ids=[job.id for job in jobs],
        specs=_column(specs),
        payloads=[job.payload for job in jobs],
        states=_column([job.state for job in jobs]),
        created_ms=_column([job.created_ms for job in jobs]),
        run_at_ms=_column([job.run_at_ms for job in jobs]),
        attempts=_column([job.attempt for job in jobs]),
        failures=_column([job.failures for job in jobs]),
        workers=_column([job.worker_id for job in jobs]),
        started_ms=_column([job.started_ms for job in jobs]),
        timers=_column([0 if job.timer is None else job.timer.due_ms for job in jobs]),
        extra_at=extra_at,
        extras=[extra_row(extra) for at in extra_at if (extra := jobs[at].extra) is not None],
        apart=is_unordered,
    )


def expand_job_columns(
    representatives: JobColumns, counts: list[int], ids: list[int], payloads: list[ColdBytes]
) -> JobColumns:
    """Build the columns of many jobs without extras from a few representative ones. Entry i of
    `representatives` stands for `counts[i]` jobs, which differ only in id and payload."""
    expanded = {
        name: expand_runs(column, counts)
        for name, column in asdict(representatives).items()
        if name not in ("ids", "payloads") and column and isinstance(column, list)
    }
    return replace(representatives, ids=ids, payloads=payloads, **expanded)


def expand_runs(values: Sequence[Any], times: list[int]) -> list[Any]:
    """Return a list in which value i is repeated `times[i]` times."""
    return [*chain.from_iterable(map(repeat, values, times))]


def _column(values: list[int]) -> Column:
    first = values[0]
    return first if values.count(first) == len(values) else values


def extra_row(extra: JobExtra) -> Any:
    timing = extra.timing
    fields = (
        extra.unique_key,
        extra.unique_ttl_ms,
        timing.schedule_id,
        timing.nominal_ms,
        timing.expires_at_ms,
        timing.deadline_ms,
        extra.attempts,
        timing.expire_timer is not None,
        timing.deadline_timer is not None,
        timing.stop_by_ms,
    )
    return ShortExtraRow(*fields) if timing.logical is None else ExtraRow(*fields, timing.logical)


# -- reading -------------------------------------------------------------------------------------


def decode_job_rows(columns: JobColumns, spec_rows: Iterable[SpecRow]) -> list[Job]:
    """Decode job rows without timers and extras. Raises ValueError if the columns differ in
    length."""
    count = len(columns.ids)
    for column in (
        columns.specs,
        columns.payloads,
        columns.states,
        columns.created_ms,
        columns.run_at_ms,
        columns.attempts,
        columns.failures,
        columns.workers,
        columns.started_ms,
        columns.timers,
    ):
        if not isinstance(column, int) and len(column) != count:
            raise ValueError(
                f"the snapshot has columns of different lengths: {count} and {len(column)} rows"
            )
    interned: dict[int, int] = {}
    return list(
        map(
            Job,
            columns.ids,
            spec_rows,
            columns.payloads,
            column_values(columns.states, count),
            _interned(columns.created_ms, count, interned),
            _interned(columns.run_at_ms, count, interned),
            column_values(columns.attempts, count),
            column_values(columns.failures, count),
            column_values(columns.workers, count),
            _interned(columns.started_ms, count, interned),
        )
    )


def decode_job_extra(row: ExtraRow) -> JobExtra:
    """Decode a `JobExtra` without its timers."""
    timing = JobTiming(
        row.schedule_id,
        row.nominal_ms,
        row.expires_at_ms,
        row.deadline_ms,
        stop_by_ms=row.stop_by_ms,
        logical=getattr(row, "logical", None),
    )
    timing = NO_TIMING if timing == NO_TIMING else timing
    return JobExtra(row.unique_key, shared_number(row.unique_ttl_ms), row.attempts, timing)


def row_at(rows: list[Any], position: int) -> Any:
    """Return `rows[position]`, but raise IndexError for a negative position."""
    if position < 0:
        raise IndexError(position)
    return rows[position]


def column_values(column: Column, count: int) -> Iterable[int]:
    return repeat(column, count) if isinstance(column, int) else column


def _interned(column: Column, count: int, interned: dict[int, int]) -> Iterable[int]:
    """Iterate over a column with equal values interned, so that equal timestamps share memory."""
    if isinstance(column, int):
        return repeat(column, count)
    return map(interned.setdefault, column, column)


class BlockEntry(Struct, array_like=True, gc=False):
    """A `Block` in a snapshot. `ends` holds the payload offsets as little-endian 32-bit integers,
    or the common length of all payloads. `gone` has one byte per job, and is empty if no job has
    left. A job that has left has an empty payload. Timers are rebuilt from the other fields."""

    id: int
    spec: int
    payloads: ColdBytes
    ends: int | bytes
    gone: bytes
    state: int
    created_ms: int
    run_at_ms: int
    expires_at_ms: int = 0
    deadline_ms: int = 0
    logical: LogicalTime | None = None


# The sections of a snapshot that hold the live jobs, in order, with the type of their records.
JOB_SECTIONS: dict[str, type] = {"blocks": list[BlockEntry], "jobs": JobColumns}
# The fields of those records whose bytes encode numbers, as (type, field).
NUMBER_FIELDS = {("BlockEntry", "ends"), ("BlockEntry", "gone")}


def split_payloads(record: object) -> Iterator[bytes] | None:
    """If the field `payloads` of this record joins the payloads of several jobs, return them one
    by one. Return None for any other record."""
    if not isinstance(record, BlockEntry):
        return None
    payloads, ends = bytes(record.payloads), record.ends
    if isinstance(ends, int):
        return (payloads[at : at + ends] for at in range(0, len(payloads), ends or 1))
    offsets = [int.from_bytes(ends[at : at + 4], "little") for at in range(0, len(ends), 4)]
    return (payloads[start:end] for start, end in pairwise(offsets))
