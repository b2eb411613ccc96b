"""Converts the state machine's rows of finished jobs into the history's columns and records.

The state machine releases a job's row when the job finishes, and a revived job gets a new row. The
writer thread can therefore read these rows without copying. It makes one pass per field instead of
creating one object per job.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import chain, repeat
from operator import attrgetter
from typing import Any

import msgspec
from msgspec.structs import replace

from cluster.history.chunks.chunk_codec import ColumnValues
from cluster.history.chunks.column_encodings import ConcatenatedBytes, RepeatedValues
from cluster.history.record_types import FinishedJob, PastAttempt
from cluster.machine.effects import Effects, EndedJobs, EndedRun, Finished
from cluster.machine.stored.jobs.attempt_cost import Spent
from cluster.machine.stored.jobs.lifecycle import STATUS
from cluster.machine.stored.jobs.rows import Attempt, JobSpec, Needs, text_length
from cluster.machine.stored.jobs.storage.rows import NO_TIMING, JobTiming
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow, KeyUsage, SetRow
from cluster.machine.tables import Job, JobExtra, QueueRow, SpecRow
from cluster.utils.scratch_files import SpilledBytes, read_all

NO_EXTRA = JobExtra()
UNKNOWN_COST = Spent(-1)
ROW_BYTES, LAZY_ROW_BYTES = 500, 50  # The memory of a finished job, apart from its texts.

_STATES = {status: state for state, status in STATUS.items()}
_encode = msgspec.msgpack.Encoder().encode
_spec_decoder = msgspec.msgpack.Decoder(JobSpec)
_needs_decoder = msgspec.msgpack.Decoder(Needs)


class FinishedBatch:
    """A batch of finished jobs, sorted by id, with only the latest outcome of each job.
    `earlier_outcomes` holds earlier outcomes of revived jobs, which lookups never return but totals
    count."""

    earlier_outcomes: FinishedBatch | None = None

    def __init__(self, finished: list[Finished], indexes: list[int]) -> None:
        self.finished = finished
        self._indexes = indexes
        self.jobs = [each.job for each in finished]
        self.ids: Sequence[int] = [job.id for job in self.jobs]
        self.extras = [job.extra for job in self.jobs]

    @classmethod
    def of(cls, entries: Collection[tuple[int, Sequence[Finished]]]) -> FinishedBatch:
        """Builds a batch from pairs of a log index and the jobs that the entry finished."""
        if (parts := _parts_of(entries)) is not None:
            return PartitionedBatch(parts)
        finished: list[Finished] = []
        indexes: list[int] = []
        for index, entry_jobs in entries:
            finished += entry_jobs
            indexes += [index] * len(entry_jobs)
        return cls(finished, indexes)._in_order()

    def _in_order(self) -> FinishedBatch:
        ids = self.ids
        if ids and ids == [*range(ids[0], ids[0] + len(ids))]:  # the common case
            return self
        if len(set(ids)) < len(ids):
            return self._deduplicated()
        if sorted(ids) != ids:
            return self.select(sorted(range(len(ids)), key=ids.__getitem__))
        return self

    def in_write_order(self) -> Iterator[FinishedBatch]:
        """Yields the batches to write, in order: first the earlier outcomes of jobs that finished
        more than once, then this batch with the latest outcomes."""
        if self.earlier_outcomes is not None:
            yield from self.earlier_outcomes.in_write_order()
        yield self

    def __len__(self) -> int:
        return len(self.ids)

    def indexes(self) -> list[int]:
        """Returns the log index at which each job finished."""
        return self._indexes

    def select(self, positions: Sequence[int]) -> FinishedBatch:
        return FinishedBatch(
            [self.finished[position] for position in positions],
            [self._indexes[position] for position in positions],
        )

    def _deduplicated(self) -> FinishedBatch:
        latest: dict[int, int] = {}
        for position, job_id in enumerate(self.ids):
            other = latest.get(job_id)
            if other is None or self._indexes[other] <= self._indexes[position]:
                latest[job_id] = position
        deduplicated = self.select([latest[job_id] for job_id in sorted(latest)])
        latest_positions = {*latest.values()}
        earlier = [
            position for position in range(len(self.ids)) if position not in latest_positions
        ]
        deduplicated.earlier_outcomes = self.select(earlier)._in_order()
        return deduplicated

    def runs(self) -> list[tuple[int, str, int, int]]:
        """Returns (id, schedule, nominal ms, finished ms) for each job that a schedule launched."""
        if _all_none(self.extras):
            return []
        return [
            (job_id, extra.schedule_id, extra.nominal_ms, finished.finished_ms)
            for job_id, extra, finished in zip(self.ids, self.extras, self.finished, strict=True)
            if extra is not None and extra.timing.schedule_id
        ]

    def cold_bytes(self, start: int, stop: int) -> int:
        """Estimates the payloads and attempts of these rows, without reading them from disk."""
        extras = filter(None, self.extras[start:stop])
        attempts = filter(None, map(attrgetter("attempts"), extras))
        payloads = map(attrgetter("payload"), self.jobs[start:stop])
        return sum(map(len, payloads)) + sum(map(text_length, attempts))

    def values(self, start: int, stop: int) -> ColumnValues:
        """Returns the rows from `start` to `stop` as one column per `FinishedJob` field."""
        finished, jobs = self.finished[start:stop], self.jobs[start:stop]
        specs = _collapse([job.spec_row.spec for job in jobs])
        values: ColumnValues = {
            "job_id": self.ids[start:stop],
            "index": self._indexes[start:stop],
            "status": [STATUS[state] for state in _collapse([job.state for job in jobs])],
            "name": [spec.name for spec in specs],
            "queue": [spec.queue for spec in specs],
            "tags": [spec.tags for spec in specs],
            "spec": [spec_bytes(spec) for spec in specs],
            "finished_ms": [each.finished_ms for each in finished],
            "created_ms": [job.created_ms for job in jobs],
            "run_at_ms": [job.run_at_ms for job in jobs],
            "started_ms": [job.started_ms for job in jobs],
            "attempt": [job.attempt for job in jobs],
            "failures": [job.failures for job in jobs],
            "worker_id": [job.worker_id for job in jobs],
            "payload": read_all([job.payload for job in jobs]),
            "output": [each.output for each in finished],
        }
        if _have_rare_fields(finished[:1]) or _have_rare_fields(finished):
            values |= _rare_columns(finished)
        extras = self.extras[start:stop]
        if not _all_none(extras):
            values |= _values_of_extras([extra or NO_EXTRA for extra in extras])
        return values


class BatchPart(msgspec.Struct, gc=False):
    """Jobs that one log entry finished, in ascending id order. They are in `rows`, or in `together`
    if they finished as a slice without individual rows."""

    index: int
    ids: Sequence[int]
    rows: Sequence[Finished]
    together: EndedRun | None

    def between(self, start: int, stop: int) -> BatchPart:
        ids, rows, together = self.ids[start:stop], self.rows[start:stop], self.together
        if together is not None:
            outputs, needs = together.outputs[start:stop], together.needs[start:stop]
            logs = together.logs[start:stop]
            together = replace(together, ids=ids, outputs=outputs, needs=needs, logs=logs)
        return BatchPart(self.index, ids, rows, together)

    def representatives(self) -> tuple[Sequence[Finished], list[int]]:
        """Returns representative rows and the number of jobs that each stands for. Those jobs
        differ only in id, payload and output."""
        if self.together is None:
            return self.rows, [1] * len(self.rows)
        return [self.together.first()], [len(self.ids)]

    def payloads(self) -> tuple[bytes, Sequence[int]]:
        if self.together is not None:
            return self.together.payloads()
        payloads = read_all([each.job.payload for each in self.rows])
        return b"".join(payloads), [*map(len, payloads)]

    def outputs(self) -> Sequence[bytes | None]:
        if self.together is None:
            return [each.output for each in self.rows]
        return self.together.outputs or [None] * len(self.ids)

    def logs(self) -> Sequence[str]:
        if self.together is None:
            return [each.log for each in self.rows]
        return self.together.logs or [""] * len(self.ids)

    def needs(self) -> Sequence[Needs | KeyRow | None]:
        if self.together is None:
            return [each.needs for each in self.rows]
        return self.together.needs or [None] * len(self.ids)


class PartitionedBatch(FinishedBatch):
    """A batch in which jobs finished as slices without rows. It builds whole columns from a few
    representative rows."""

    def __init__(self, parts: list[BatchPart]) -> None:
        self._parts = parts
        first, last = parts[0].ids[0], parts[-1].ids[-1]
        self.ids = range(first, last + 1)
        if len(self.ids) > sum(len(part.ids) for part in parts):
            self.ids = [*chain.from_iterable(part.ids for part in parts)]

    def indexes(self) -> list[int]:
        return [*chain.from_iterable(repeat(part.index, len(part.ids)) for part in self._parts)]

    def select(self, positions: Sequence[int]) -> FinishedBatch:
        parts = [part.together.each() if part.together else part.rows for part in self._parts]
        return FinishedBatch([*chain.from_iterable(parts)], self.indexes()).select(positions)

    def runs(self) -> list[tuple[int, str, int, int]]:
        return FinishedBatch([each for part in self._parts for each in part.rows], []).runs()

    def cold_bytes(self, start: int, stop: int) -> int:
        return sum(
            FinishedBatch([*part.rows], []).cold_bytes(0, len(part.rows))
            if part.together is None
            else part.together.some.payload_bytes(part.ids)
            for part in self._between(start, stop)
        )

    def values(self, start: int, stop: int) -> ColumnValues:
        parts = [*self._between(start, stop)]
        representatives, indexes, counts = list[Finished](), list[int](), list[int]()
        # the slices may all be outside this range
        have_rows = not any(part.together for part in parts)
        for part in parts:
            rows, part_counts = part.representatives()
            representatives += rows
            counts += part_counts
            indexes += [part.index] * len(rows)
        values = FinishedBatch(representatives, indexes).values(0, len(representatives))
        if have_rows:
            return values
        for name, column in values.items():
            if len(column) > 1:
                values[name] = RepeatedValues(column, counts)
        blobs, lengths = zip(*[part.payloads() for part in parts], strict=True)
        values["payload"] = ConcatenatedBytes(b"".join(blobs), [*chain.from_iterable(lengths)])
        if any(part.together and part.together.outputs for part in parts):
            values["output"] = [*chain.from_iterable(part.outputs() for part in parts)]
        if any(part.together and part.together.logs for part in parts):
            values["log"] = [*chain.from_iterable(part.logs() for part in parts)]
        if any(part.together and part.together.needs for part in parts):
            values["needs"] = [needs_bytes(each) for part in parts for each in part.needs()]
        return values | {"job_id": self.ids[start:stop]}

    def _between(self, start: int, stop: int) -> Iterator[BatchPart]:
        for part in self._parts:
            count = len(part.ids)
            if start < count and stop > 0:
                covers_all = start <= 0 and stop >= count
                yield part if covers_all else part.between(max(start, 0), stop)
            start, stop = start - count, stop - count


def _parts_of(entries: Collection[tuple[int, Sequence[Finished]]]) -> list[BatchPart] | None:
    """Splits the jobs into parts in id order. Returns None if every job has a row, or if the ids
    are out of order or interleaved."""
    if not any(
        isinstance(entry_jobs, EndedJobs) and entry_jobs.lazy_runs for _, entry_jobs in entries
    ):
        return None
    parts = [part for index, entry_jobs in entries for part in _parts_of_entry(index, entry_jobs)]
    parts.sort(key=lambda part: part.ids[0])
    last_id = 0
    for part in parts:
        ids = part.ids
        if ids[0] <= last_id or [*ids] != sorted(ids):
            return None
        last_id = ids[-1]
        if last_id - ids[0] == len(ids) - 1:  # common case: contiguous ids fit in a range
            part.ids = range(ids[0], last_id + 1)
    return parts


def _segments(jobs: Sequence[Finished]) -> Iterable[tuple[Sequence[Finished], object]]:
    """Returns rows and lazy runs in turn. Iterating over `jobs` would build a row for each job."""
    return jobs.segments() if isinstance(jobs, EndedJobs) and jobs.lazy_runs else [(jobs, None)]


def _parts_of_entry(index: int, entry_jobs: Sequence[Finished]) -> Iterator[BatchPart]:
    for rows, lazy_run in _segments(entry_jobs):
        if isinstance(lazy_run, EndedRun):
            yield BatchPart(index, lazy_run.ids, (), lazy_run)
        elif rows:
            if rows[0].job.id > rows[-1].job.id:  # a purge lists the newest job first
                rows = sorted(rows, key=lambda each: each.job.id)  # noqa: PLW2901
            yield BatchPart(index, [each.job.id for each in rows], rows, None)


def to_history_record(finished: Finished, index: int) -> FinishedJob:
    """Converts one finished job of the state machine into a history record."""
    job = finished.job
    spec, extra = job.spec_row.spec, job.extra or NO_EXTRA
    return FinishedJob(
        job_id=job.id,
        index=index,
        status=STATUS[job.state],
        name=spec.name,
        queue=spec.queue,
        tags=spec.tags,
        finished_ms=finished.finished_ms,
        created_ms=job.created_ms,
        run_at_ms=job.run_at_ms,
        started_ms=job.started_ms,
        attempt=job.attempt,
        failures=job.failures,
        worker_id=job.worker_id,
        payload=bytes(job.payload),
        output=finished.output,
        error_type=finished.error_type,
        error_message=finished.error_message,
        log=finished.log,
        schedule_id=extra.schedule_id,
        nominal_ms=extra.nominal_ms,
        unique_key=extra.unique_key,
        expires_at_ms=extra.expires_at_ms,
        deadline_ms=extra.deadline_ms,
        attempts=_past_attempts(extra),
        spec=spec_bytes(spec),
        needs=needs_bytes(finished.needs),
        notes=finished.notes,
        **msgspec.structs.asdict(finished.spent or UNKNOWN_COST),
        uses=finished.uses,
        repeats=int(finished.is_repeat),
        output_types=finished.output_types,
    )


def from_history_record(row: FinishedJob) -> Finished:
    """Converts a history record back into the state machine's form; the inverse of
    `to_history_record`."""
    spec = (
        _spec_decoder.decode(row.spec) if row.spec else JobSpec(row.name, row.queue, tags=row.tags)
    )
    spec_row = SpecRow(spec, QueueRow(spec.queue), (spec.queue, spec.name))
    extra = JobExtra(
        unique_key=row.unique_key,
        timing=JobTiming(row.schedule_id, row.nominal_ms, row.expires_at_ms, row.deadline_ms),
        attempts=[_attempt(past) for past in row.attempts] or None,
    )
    job = Job(
        id=row.job_id,
        spec_row=spec_row,
        payload=row.payload,
        state=_STATES[row.status],
        created_ms=row.created_ms,
        run_at_ms=row.run_at_ms,
        attempt=row.attempt,
        failures=row.failures,
        worker_id=row.worker_id,
        started_ms=row.started_ms,
        extra=None if extra == NO_EXTRA else extra,
    )
    return Finished(
        job=job,
        finished_ms=row.finished_ms,
        output=row.output,
        error_type=row.error_type,
        error_message=row.error_message,
        log=row.log,
        needs=decode_needs(row.needs),
        notes=row.notes,
        spent=job_cost(row),
        uses=row.uses,
        is_repeat=bool(row.repeats),
        output_types=row.output_types,
    )


def job_cost(row: FinishedJob) -> Spent | None:
    """Returns the job's cost, or None if no price was reported."""
    if row.paid < 0:
        return None
    return Spent(row.paid, row.wasted, row.off_peak, row.preemptible)


def needs_bytes(needs: Needs | KeyRow | None) -> bytes:
    if type(needs) is KeyUsage:  # fast path for the common case; same bytes as below
        prefix, suffix = _needs_prefix_and_suffix(needs.name)
        return prefix + _encode(needs.value) + suffix
    if isinstance(needs, SetRow):
        needs = Needs((), needs.keys)
    return _encode((needs.locks, needs.keys)) if isinstance(needs, Needs) else b""


def _needs_column(needs: list[Needs | KeyRow | None]) -> list[bytes]:
    """Returns `needs_bytes` for each job. Most jobs have one limit key, with the same name."""
    if type(first := needs[0]) is KeyUsage:
        values = [e.value for e in needs if type(e) is KeyUsage and e.name == first.name]
        if len(values) == len(needs):
            around = repeat(_needs_prefix_and_suffix(first.name))
            return [*map(bytes.join, map(_encode, values), around)]
    return [b"" if each is None else needs_bytes(each) for each in needs]


@lru_cache(maxsize=1024)
def _needs_prefix_and_suffix(key: str) -> tuple[bytes, bytes]:
    """Returns the constant prefix and suffix of the encoded `needs` field for jobs whose only limit
    key is named `key`. Only the key's value then has to be encoded for each job."""
    encoded = _encode(((), (((key, "", 1, False),), None)))
    value = _encode("")
    offset = encoded.rindex(value)
    return encoded[:offset], encoded[offset + len(value) :]


def decode_needs(needs: bytes) -> Needs | None:
    return _needs_decoder.decode(needs) if needs else None


def _attempt(past: PastAttempt) -> Attempt:
    return Attempt(
        number=past.attempt,
        worker_id=past.worker_id,
        started_ms=past.started_ms,
        ended_ms=past.ended_ms,
        outcome=past.outcome,
        error_type=past.error_type,
        error_message=past.error_message,
        log=past.log,
    )


def size_bytes(finished: Sequence[Finished]) -> int:
    """Estimates the memory that these jobs use once their values are read."""
    size = 0
    for rows, lazy_run in _segments(finished):
        if isinstance(lazy_run, EndedRun):
            size += lazy_run.some.payload_bytes(lazy_run.ids) + LAZY_ROW_BYTES * len(lazy_run.ids)
            size += sum(map(len, filter(None, lazy_run.outputs))) + sum(map(len, lazy_run.logs))
        for each in rows:
            size += len(each.job.payload) + len(each.output or b"") + len(each.log) + ROW_BYTES
            if (extra := each.job.extra) is not None and extra.attempts:
                size += text_length(extra.attempts)
    return size


def spilled_bytes(finished: Sequence[Finished]) -> int:
    """Returns the part of `size_bytes` that consists of payloads in scratch files."""
    size = 0
    for rows, lazy_run in _segments(finished):
        if isinstance(lazy_run, EndedRun) and isinstance(lazy_run.some.payloads, SpilledBytes):
            size += lazy_run.some.payload_bytes(lazy_run.ids)
        payloads = [each.job.payload for each in rows]
        size += sum(len(each) for each in payloads if isinstance(each, SpilledBytes))
    return size


def job_ids_of(finished: Sequence[Finished]) -> list[int]:
    if isinstance(finished, EndedJobs):
        return finished.job_ids()
    return [each.job.id for each in finished]


@lru_cache(maxsize=1024)
def spec_bytes(spec: JobSpec) -> bytes:
    """Encodes a spec. The result is cached because many jobs share one spec."""
    return _encode(spec)


def _collapse(values: list[Any]) -> list[Any]:
    """Collapses a list of equal values to one element."""
    return values[:1] if values.count(values[0]) == len(values) else values


def _all_none(values: list[Any]) -> bool:
    return not (values and values[0] is not None) and values.count(None) == len(values)


def _have_rare_fields(finished: list[Finished]) -> bool:
    """Returns whether any job has a rarely used field. This check takes a quarter of the time of
    building those columns."""
    with_rare_fields = [
        each
        for each in finished
        if each.error_type
        or each.error_message
        or each.log
        or each.needs is not None
        or each.notes
        or each.spent is not None
        or each.uses
        or each.is_repeat
        or each.output_types
    ]
    return bool(with_rare_fields)


def _rare_columns(finished: list[Finished]) -> ColumnValues:
    values: ColumnValues = {
        "log": [each.log for each in finished],
        "needs": _needs_column([each.needs for each in finished]),
        "notes": [each.notes for each in finished],
        "output_types": [each.output_types for each in finished],
    }
    if [e for e in finished if e.error_type or e.error_message or e.uses or e.is_repeat]:
        values["error_type"] = [each.error_type for each in finished]
        values["error_message"] = [each.error_message for each in finished]
        values["uses"] = [each.uses for each in finished]
        values["repeats"] = [int(each.is_repeat) for each in finished]
    spent = [each.spent for each in finished]
    if not _all_none(spent):
        for name in Spent.__struct_fields__:
            values[name] = [getattr(each or UNKNOWN_COST, name) for each in spent]
    return values


def _values_of_extras(extras: list[JobExtra]) -> ColumnValues:
    values: ColumnValues = {"unique_key": [extra.unique_key for extra in extras]}
    if not [extra for extra in extras if extra.attempts or extra.timing is not NO_TIMING]:
        return values
    timings = [extra.timing for extra in extras]
    return values | {
        "schedule_id": [timing.schedule_id for timing in timings],
        "nominal_ms": [timing.nominal_ms for timing in timings],
        "expires_at_ms": [timing.expires_at_ms for timing in timings],
        "deadline_ms": [timing.deadline_ms for timing in timings],
        "attempts": [_past_attempts(extra) if extra.attempts else () for extra in extras],
    }


def _past_attempts(extra: JobExtra) -> tuple[PastAttempt, ...]:
    return tuple(
        PastAttempt(
            attempt=each.number,
            worker_id=each.worker_id,
            started_ms=each.started_ms,
            ended_ms=each.ended_ms,
            outcome=each.outcome,
            error_type=each.error_type,
            error_message=each.error_message,
            log=each.log,
        )
        for each in extra.attempts or ()
    )


# -- effects to rows -------------------------------------------------------------------------------
# Turns the effects of one log entry into rows of the history.
#
# Readers take the row with the highest log index as a job's outcome, and totals count every row. A
# job can end more than once in one entry: it fails, is retried and is cancelled, say. Then only its
# last end gets the entry's index. The earlier ends get the index before it, so they are counted but
# never read, exactly as if each command had had an entry of its own.

EntryRows = tuple[int, Sequence[Finished]]  # a log index and its rows


def rows_of_entry(effects: Effects, index: int) -> list[EntryRows]:
    """Returns the rows that entry `index` adds, as non-empty lists with earlier outcomes first."""
    if not (effects.has_replays or effects.jobs_undone or effects.jobs_dead_again):
        return [(index, effects.jobs_finished)] if effects.jobs_finished else []
    rows = EndedJobs()
    rows.add_all(effects.jobs_undone)
    rows.add_all(effects.jobs_finished)
    rows.add_all([failure for _, failure in effects.jobs_dead_again])
    if len({*rows.job_ids()}) == len(rows):  # the usual case, in which lazy rows stay lazy
        return [(index, rows)] if rows else []
    latest: dict[int, Finished] = {}
    earlier: list[Finished] = []
    for outcome in _in_order(effects):
        if (superseded := latest.get(outcome.job.id)) is not None:
            earlier.append(superseded)
        latest[outcome.job.id] = outcome
    return [(index - 1, earlier), (index, [*latest.values()])]


def _in_order(effects: Effects) -> list[Finished]:
    """Returns all outcomes, ordered so that each job's final outcome comes last. Undone outcomes
    can come first: a job that does not finish again after an undo is live, and live jobs are not
    read from the history."""
    finished, outcomes, start = [*effects.jobs_finished], [*effects.jobs_undone], 0
    for position, failure in effects.jobs_dead_again:
        outcomes += [*finished[start:position], failure]
        start = position
    return outcomes + finished[start:]
