"""Blocks: like jobs of one submission that wait, as columns instead of rows.

A pending job that nobody has touched differs from its neighbours in its id and its payload only. So
a block keeps one blob of payloads with the places where they end, and everything else once. A job
gets a row of its own when something happens to it alone: it is assigned, cancelled, it expires.
From then on it is gone from its block, for good; an undo makes another one.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, compress, repeat
from typing import cast

from msgspec import Struct

from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.storage.rows import Job, JobExtra, SpecRow
from cluster.machine.jobs.storage.slices import (
    PACK_FACTOR,
    Ends,
    Slice,
    are_neighbours,
    cut,
    packed,
    rows_like,
)
from cluster.timerwheel import Timer

BLOCK_JOBS_MIN = 8  # for fewer, the block costs as much as their rows
BLOCK_JOBS_MAX = 1_000
BLOCK_BYTES_MAX = 256 << 10


class Block(Struct, gc=False):
    """Like jobs with the ids `id` to `id + count - 1`, except those that have left. `ends[i]` to
    `ends[i + 1]` is the payload of the i-th job. `extra`, if there is one, holds for each of them:
    bounds of its lifetime, mostly."""

    id: int
    kind: SpecRow
    payloads: bytes
    ends: Ends
    state: int
    created_ms: int
    run_at_ms: int
    live: int
    packed: int  # so many were live when the blob was written
    gone: bytearray | None = None  # a byte per job; None: all are here
    timer: Timer | None = None
    extra: JobExtra | None = None
    shown: dict[int, Job] | None = None
    lent: int = 0  # somebody may have taken jobs with lower ids, and needs no rows yet
    left: dict[int, Job] | None = (
        None  # the rows of those that something befell before they started
    )

    @property
    def end(self) -> int:
        """The id after the last."""
        return self.id + len(self.ends) - 1

    def holds(self, job_id: int) -> bool:
        at = job_id - self.id
        if not 0 <= at < len(self.ends) - 1:
            return False
        return self.gone is None or not self.gone[at]

    def next_live(self, job_id: int) -> int:
        """The first job of the block from this id on, 0 if there is none."""
        at = job_id - self.id
        if self.gone is not None:
            at = self.gone.find(0, at)
            return self.id + at if at >= 0 else 0
        return job_id if at < len(self.ends) - 1 else 0

    def next_gone(self, job_id: int, end: int) -> int:
        """The first id from this one on whose job has left the block; `end` if there is none before
        it."""
        if self.gone is None:
            return end
        at = self.gone.find(1, job_id - self.id, end - self.id)
        return self.id + at if at >= 0 else end

    def around(self, job_id: int) -> range:
        """This job of the block and its neighbours, as far as none between them has left."""
        before = -1 if self.gone is None else self.gone.rfind(1, 0, job_id - self.id)
        return range(self.id + before + 1, self.next_gone(job_id, self.end))

    def count(self, start: int, end: int) -> int:
        """How many jobs from one id to before another are here."""
        gone = self.gone
        return end - start if gone is None else gone.count(0, start - self.id, end - self.id)

    def ids(self) -> Iterator[int]:
        """The ids of the jobs in the block, in order."""
        ids = range(self.id, self.end)
        return iter(ids) if self.gone is None else compress(ids, map((0).__eq__, self.gone))

    def ids_between(self, start: int, end: int) -> Iterator[int]:
        """Of those that are here now, from one id of the block to before another."""
        ids, gone = range(start, end), self.gone
        if gone is None:
            return iter(ids)
        return compress(ids, map((0).__eq__, gone[start - self.id : end - self.id]))

    def run(self, ids: Sequence[int], at: int) -> list[int]:
        """The jobs of `ids` from position `at` on that are in the block and follow each other."""
        first = ids[at]
        count = self.next_gone(first, min(first + len(ids) - at, self.end)) - first
        if ids[at + count - 1] - first != count - 1:  # mostly ids grow: then this finds the end
            count = bisect_right(range(count), 0, key=lambda n: ids[at + n] - first - n)
        found, expected = list(ids[at : at + count]), range(first, first + count)
        if not are_neighbours(found):
            del found[next(n for n in range(count) if found[n] != expected[n]) :]
        return found

    def payloads_of(self, ids: Sequence[int]) -> Iterable[bytes]:
        """Of a `run`."""
        at = ids[0] - self.id
        return cut(self.payloads, self.ends[at : at + len(ids) + 1])

    def look(self, job_id: int) -> Job:
        """The job as a row. Only to be read: the block does not know it."""
        shown = self.shown.get(job_id) if self.shown is not None else None
        return shown if shown is not None else self._rows((job_id,))[0]

    def show(self, ids: Sequence[int]) -> list[Job]:
        """The rows that these jobs will leave in, as `leave` gives the same ones."""
        rows = self._rows(ids)
        if self.shown is None:
            self.shown = {}
        shown = self.shown
        if not shown.keys().isdisjoint(ids):
            return [shown.setdefault(row.id, row) for row in rows]
        shown.update(zip(ids, rows, strict=True))
        return rows

    def leave(self, ids: Sequence[int]) -> list[Job]:
        """Give these jobs, a `run`, rows of their own, each with the `extra` of the block."""
        rows = self._leaving(ids)
        if rows is None:
            rows = self._rows(ids)
        if ids[0] < self.lent:
            if self.left is None:
                self.left = {}
            self.left.update(zip(ids, rows, strict=True))
        self._book_gone(ids)
        return rows

    def is_plain(self, ids: range) -> bool:
        """Whether these jobs wait for nothing but their turn, and nobody has taken any."""
        if self.extra is not None or self.run_at_ms == lifecycle.FOR_JOBS_MS:
            return False
        return ids.start >= self.lent and (not self.shown or self.shown.keys().isdisjoint(ids))

    def leave_together(self, ids: range) -> Slice:
        """As `leave` without rows, for jobs that are plain and about to end."""
        at = ids.start - self.id
        ends = self.ends[at : at + len(ids) + 1]
        some = Slice(self.look(ids.start), self.payloads[ends[0] : ends[-1]], ends, ends[0], 0, 0)
        self._book_gone(ids)
        return some

    def start(
        self,
        ids: Sequence[int],
        worker_ids: Sequence[int],
        started_ms: int,
        timer: Timer,
        attempt: int = 1,
    ) -> list[Job]:
        """As `leave`, for a ready block: their first attempts begin, each at the worker beside it.
        A row that is made as it will be costs half as much as one that is changed."""
        rows = self._leaving(ids)
        if rows is None:
            rows = self._rows(ids, lifecycle.RUNNING, attempt, worker_ids, started_ms, timer)
        else:
            for row, worker_id in zip(rows, worker_ids, strict=True):
                row.state, row.attempt, row.timer = lifecycle.RUNNING, attempt, timer
                row.worker_id, row.started_ms = worker_id, started_ms
        self._book_gone(ids)
        return rows

    def start_together(
        self, ids: Sequence[int], worker_id: int, started_ms: int, timer: Timer, attempt: int
    ) -> Slice | None:
        """The same at one worker; rows that were shown go on, and no others are made. None if some
        have more of their own."""
        if self.extra is not None:
            return None
        at, count = ids[0] - self.id, len(ids)
        ends = self.ends[at : at + count + 1]
        payloads = self.payloads[ends[0] : ends[-1]]  # others of the block may go before
        like = Job(
            ids[0], self.kind, self.payloads[ends[0] : ends[1]], lifecycle.RUNNING, self.created_ms,
            self.run_at_ms, attempt, 0, worker_id, started_ms, timer,
        )  # fmt: skip
        shown = self._leaving(ids)
        for row in shown or ():
            row.state, row.attempt, row.timer = lifecycle.RUNNING, attempt, timer
            row.worker_id, row.started_ms = worker_id, started_ms
        self._book_gone(ids)
        return Slice(like, payloads, ends, ends[0], count, count, shown)

    def _leaving(self, ids: Sequence[int]) -> list[Job] | None:
        """Their rows, if any of them was shown."""
        shown = self.shown
        if not shown or shown.keys().isdisjoint(ids):
            return None
        before = len(shown)
        rows = [*map(shown.pop, ids, repeat(None))]
        if before - len(shown) == len(ids):  # as mostly: who takes jobs looks at all of them
            return cast(list[Job], rows)
        return [row or self._rows([i])[0] for i, row in zip(ids, rows, strict=True)]

    def _book_gone(self, ids: Sequence[int]) -> None:
        if self.gone is None:
            self.gone = bytearray(len(self.ends) - 1)
        at, count = ids[0] - self.id, len(ids)
        self.gone[at : at + count] = b"\x01" * count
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
        like = Job(
            0, self.kind, b"", self.state if state < 0 else state, self.created_ms, self.run_at_ms,
            attempt, 0, 0, started_ms, timer,
        )  # fmt: skip
        rows = rows_like(like, ids, self.payloads_of(ids), like.state, worker_ids)
        extra = self.extra
        if extra is not None:
            for row in rows:
                row.extra = extra.__copy__()  # type: ignore[attr-defined]  # every Struct has it
        return rows

    def pack(self) -> None:
        """Leave the payloads out that are gone."""
        self.payloads, self.ends = self.packed_columns()
        self.packed = self.live

    def packed_columns(self) -> tuple[bytes, Ends]:
        """Blob and ends without the payloads that are gone, which count as empty."""
        if self.gone is None or self.live == self.packed:
            return self.payloads, self.ends
        return packed(self.payloads, self.ends, self._runs_left(self.gone))

    def _runs_left(self, gone: bytearray) -> Iterator[tuple[int, int]]:
        """From which place to which there are jobs."""
        end = 0
        while (start := gone.find(0, end)) >= 0:
            end = gone.find(1, start)
            end = len(gone) if end < 0 else end
            yield start, end


def cuts(lengths: Sequence[int]) -> list[int]:
    """Where to cut payloads of these lengths into blocks: the positions between pieces, none too
    large."""
    count = len(lengths)
    if count <= BLOCK_JOBS_MAX and sum(lengths) <= BLOCK_BYTES_MAX:
        return [0, count]
    ends = list(accumulate(lengths, initial=0))
    found = [0]
    while (at := found[-1]) < count:
        fitting = bisect_right(ends, ends[at] + BLOCK_BYTES_MAX) - 1
        found.append(max(min(fitting, at + BLOCK_JOBS_MAX, count), at + 1))
    return found
