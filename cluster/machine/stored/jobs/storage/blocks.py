"""Blocks: waiting jobs of one submission, stored as columns instead of rows.

Such jobs differ only in id and payload, so a block keeps one blob of payloads with their offsets,
and everything else once. A job leaves its block when it is assigned, cancelled, changed or expired.
It never returns to that block; an undo creates a new one.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, compress, repeat
from typing import ClassVar, cast

from msgspec import Struct

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.storage.rows import Job, JobExtra, SpecRow
from cluster.machine.stored.jobs.storage.slices import (
    PACK_FACTOR,
    PayloadOffsets,
    Slice,
    are_consecutive,
    compact_payloads,
    rows_from_template,
    split_blob,
)
from cluster.timerwheel import Timer

BLOCK_JOBS_MIN = 8  # for fewer jobs, rows are no more expensive
BLOCK_JOBS_MAX = 1_000
BLOCK_BYTES_MAX = 256 << 10


class Block(Struct, gc=False):
    """Jobs with consecutive ids from `id` on, except those in `removed`. The payload of job i
    is `payloads[ends[i]:ends[i + 1]]`. `extra`, which usually holds time limits, applies to every
    job."""

    id: int
    spec_row: SpecRow
    payloads: ColdBytes
    ends: PayloadOffsets
    state: int
    created_ms: int
    run_at_ms: int
    live: int
    packed: int  # the number of live jobs when the blob was last compacted
    removed: bytearray | None = None  # one byte per job; None: no job has left
    timer: Timer | None = None
    extra: JobExtra | None = None
    materialised: dict[int, Job] | None = None
    reserved_below: int = 0  # The dispatcher may have reserved lower ids, without rows.
    left: dict[int, Job] | None = None  # rows of reserved jobs that left before they started

    # Invariant: a job in a block has never started.
    attempt: ClassVar[int] = 0
    failures: ClassVar[int] = 0
    started_ms: ClassVar[int] = 0

    @property
    def end(self) -> int:
        """The exclusive upper bound of the block's job ids."""
        return self.id + len(self.ends) - 1

    def holds(self, job_id: int) -> bool:
        index = job_id - self.id
        if not 0 <= index < len(self.ends) - 1:
            return False
        return self.removed is None or not self.removed[index]

    def next_live(self, job_id: int) -> int:
        """Return the first id from `job_id` on that is still in the block, or 0."""
        index = job_id - self.id
        if self.removed is not None:
            index = self.removed.find(0, index)
            return self.id + index if index >= 0 else 0
        return job_id if index < len(self.ends) - 1 else 0

    def next_removed(self, job_id: int, end: int) -> int:
        """Return the first id from `job_id` on that has left the block, or `end` if none before it
        has."""
        if self.removed is None:
            return end
        index = self.removed.find(1, job_id - self.id, end - self.id)
        return self.id + index if index >= 0 else end

    def around(self, job_id: int) -> range:
        """Return the longest range of ids around this job that are all still in the block."""
        before = -1 if self.removed is None else self.removed.rfind(1, 0, job_id - self.id)
        return range(self.id + before + 1, self.next_removed(job_id, self.end))

    def count(self, start: int, end: int) -> int:
        """Return how many jobs in [start, end) are still in the block."""
        removed = self.removed
        return end - start if removed is None else removed.count(0, start - self.id, end - self.id)

    def ids(self) -> Iterator[int]:
        """Return the ids of the jobs in the block, in order."""
        ids = range(self.id, self.end)
        return iter(ids) if self.removed is None else compress(ids, map((0).__eq__, self.removed))

    def ids_between(self, start: int, end: int) -> Iterator[int]:
        """Iterate over the ids in [start, end) that are still in the block."""
        ids, removed = range(start, end), self.removed
        if removed is None:
            return iter(ids)
        return compress(ids, map((0).__eq__, removed[start - self.id : end - self.id]))

    def run(self, ids: Sequence[int], index: int) -> list[int]:
        """Return the consecutive ids at the start of `ids[at:]` that are still in the block."""
        first = ids[index]
        count = self.next_removed(first, min(first + len(ids) - index, self.end)) - first
        # ids usually ascend, and then bisection finds the end
        if ids[index + count - 1] - first != count - 1:
            count = bisect_right(range(count), 0, key=lambda n: ids[index + n] - first - n)
        found, expected = list(ids[index : index + count]), range(first, first + count)
        if not are_consecutive(found):
            del found[next(n for n in range(count) if found[n] != expected[n]) :]
        return found

    def payloads_of(self, ids: Sequence[int]) -> Iterable[ColdBytes]:
        """Return the payloads of consecutive jobs."""
        index = ids[0] - self.id
        return split_blob(self.payloads, self.ends[index : index + len(ids) + 1])

    def peek(self, job_id: int) -> Job:
        """Return a read-only row for a job. Changing the row does not change the block."""
        materialised = self.materialised.get(job_id) if self.materialised is not None else None
        return materialised if materialised is not None else self._rows((job_id,))[0]

    def materialise(self, ids: Sequence[int]) -> list[Job]:
        """Materialise rows for these jobs and remember them, so that `leave` returns the same
        objects."""
        rows = self._rows(ids)
        if self.materialised is None:
            self.materialised = {}
        materialised = self.materialised
        if not materialised.keys().isdisjoint(ids):
            return [materialised.setdefault(row.id, row) for row in rows]
        materialised.update(zip(ids, rows, strict=True))
        return rows

    def leave(self, ids: Sequence[int]) -> list[Job]:
        """Remove consecutive jobs from the block and return their rows, each with a copy of
        `extra`."""
        rows = self._leaving(ids)
        if rows is None:
            rows = self._rows(ids)
        if ids[0] < self.reserved_below:
            if self.left is None:
                self.left = {}
            self.left.update(zip(ids, rows, strict=True))
        self._mark_removed(ids)
        return rows

    def is_plain(self, ids: range) -> bool:
        """Return whether these jobs have no dependencies, and none is reserved or has a row."""
        if self.run_at_ms == lifecycle.BLOCKED_DUE_MS:
            return False
        return ids.start >= self.reserved_below and (
            not self.materialised or self.materialised.keys().isdisjoint(ids)
        )

    def leave_together(self, ids: range) -> Slice:
        """Remove jobs that are about to end from the block, and return them as a slice instead of
        rows. The jobs must pass `is_plain`."""
        index = ids.start - self.id
        ends = self.ends[index : index + len(ids) + 1]
        job_slice = Slice(
            self.peek(ids.start), self.payloads[ends[0] : ends[-1]], ends, ends[0], 0, 0
        )
        self._mark_removed(ids)
        return job_slice

    def start(
        self,
        ids: Sequence[int],
        worker_ids: Sequence[int],
        started_ms: int,
        timer: Timer,
        attempt: int = 1,
    ) -> list[Job]:
        """Remove ready jobs from the block and return them as running rows, each on its worker.
        Building a row in its final state costs half as much as changing it."""
        rows = self._leaving(ids)
        if rows is None:
            rows = self._rows(ids, lifecycle.RUNNING, attempt, worker_ids, started_ms, timer)
        else:
            for row, worker_id in zip(rows, worker_ids, strict=True):
                row.state, row.attempt, row.timer = lifecycle.RUNNING, attempt, timer
                row.worker_id, row.started_ms = worker_id, started_ms
        self._mark_removed(ids)
        return rows

    def start_together(
        self, ids: Sequence[int], worker_id: int, started_ms: int, timer: Timer, attempt: int
    ) -> Slice | None:
        """Start ready jobs on one worker as a slice, reusing materialised rows and creating no
        others. Returns None if the block has `extra` fields."""
        if self.extra is not None:
            return None
        index, count = ids[0] - self.id, len(ids)
        ends = self.ends[index : index + count + 1]
        # a copy, so the block's blob can be freed first
        payloads = self.payloads[ends[0] : ends[-1]]
        template = Job(
            ids[0],
            self.spec_row,
            self.payloads[ends[0] : ends[1]],
            lifecycle.RUNNING,
            self.created_ms,
            self.run_at_ms,
            attempt,
            0,
            worker_id,
            started_ms,
            timer,
        )
        materialised = self._leaving(ids)
        for row in materialised or ():
            row.state, row.attempt, row.timer = lifecycle.RUNNING, attempt, timer
            row.worker_id, row.started_ms = worker_id, started_ms
        self._mark_removed(ids)
        return Slice(template, payloads, ends, ends[0], count, count, materialised)

    def _leaving(self, ids: Sequence[int]) -> list[Job] | None:
        """Return rows for jobs that leave the block, reusing and releasing those that `materialise`
        has cached. Return None if none of the jobs has a cached row."""
        materialised = self.materialised
        if not materialised or materialised.keys().isdisjoint(ids):
            return None
        before = len(materialised)
        rows = [*map(materialised.pop, ids, repeat(None))]
        if before - len(materialised) == len(
            ids
        ):  # the common case: all were materialised together
            return cast(list[Job], rows)
        return [row or self._rows([i])[0] for i, row in zip(ids, rows, strict=True)]

    def _mark_removed(self, ids: Sequence[int]) -> None:
        if self.removed is None:
            self.removed = bytearray(len(self.ends) - 1)
        index, count = ids[0] - self.id, len(ids)
        self.removed[index : index + count] = b"\x01" * count
        self.live -= count
        if 0 < self.live <= self.packed // PACK_FACTOR:
            self.pack()

    def _rows(
        self,
        ids: Sequence[int],
        state: int = -1,
        attempt: int = 0,
        worker_ids: Iterable[int] = repeat(0),
        started_ms: int = 0,
        timer: Timer | None = None,
    ) -> list[Job]:
        template = Job(
            0,
            self.spec_row,
            b"",
            self.state if state < 0 else state,
            self.created_ms,
            self.run_at_ms,
            attempt,
            0,
            0,
            started_ms,
            timer,
        )
        rows = rows_from_template(template, ids, self.payloads_of(ids), template.state, worker_ids)
        extra = self.extra
        if extra is not None:
            for row in rows:
                row.extra = extra.__copy__()  # type: ignore[attr-defined]  # every Struct has it
        return rows

    def pack(self) -> None:
        """Compact the blob by dropping the payloads of jobs that have left."""
        self.payloads, self.ends = self.packed_columns()
        self.packed = self.live

    def packed_columns(self) -> tuple[ColdBytes, PayloadOffsets]:
        """Return the blob and offsets with empty payloads for the jobs that have left."""
        if self.removed is None or self.live == self.packed:
            return self.payloads, self.ends
        return compact_payloads(self.payloads, self.ends, self._remaining_ranges(self.removed))

    def _remaining_ranges(self, removed: bytearray) -> Iterator[tuple[int, int]]:
        """Yield the (start, end) index ranges of the jobs that are still in the block."""
        end = 0
        while (start := removed.find(0, end)) >= 0:
            end = removed.find(1, start)
            end = len(removed) if end < 0 else end
            yield start, end


def block_boundaries(lengths: Sequence[int]) -> list[int]:
    """Return the indexes at which to split payloads of these lengths into blocks of bounded
    size."""
    count = len(lengths)
    if count <= BLOCK_JOBS_MAX and sum(lengths) <= BLOCK_BYTES_MAX:
        return [0, count]
    ends = list(accumulate(lengths, initial=0))
    split_points = [0]
    while (index := split_points[-1]) < count:
        fitting = bisect_right(ends, ends[index] + BLOCK_BYTES_MAX) - 1
        split_points.append(max(min(fitting, index + BLOCK_JOBS_MAX, count), index + 1))
    return split_points
