"""Writes the live jobs to the snapshot sections `blocks` and `jobs`, and loads them again."""

import struct
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from operator import le, lt
from typing import Any

from cluster.machine.base.snapshot_record_splitting import (
    DictRecords,
    RecordsInParts,
    chunks_by_weight,
    rows_of_dict,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.storage.blocks import Block
from cluster.machine.stored.jobs.storage.rows import Job, JobExtra, JobTiming, SpecRow
from cluster.machine.stored.jobs.storage.slices import PayloadOffsets
from cluster.machine.stored.jobs.storage.snapshot_columns import (
    BlockEntry,
    Column,
    JobColumns,
    column_values,
    decode_job_extra,
    decode_job_rows,
    estimated_bytes,
    job_columns,
    row_at,
)
from cluster.machine.stored.jobs.storage.table import JobTable
from cluster.machine.stored.time.replicated_timers import (
    BLOCK_DUE,
    DEADLINE,
    DUE,
    EXPIRE,
    OVERDUE,
    STOP,
    Timers,
)

LIVE_STATES = frozenset(state for state in lifecycle.STATUS if not lifecycle.is_finished(state))
IS_NATIVE = struct.pack("=I", 1) == struct.pack("<I", 1) and array("I").itemsize == 4


def job_sections(jobs: JobTable, specs: dict[int, int]) -> dict[str, list[RecordsInParts]]:
    """Return the runs of snapshot records of the live jobs, for the sections `blocks` and `jobs`.
    `specs` maps the `id()` of a spec to its position."""

    def records_of(is_unordered: bool, rows: dict[int, Job]) -> Iterator[object]:
        for chunk in chunks_by_weight(rows.values(), estimated_bytes):
            yield job_columns(chunk, [specs[id(job.spec_row)] for job in chunk], is_unordered)

    blocks = rows_of_dict(jobs.blocks, lambda block: block_entry(block, specs[id(block.spec_row)]))
    return {
        "blocks": [blocks],
        "jobs": [
            DictRecords([*jobs.rows.by_number.values()], partial(records_of, False)),
            DictRecords(
                [*jobs.unordered.by_number.values()],
                lambda entries: records_of(True, jobs.unordered.as_rows(entries)),
            ),
        ],
    }


def block_entry(block: Block, spec: int) -> BlockEntry:
    blob, ends = block.packed_columns()
    extra = block.extra if block.extra is not None else NO_EXTRA
    return BlockEntry(
        id=block.id,
        spec=spec,
        payloads=blob,
        ends=_ends_entry(ends),
        gone=bytes(block.removed or b""),
        state=block.state,
        created_ms=block.created_ms,
        run_at_ms=block.run_at_ms,
        expires_at_ms=extra.expires_at_ms,
        deadline_ms=extra.deadline_ms,
        logical=extra.logical,
    )


NO_EXTRA = JobExtra()


def _ends_entry(ends: PayloadOffsets) -> int | bytes:
    if isinstance(ends, range):
        return ends.step
    return ends.tobytes() if IS_NATIVE else struct.pack(f"<{len(ends)}I", *ends)


def _ends_of(entry: BlockEntry) -> PayloadOffsets:
    data, size = entry.ends, len(entry.payloads)
    if isinstance(data, int):
        if data <= 0:
            raise ValueError(
                "the snapshot has a block of jobs whose payloads do not fit their offsets"
            )
        return range(0, size + 1, data)
    if len(data) % 4:
        raise ValueError("the snapshot has a block of jobs whose payloads do not fit their offsets")
    return array("I", data if IS_NATIVE else struct.unpack(f"<{len(data) // 4}I", data))


def decode_block(entry: BlockEntry, spec_row: SpecRow, next_id: int) -> Block:
    """Rebuild a block from its snapshot entry. Raises ValueError if the entry is inconsistent."""
    if entry.state not in (lifecycle.READY, lifecycle.SCHEDULED):
        raise ValueError(
            f"the snapshot has a block of jobs in state {entry.state}, but only waiting jobs are "
            "stored in blocks"
        )
    ends = _ends_of(entry)
    count, live = len(ends) - 1, len(ends) - 1
    if entry.gone:
        live = entry.gone.count(0)
        if len(entry.gone) != count or live + entry.gone.count(1) != count:
            raise ValueError("the snapshot has a block of jobs with an invalid map of removed jobs")
    if live <= 0 or ends[0] or ends[-1] != len(entry.payloads) or not _is_ascending(ends):
        raise ValueError("the snapshot has a block of jobs whose payloads do not fit their offsets")
    if entry.id <= 0 or entry.id + count > next_id:
        raise ValueError("the snapshot has a block of jobs that were never created")
    removed = bytearray(entry.gone) if entry.gone else None
    return Block(
        id=entry.id,
        spec_row=spec_row,
        payloads=entry.payloads,
        ends=ends,
        state=entry.state,
        created_ms=entry.created_ms,
        run_at_ms=entry.run_at_ms,
        live=live,
        packed=live,
        removed=removed,
    )


def restore_time_limits(block: Block, entry: BlockEntry, timers: Timers) -> None:
    """Restore the expiry and deadline timers of a block's jobs, and their logical time."""
    if not entry.expires_at_ms and not entry.deadline_ms and entry.logical is None:
        return
    extra = block.extra = JobExtra(timing=JobTiming(logical=entry.logical))
    extra.nominal_ms = entry.logical.nominal_ms if entry.logical is not None else 0
    extra.expires_at_ms, extra.deadline_ms = entry.expires_at_ms, entry.deadline_ms
    if entry.expires_at_ms:
        extra.expire_timer = timers.add_for_entry(entry.expires_at_ms, EXPIRE, block)
    if entry.deadline_ms:
        extra.deadline_timer = timers.add_for_entry(entry.deadline_ms, DEADLINE, block)


def _is_ascending(ends: PayloadOffsets) -> bool:
    return isinstance(ends, range) or all(map(le, ends, ends[1:]))


class JobLoader:
    """Loads the live jobs. Pass it the records of its `sections`, then call `check` and
    `arm_timers`. `specs` must be complete before the first record."""

    def __init__(self, state: State, specs: list[SpecRow]) -> None:
        self._state = state
        self._specs = specs
        self._timer_members: dict[int, dict[int, list[Any]]] = {
            kind: {} for kind in (BLOCK_DUE, DUE, OVERDUE, EXPIRE, DEADLINE, STOP)
        }
        self._last_id = self._last_row_id = 0
        self.sections: dict[str, Callable[[Any], None]] = {
            "blocks": self._load_blocks,
            "jobs": self._load_jobs,
        }

    def _load_blocks(self, entries: list[BlockEntry]) -> None:
        state = self._state
        table = state.tables.jobs
        for entry in entries:
            block = decode_block(entry, row_at(self._specs, entry.spec), state.next_job_id)
            if entry.id <= self._last_id:
                raise ValueError("the snapshot has blocks of jobs that overlap")
            self._last_id = block.end - 1
            table.add_block(block)
            block.spec_row.jobs += block.live
            state.tables.count_by_spec(block.spec_row, block.state, block.live)
            restore_time_limits(block, entry, state.timers)
            if block.state == lifecycle.SCHEDULED:
                self._members_due_at(BLOCK_DUE, block.run_at_ms).append(block.id)

    def _load_jobs(self, columns: JobColumns) -> None:
        table = self._state.tables.jobs
        expected = len(table) + len(columns.ids)
        spec_rows = self._spec_rows(columns.specs, len(columns.ids))
        rows = decode_job_rows(columns, spec_rows)
        self._put(columns, rows)
        table.warm.jobs.update(columns.ids)
        if len(table) != expected or max(columns.ids, default=0) >= self._state.next_job_id:
            raise ValueError("the snapshot has a job twice or one that was never created")
        self._count(columns)
        self._collect_timers(columns)
        self._add_extras(columns, rows)

    def _spec_rows(self, specs: Column, count: int) -> Iterable[SpecRow]:
        if isinstance(specs, int):
            return [row_at(self._specs, specs)] * count
        if min(specs, default=0) < 0:
            raise ValueError("the snapshot has a job without a spec (its task, queue and options)")
        return list(map(self._specs.__getitem__, specs))

    def _put(self, columns: JobColumns, rows: list[Job]) -> None:
        """Insert job rows. Their ids must ascend, unless they belong to the unordered table
        `unordered`."""
        ids, table = columns.ids, self._state.tables.jobs
        if columns.apart:
            table.unordered.put_all(ids, rows)
        elif ids[0] > self._last_row_id and all(map(lt, ids, islice(ids, 1, None))):
            self._last_row_id = ids[-1]
            table.rows.put_all(ids, rows)
        else:
            raise ValueError("the snapshot has jobs out of order")

    def _count(self, columns: JobColumns) -> None:
        """Add the rows to the counts of their specs and queues."""
        count, specs, states = len(columns.ids), columns.specs, columns.states
        counts: Iterable[tuple[tuple[int, int], int]]
        if isinstance(specs, int) and isinstance(states, int):
            counts = [((specs, states), count)]
        else:
            pairs = zip(column_values(specs, count), column_values(states, count), strict=False)
            counts = Counter(pairs).items()
        for (spec, state), jobs in counts:
            if state not in LIVE_STATES:
                raise ValueError(
                    f"the snapshot is inconsistent: it has unfinished jobs in state {state}, "
                    "which is not a state of an unfinished job"
                )
            spec_row = self._specs[spec]
            spec_row.jobs += jobs
            self._state.tables.count_by_spec(spec_row, state, jobs)

    def _collect_timers(self, columns: JobColumns) -> None:
        timers, states, ids = columns.timers, columns.states, columns.ids
        if isinstance(timers, int) and isinstance(states, int):
            if timers:
                self._members_due_at(_timer_kind(states), timers).extend(ids)
            return
        count = len(ids)
        overdue, due = self._timer_members[OVERDUE], self._timer_members[DUE]
        for job_id, due_ms, state in zip(
            ids, column_values(timers, count), column_values(states, count), strict=False
        ):
            if due_ms:
                due_times = overdue if state == lifecycle.RUNNING else due
                members = due_times.get(due_ms)
                if members is None:
                    due_times[due_ms] = [job_id]
                else:
                    members.append(job_id)

    def _members_due_at(self, kind: int, due_ms: int) -> list[Any]:
        return self._timer_members[kind].setdefault(due_ms, [])

    def _add_extras(self, columns: JobColumns, rows: list[Job]) -> None:
        for position, extra in zip(columns.extra_at, columns.extras, strict=True):
            job = row_at(rows, position)
            job.extra = decode_job_extra(extra)
            if extra.expire_timer:
                self._members_due_at(EXPIRE, extra.expires_at_ms).append(job.id)
            if extra.deadline_timer:
                self._members_due_at(DEADLINE, extra.deadline_ms).append(job.id)
            if extra.stop_by_ms:
                self._members_due_at(STOP, extra.stop_by_ms).append(job.id)
            if extra.schedule_id:
                self._state.tables.add_run(extra.schedule_id, job.id)

    def check(self) -> None:
        """Check that no job has two rows, or both a row and a place in a block."""
        jobs = self._state.tables.jobs
        if not jobs.rows.is_disjoint(jobs.unordered):
            raise ValueError("snapshot has a job twice")
        for ids in (list(jobs.rows), sorted(jobs.unordered)):
            for block in jobs.blocks.values():
                inside = ids[bisect_left(ids, block.id) : bisect_left(ids, block.end)]
                if any(map(block.holds, inside)):
                    raise ValueError("the snapshot stores a job both as a row and in a block")

    def arm_timers(self) -> None:
        jobs, add = self._state.tables.jobs, self._state.timers.add
        for kind in (DUE, OVERDUE):
            for due_ms, members in self._timer_members[kind].items():
                timer = add(due_ms, kind, members)
                for job_id in members:
                    _row(jobs, job_id).timer = timer
        for due_ms, members in self._timer_members[BLOCK_DUE].items():
            timer = add(due_ms, BLOCK_DUE, members)
            for block_id in members:
                jobs.blocks[block_id].timer = timer
        for kind, field in (
            (EXPIRE, "expire_timer"),
            (DEADLINE, "deadline_timer"),
            (STOP, "stop_timer"),
        ):
            for due_ms, members in self._timer_members[kind].items():
                timer = add(due_ms, kind, members)
                for job_id in members:
                    setattr(_row(jobs, job_id).extra, field, timer)


def _row(jobs: JobTable, job_id: int) -> Job:
    row = jobs.row(job_id)
    if row is None:
        raise KeyError(job_id)
    return row


def _timer_kind(state: int) -> int:
    return OVERDUE if state == lifecycle.RUNNING else DUE
