"""The history's record types and errors.

Fields may only be appended, with defaults, so that old rows stay readable. Times are epoch
milliseconds, and 0 means none. Payload and output are opaque.
"""

from collections.abc import Iterable, Sequence

import msgspec

from cluster.machine.reducers.jobs.key_and_date_filter import KeysAndDates, NamedValue
from cluster.machine.stored.jobs.attempt_cost import Use
from cluster.machine.stored.jobs.rows import Needs
from cluster.machine.stored.jobs.tables.notes import Search
from cluster.machine.stored.queues.rows import QueueSet
from quorate.wire.parsing.encoded_attributes import is_created_by


class HistoryError(Exception):
    """The history cannot be read or written; the message names the file and the fix."""


class HistoryDamagedError(HistoryError):
    """The file's content is corrupt, so retrying does not help. `chunk_id` is the damaged chunk, or
    0 if the damage is not limited to one chunk."""

    chunk_id = 0


class PastAttempt(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One attempt that did not complete the job."""

    attempt: int
    worker_id: int
    started_ms: int
    ended_ms: int
    outcome: str
    error_type: str = ""
    error_message: str = ""
    log: str = ""


class FinishedJob(msgspec.Struct, array_like=True, frozen=True, gc=False, kw_only=True):
    """The history's record of a finished job. `index` is the Raft log entry that finished it."""

    job_id: int
    index: int
    status: str
    name: str
    queue: str = "default"
    tags: tuple[str, ...] = ()
    finished_ms: int = 0
    created_ms: int = 0
    run_at_ms: int = 0
    started_ms: int = 0
    attempt: int = 0
    failures: int = 0
    worker_id: int = 0
    payload: bytes = b""
    output: bytes | None = None
    error_type: str = ""
    error_message: str = ""
    log: str = ""
    schedule_id: str = ""
    nominal_ms: int = 0
    unique_key: str = ""
    expires_at_ms: int = 0
    deadline_ms: int = 0
    attempts: tuple[PastAttempt, ...] = ()
    spec: bytes = b""  # the encoded JobSpec
    needs: bytes = b""  # encoded keys, resources, labels and locks, if any
    notes: bytes = b""
    # The job's cost, as in `Spent`. `paid` is -1 if no price was reported.
    paid: int = -1
    wasted: int = 0
    off_peak: int = 0
    preemptible: int = 0
    uses: tuple[Use, ...] = ()
    repeats: int = 0  # 1: an earlier row reported this end, so totals skip this row
    output_types: str = ""


_decode_needs = msgspec.msgpack.Decoder(Needs).decode


def limit_keys_of(needs: bytes) -> Sequence[NamedValue]:
    """Returns the limit keys in a finished job's field `needs`."""
    keys = _decode_needs(needs).keys if needs else None
    return () if keys is None else keys.keys


class ScheduleEventRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An event of a schedule that occurred `count` times in a row. `seq` encodes its position in
    the Raft log."""

    seq: int
    schedule_id: str
    at_ms: int
    kind: str
    nominal_ms: int = 0
    last_ms: int = 0
    count: int = 1
    reason: str = ""
    job_id: int = 0


class HistoryQuery(msgspec.Struct, frozen=True):
    """The filters of a job listing. A filter that is None matches everything."""

    status: str | None = None
    queue: str | None = None
    name: str | None = None
    tag: str | None = None
    queues: QueueSet | None = None
    notes: Search | None = None
    keys_and_dates: KeysAndDates | None = None
    created_by: str | None = None

    def accepts_keys_and_dates(self, row: FinishedJob) -> bool:
        wanted = self.keys_and_dates
        return wanted is None or (
            wanted.fits(row.queue, row.unique_key, row.created_ms, row.finished_ms)
            and wanted.fits_keys(limit_keys_of(row.needs))
        )

    def accepts(
        self, status: str, queue: str, name: str, tags: Sequence[str], notes: bytes = b""
    ) -> bool:
        return (
            (self.status is None or status == self.status)
            and (self.queue is None or queue == self.queue)
            and (self.name is None or name == self.name)
            and (self.tag is None or self.tag in tags)
            and (self.created_by is None or is_created_by(tags, self.created_by))
            and (self.queues is None or self.queues.includes(queue))
            and (self.notes is None or self.notes.fits(notes))
        )


def row_bytes(row: FinishedJob) -> int:
    """Returns the size of a row's payload, output, logs and errors."""
    size = len(row.payload) + len(row.output or b"") + len(row.log) + len(row.error_message)
    size += len(row.output_types)
    return size + sum(len(each.log) + len(each.error_message) for each in row.attempts)


def without_contents(row: FinishedJob) -> FinishedJob:
    """Returns the row without its payload, output, logs, errors and notes."""
    return msgspec.structs.replace(
        row,
        payload=b"",
        output=None,
        log="",
        error_message="",
        attempts=(),
        notes=b"",
        output_types="",
    )


def exceeds(rows: Iterable[FinishedJob], bytes_max: int) -> bool:
    """Returns whether the rows are larger than `bytes_max`. 0 sets no limit."""
    return bytes_max > 0 and sum(map(row_bytes, rows)) > bytes_max


def until_exceeding(rows: Iterable[FinishedJob], bytes_max: int) -> list[FinishedJob]:
    """Returns the leading rows, up to and including the row with which they exceed `bytes_max`."""
    taken, size = list[FinishedJob](), 0
    for row in rows:
        taken.append(row)
        size += row_bytes(row)
        if 0 < bytes_max < size:
            break
    return taken
