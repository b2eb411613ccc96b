"""Slices: jobs of a block that started together on one worker, stored as columns instead of rows.

They usually finish together, in id order, and never need rows. Rows are created when one job is
looked up or handled alone.
"""

import struct
from array import array
from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise, repeat
from operator import is_, sub
from typing import Union, cast

from msgspec import Struct

from cluster.machine.base.cold_values import ColdBytes, ColdField
from cluster.machine.stored.jobs.lifecycle import RUNNING
from cluster.machine.stored.jobs.storage.rows import Job, JobExtra

SLICE_JOBS_MIN = 8  # for fewer jobs, rows are no more expensive
# In an assignment of at least this many times SLICE_JOBS_MIN jobs, a short first or last run also
# becomes a slice. Otherwise all jobs that finish with it would need rows, and the worker's next
# batch would be split in the same place.
EDGES_FACTOR = 4
# The blob of a slice or block is compacted when at most one in PACK_FACTOR of its jobs is left.
PACK_FACTOR = 8

PayloadOffsets = Union["array[int]", range]  # a range says that all payloads are of one length


class Slice(Struct, gc=False):
    """Running jobs with consecutive ids, equal to the first job's row `template` except for id and
    payload. The payload of job i is `payloads[ends[i] - skipped:ends[i + 1] - skipped]`.

    A slice also stands for jobs that have ended in their block. Only these can share an `extra`."""

    template: Job
    payloads: ColdBytes
    ends: PayloadOffsets
    skipped: int
    left: int  # the number of unfinished jobs
    packed: int  # the value of `left` when the blob was last compacted
    materialised: list[Job] | None = None  # the rows of all jobs, if the leader had built them
    ended_first: int = 0  # the number of leading jobs that ended while the slice was closed

    @property
    def ids(self) -> range:
        return range(self.template.id, self.template.id + len(self.ends) - 1)

    @property
    def ids_after(self) -> range:
        """The slice's job ids, without the first `ended_first` jobs, which have already ended."""
        return self.ids[self.ended_first :]

    def payloads_of(self, ids: Sequence[int]) -> Iterable[ColdBytes]:
        first, blob, ends, skipped = self.template.id, self.payloads, self.ends, self.skipped
        start, count = ids[0] - first, len(ids)
        if are_consecutive(ids):
            return split_blob(blob, ends[start : start + count + 1], skipped)
        indexes = [job_id - first for job_id in ids]
        return [blob[ends[index] - skipped : ends[index + 1] - skipped] for index in indexes]

    def read_payloads(self) -> Iterable[bytes]:
        """Return the payloads of all jobs, in memory."""
        return cast("Iterable[bytes]", split_blob(bytes(self.payloads), self.ends, self.skipped))

    def blob_of(self, ids: Sequence[int]) -> tuple[bytes, Sequence[int]]:
        """Return the concatenated payloads of these jobs and the length of each."""
        if not are_consecutive(ids):
            payloads = [*self.payloads_of(ids)]
            return b"".join(map(bytes, payloads)), [*map(len, payloads)]
        start = ids[0] - self.template.id
        ends = self.ends[start : start + len(ids) + 1]
        blob = self.payloads[ends[0] - self.skipped : ends[-1] - self.skipped]
        return bytes(blob), lengths_of(ends)

    def payload_bytes(self, ids: Sequence[int]) -> int:
        """Return the total length of these jobs' payloads, without reading them."""
        first, ends = self.template.id, self.ends
        if isinstance(ends, range):
            return ends.step * len(ids)
        if are_consecutive(ids):
            return ends[ids[-1] - first + 1] - ends[ids[0] - first]
        return sum([ends[job_id - first + 1] - ends[job_id - first] for job_id in ids])

    def payload_field(self) -> ColdField:
        return self, "payloads"

    def row(self, job_id: int, state: int) -> Job:
        """Build a new row for one job."""
        template, index = self.template, job_id - self.template.id
        payload = self.payloads[
            self.ends[index] - self.skipped : self.ends[index + 1] - self.skipped
        ]
        return Job(
            job_id,
            template.spec_row,
            payload,
            state,
            template.created_ms,
            template.run_at_ms,
            template.attempt,
            0,
            template.worker_id,
            template.started_ms,
            template.timer,
            template.extra,
        )

    def rows(self, ids: Sequence[int], state: int) -> list[Job]:
        """Build new rows for these jobs."""
        template = self.template
        rows = rows_from_template(
            template, ids, self.payloads_of(ids), state, repeat(template.worker_id)
        )
        for row in rows if template.extra is not None else ():
            row.extra = template.extra
        return rows

    def holds(self, jobs: Sequence[Job]) -> bool:
        """Return whether these are the slice's own materialised rows for consecutive jobs."""
        start = jobs[0].id - self.template.id
        return self.materialised is not None and all(
            map(is_, jobs, self.materialised[start : start + len(jobs)])
        )

    def rows_left(self, ids: Sequence[int]) -> list[Job]:
        """Return the rows that these running jobs keep once the slice is split into rows. Rows that
        the leader has already built are reused."""
        if self.materialised is None:
            return self.rows(ids, RUNNING)
        first = self.template.id
        return [self.materialised[job_id - first] for job_id in ids]

    def ended(self) -> Slice:
        """Return a copy of the slice for the effects that report its jobs' start or end. The copy
        keeps all payloads, even if this slice is compacted later."""
        return Slice(self.template, self.payloads, self.ends, self.skipped, 0, 0)

    def pack(self, ids: Sequence[int]) -> None:
        """Compact the slice so that it keeps only the payloads and rows of these remaining jobs."""
        indexes = [job_id - self.template.id for job_id in ids]
        if self.materialised is not None:
            rows = self.rows_left(ids)
            self.materialised = [rows[0]] * len(self.ids)
            for index, row in zip(indexes, rows, strict=True):
                self.materialised[index] = row
        runs = [(at, at + 1) for at in indexes]
        if are_consecutive(ids):
            runs = [(indexes[0], indexes[-1] + 1)]
        self.payloads, self.ends = compact_payloads(self.payloads, self.ends, runs, self.skipped)
        self.packed, self.skipped = self.left, 0


def are_consecutive(ids: Sequence[int]) -> bool:
    """Return whether the ids are consecutive and ascending."""
    if isinstance(ids, range):
        return True
    count = len(ids)
    return ids[-1] - ids[0] == count - 1 and len({*ids}) == count and [*ids] == sorted(ids)


def is_edge(ids: Sequence[int], assigned_ids: Sequence[int]) -> bool:
    """Return whether the consecutive `ids` begin or end a large assignment `assigned_ids`. Such
    jobs become a slice even if they are few: see EDGES_FACTOR."""
    return len(assigned_ids) >= EDGES_FACTOR * SLICE_JOBS_MIN and (
        ids[0] == assigned_ids[0] or ids[-1] == assigned_ids[-1]
    )


def offsets_of(lengths: Sequence[int]) -> PayloadOffsets:
    """Return the offsets of payloads with these lengths in their blob, starting with 0."""
    width, count = lengths[0], len(lengths)
    if width and lengths.count(width) == count:
        return range(0, width * count + 1, width)
    return array("I", accumulate(lengths, initial=0))


def lengths_of(ends: PayloadOffsets) -> list[int]:
    return [ends.step] * (len(ends) - 1) if isinstance(ends, range) else [*map(sub, ends[1:], ends)]


def compact_payloads(
    blob: ColdBytes, ends: PayloadOffsets, runs: Iterable[tuple[int, int]], skipped: int = 0
) -> tuple[bytes, PayloadOffsets]:
    """Return a blob and offsets with only the payloads in these index ranges. All others become
    empty."""
    lengths, chunks = [0] * (len(ends) - 1), list[bytes]()
    for start, end in runs:
        chunks.append(bytes(blob[ends[start] - skipped : ends[end] - skipped]))
        lengths[start:end] = lengths_of(ends[start : end + 1])
    return b"".join(chunks), offsets_of(lengths)


def split_blob(blob: ColdBytes, ends: PayloadOffsets, skipped: int = 0) -> Iterable[ColdBytes]:
    """Split a blob into the payloads between these offsets."""
    if isinstance(ends, range) and len(ends) > 2 and isinstance(blob, bytes):  # four times faster
        lengths = struct.Struct(f"{ends.step}s" * (len(ends) - 1))
        return lengths.unpack_from(blob, ends.start - skipped)
    return [blob[start - skipped : end - skipped] for start, end in pairwise(ends)]


def rows_from_template(
    template: Job,
    ids: Iterable[int],
    payloads: Iterable[ColdBytes],
    state: int,
    worker_ids: Iterable[int],
    extras: Iterable[JobExtra | None] = repeat(None),
) -> list[Job]:
    """Build a row for each id from the template row `template`, without its `extra`."""
    return list(
        map(
            Job,
            ids,
            repeat(template.spec_row),
            payloads,
            repeat(state),
            repeat(template.created_ms),
            repeat(template.run_at_ms),
            repeat(template.attempt),
            repeat(0),
            worker_ids,
            repeat(template.started_ms),
            repeat(template.timer),
            extras,
        )
    )
