"""Slices: like jobs of a block that began together at one worker, as columns instead of rows.

Mostly they end together, too, in the order of their ids, and never need rows. They get them when
something happens to one alone, or when somebody looks at it.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise, repeat
from operator import is_, sub
from typing import Union

from msgspec import Struct

from cluster.machine.jobs.lifecycle import RUNNING
from cluster.machine.jobs.storage.rows import Job

SLICE_JOBS_MIN = 8  # for fewer, the slice costs as much as their rows
# Among so many times as many, the first and last few are a slice, too: else all that end with them
# would get rows, and the worker's next batch would be cut in the same place.
EDGES_FACTOR = 4
# The last job of a slice or a block keeps its blob alive, up to PACK_FACTOR times what it needs.
PACK_FACTOR = 8

Ends = Union["array[int]", range]  # a range says that all payloads are of one length


class Slice(Struct, gc=False):
    """All are as `like`, the row of the first, but for id and payload; their ids follow each other.
    `ends[i]` to `ends[i + 1]` is the payload of the i-th, `skipped` bytes further on than in
    `payloads`."""

    like: Job
    payloads: bytes
    ends: Ends
    skipped: int
    left: int  # so many have not ended
    packed: int  # so many were left when the blob was written
    shown: list[Job] | None = None  # the rows of all of them, where the leader has taken them
    ended_first: int = 0  # so many, from the first on, had ended when somebody looked at one

    @property
    def ids(self) -> range:
        return range(self.like.id, self.like.id + len(self.ends) - 1)

    @property
    def ids_after(self) -> range:
        """The ids of all but those that ended first."""
        return self.ids[self.ended_first :]

    def payloads_of(self, ids: Sequence[int]) -> Iterable[bytes]:
        first, blob, ends, skipped = self.like.id, self.payloads, self.ends, self.skipped
        start, count = ids[0] - first, len(ids)
        if are_neighbours(ids):
            return cut(blob, ends[start : start + count + 1], skipped)
        places = [job_id - first for job_id in ids]
        return [blob[ends[at] - skipped : ends[at + 1] - skipped] for at in places]

    def blob_of(self, ids: Sequence[int]) -> tuple[bytes, Sequence[int]]:
        """The same payloads end to end, and how long each is."""
        if not are_neighbours(ids):
            payloads = [*self.payloads_of(ids)]
            return b"".join(payloads), [*map(len, payloads)]
        start = ids[0] - self.like.id
        ends = self.ends[start : start + len(ids) + 1]
        return self.payloads[ends[0] - self.skipped : ends[-1] - self.skipped], lengths_of(ends)

    def row(self, job_id: int, state: int) -> Job:
        """As `rows` for one job."""
        like, at = self.like, job_id - self.like.id
        payload = self.payloads[self.ends[at] - self.skipped : self.ends[at + 1] - self.skipped]
        return Job(
            job_id, like.kind, payload, state, like.created_ms, like.run_at_ms, like.attempt, 0,
            like.worker_id, like.started_ms, like.timer,
        )  # fmt: skip

    def rows(self, ids: Sequence[int], state: int) -> list[Job]:
        """Rows of these jobs, new ones with each call."""
        like = self.like
        return rows_like(like, ids, self.payloads_of(ids), state, repeat(like.worker_id))

    def holds(self, jobs: Sequence[Job]) -> bool:
        """Whether these are rows of neighbours in it, and not others of the same jobs."""
        start = jobs[0].id - self.like.id
        return self.shown is not None and all(map(is_, jobs, self.shown[start : start + len(jobs)]))

    def rows_left(self, ids: Sequence[int]) -> list[Job]:
        """The rows that these jobs go on in."""
        if self.shown is None:
            return self.rows(ids, RUNNING)
        first = self.like.id
        return [self.shown[job_id - first] for job_id in ids]

    def ended(self) -> Slice:
        """As it is now, for whoever reads later of jobs that leave it."""
        return Slice(self.like, self.payloads, self.ends, self.skipped, 0, 0)

    def pack(self, ids: Sequence[int]) -> None:
        """Keep nothing alive but what belongs to these, which are left."""
        places = [job_id - self.like.id for job_id in ids]
        if self.shown is not None:
            rows = self.rows_left(ids)
            self.shown = [rows[0]] * len(self.ids)
            for place, row in zip(places, rows, strict=True):
                self.shown[place] = row
        runs = [(at, at + 1) for at in places]
        if are_neighbours(ids):
            runs = [(places[0], places[-1] + 1)]
        self.payloads, self.ends = packed(self.payloads, self.ends, runs, self.skipped)
        self.packed, self.skipped = self.left, 0


def are_neighbours(ids: Sequence[int]) -> bool:
    """Whether each id follows the one before it."""
    if isinstance(ids, range):
        return True
    count = len(ids)
    return ids[-1] - ids[0] == count - 1 and len({*ids}) == count and [*ids] == sorted(ids)


def is_edge(ids: Sequence[int], of: Sequence[int]) -> bool:
    """Whether these are the first or the last of many, see EDGES_FACTOR."""
    return len(of) >= EDGES_FACTOR * SLICE_JOBS_MIN and (ids[0] == of[0] or ids[-1] == of[-1])


def ends_of(lengths: Sequence[int]) -> Ends:
    """Where payloads of these lengths end in their blob, from 0 on."""
    width, count = lengths[0], len(lengths)
    if width and lengths.count(width) == count:
        return range(0, width * count + 1, width)
    return array("I", accumulate(lengths, initial=0))


def lengths_of(ends: Ends) -> list[int]:
    return [ends.step] * (len(ends) - 1) if isinstance(ends, range) else [*map(sub, ends[1:], ends)]


def packed(
    blob: bytes, ends: Ends, runs: Iterable[tuple[int, int]], skipped: int = 0
) -> tuple[bytes, Ends]:
    """Blob and ends with the payloads in these runs of places; all others count as empty."""
    lengths, pieces = [0] * (len(ends) - 1), list[bytes]()
    for start, end in runs:
        pieces.append(blob[ends[start] - skipped : ends[end] - skipped])
        lengths[start:end] = lengths_of(ends[start : end + 1])
    return b"".join(pieces), ends_of(lengths)


def cut(blob: bytes, ends: Ends, skipped: int = 0) -> Iterable[bytes]:
    """The payloads between these ends."""
    if isinstance(ends, range) and len(ends) > 2:  # of one length: a quarter of the time
        lengths = struct.Struct(f"{ends.step}s" * (len(ends) - 1))
        return lengths.unpack_from(blob, ends.start - skipped)
    return [blob[start - skipped : end - skipped] for start, end in pairwise(ends)]


def rows_like(
    like: Job,
    ids: Iterable[int],
    payloads: Iterable[bytes],
    state: int,
    worker_ids: Iterable[int],
) -> list[Job]:
    """A row for each id, without an `extra`."""
    return list(
        map(
            Job,
            ids,
            repeat(like.kind),
            payloads,
            repeat(state),
            repeat(like.created_ms),
            repeat(like.run_at_ms),
            repeat(like.attempt),
            repeat(0),
            worker_ids,
            repeat(like.started_ms),
            repeat(like.timer),
        )
    )
