"""Writes the job history into a backup, and restores it from there.

The history part starts with an empty record, followed by chunks in their stored format. Nodes
exchange the same chunks, so all later releases can read them. In backups of earlier releases, the
part can hold single jobs instead, newest first. The steps of finished durable functions are a
separate part.
"""

import asyncio
import sqlite3
import struct
import tempfile
import threading
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

import msgspec

from cluster.history import History, step_journals
from cluster.history.job_rows_to_records import FinishedBatch, from_history_record, rows_of_entry
from cluster.history.record_types import FinishedJob, HistoryError
from cluster.history.sqlite_store import HistoryDatabase
from cluster.history.step_journals import BYTES_32, EMPTY_BYTES, StoredSteps
from cluster.history.transfer.file_to_file_copy import (
    decode_chunk_copy,
    read_chunk_copies,
    store_chunk_copy,
)
from cluster.history.transfer.gaps import HistoryGap
from cluster.machine.effects import Effects, Finished
from cluster.machine.state import State
from cluster.utils.under_gevent import let_loop_run

from .errors import BackupError
from .manifest import STEPS, Manifest

CHUNK_BYTES_MAX = 1 << 30
BUFFER_ROWS = 5_000  # Rows buffered in memory during a restore.
FLUSH_TIMEOUT_S = 60.0
LENGTH = struct.Struct("<I")

_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(list[FinishedJob])
_decode_steps = msgspec.msgpack.Decoder(list[StoredSteps]).decode


async def flush_history(history: History, index: int) -> None:
    """Wait until the file has the jobs that finished up to entry `index`. Raises BackupError."""
    try:
        async with asyncio.timeout(FLUSH_TIMEOUT_S):
            # The manifest reports rows that could not be stored as missing.
            with suppress(HistoryError):
                await history.flushed(index)
    except TimeoutError as error:
        raise BackupError(
            f"the history cannot be written within {FLUSH_TIMEOUT_S:g} s, so the backup would lack "
            "its last jobs: check whether its disk is full or slow, or leave the history out "
            "(--no-history, or the setting backup_history)"
        ) from error


class FrozenHistory:
    """The history up to log entry `index`, in one read transaction until `close`.

    A backup starts with the checksums of its parts, so it reads each part twice instead of copying
    it. Every method blocks, may run in any thread, and raises BackupError.
    """

    def __init__(self, history: History, index: int) -> None:
        self._index = index
        self._lock = threading.Lock()
        self._is_open = True
        with ExitStack() as resources, _as_backup_error():
            self._store = resources.enter_context(closing(HistoryDatabase(history.path, 0)))
            resources.enter_context(history.pruner.long_read(self.close))
            resources.enter_context(self._store.read_transaction())
            self._store.index_last()  # The first read fixes what the transaction sees.
            self._resources = resources.pop_all()

    def close(self) -> None:
        with self._lock:
            self._is_open = False
            self._resources.close()

    def _read[T](self, query: Callable[[HistoryDatabase], T]) -> T:
        let_loop_run()
        with self._lock, _as_backup_error():
            if not self._is_open:
                raise BackupError(
                    "so many jobs finished during the backup that the history needed the disk "
                    "space: take the backup when fewer jobs run, or enlarge the volume"
                )
            return query(self._store)

    def stored_chunks(self) -> Iterator[bytes]:
        """Yield the history part."""
        yield LENGTH.pack(0)
        last: int | None = 0
        while last is not None:
            last, chunks = self._read(partial(read_chunk_copies, after=last, index=self._index))
            if chunks:
                yield b"".join(map(_with_length, chunks))

    def steps(self) -> Iterator[bytes]:
        """Yield the part with the steps of finished durable functions. It may be empty."""
        last_id = 0
        while rows := self._read(partial(HistoryDatabase.steps_after, job_id=last_id)):
            last_id = rows[-1].job_id
            if rows[-1].compressed:
                yield _with_length(_encode(rows))
            else:
                yield from self._with_large_journal(_encode(rows), last_id)

    def _with_large_journal(self, page: bytes, job_id: int) -> Iterator[bytes]:
        """Yield an encoded page, with this job's journal instead of the empty bytes at its end."""
        blob = self._read(lambda store: step_journals.open_blob(store.db, job_id))
        size = self._read(lambda _: len(blob))
        start = page.removesuffix(EMPTY_BYTES) + BYTES_32 + size.to_bytes(4)
        yield LENGTH.pack(len(start) + size) + start
        while part := self._read(lambda _: blob.read(step_journals.PAGE_BYTES)):
            yield part
        self._read(lambda _: blob.close())  # After an error, closing the database does this.


@contextmanager
def _as_backup_error() -> Iterator[None]:
    try:
        yield
    except HistoryError as error:
        raise BackupError(str(error)) from error
    except sqlite3.Error as error:
        raise BackupError(f"the job history cannot be read ({error})") from error


def _with_length(record: bytes) -> bytes:
    return LENGTH.pack(len(record)) + record


def _read_record(file: BinaryIO, size: int, folder: Path | None) -> step_journals.Buffer:
    """Read up to `size` bytes. A large record goes to a mapped temporary file in `folder`."""
    if size <= step_journals.WHOLE_BYTES_MAX:
        return file.read(size)
    with tempfile.TemporaryFile(dir=folder) as copy:
        while part := file.read(min(size - copy.tell(), step_journals.PAGE_BYTES)):
            copy.write(part)
        return step_journals.mapped(copy) if copy.tell() else b""


def read_steps(file: BinaryIO, folder: Path | None = None) -> Iterator[list[StoredSteps]]:
    """Yield the rows of `FrozenHistory.steps`. `folder` is for temporary files. Raises OSError, or
    BackupError if the rows are unreadable."""
    while head := file.read(LENGTH.size):
        try:
            size = min(LENGTH.unpack(head)[0], CHUNK_BYTES_MAX)
            rows = _decode_steps(_read_record(file, size, folder))
        except (msgspec.MsgspecError, struct.error) as error:
            raise BackupError(f"the part {STEPS} in the backup is unreadable: {error}") from error
        yield rows


class DecodedChunk:
    """The decoded jobs of one stored history chunk. Errors from `ChunkCopy.rows` propagate."""

    def __init__(self, data: bytes) -> None:
        self.copy = decode_chunk_copy(data)
        self.rows = self.copy.rows()

    def __len__(self) -> int:
        return len(self.rows.ids)

    def __iter__(self) -> Iterator[FinishedJob]:
        return map(self.rows.row, range(len(self)))


def read_history(file: BinaryIO) -> Iterator[list[FinishedJob] | DecodedChunk]:
    """Yield the chunks of a backup's history part. Raises BackupError if they are unreadable."""
    decode: Callable[[bytes], list[FinishedJob] | DecodedChunk] = _decoder.decode
    while head := file.read(LENGTH.size):
        if len(head) < LENGTH.size:
            raise BackupError("the history in the backup is cut off")
        size = LENGTH.unpack(head)[0]
        if not size and decode is not DecodedChunk:
            decode = DecodedChunk
            continue
        data = file.read(min(size, CHUNK_BYTES_MAX))
        try:
            found = decode(data)
        except (msgspec.MsgspecError, zlib.error, ValueError) as error:
            raise BackupError(f"the history in the backup is unreadable: {error}") from error
        yield found


class HistoryRestorer:
    """Fills the history database of a restored node. Every method may raise HistoryError.

    It bypasses the history's writer thread, which would wait on a full disk where a restore should
    fail.
    """

    def __init__(self, path: Path) -> None:
        self._store = HistoryDatabase(path)
        self._folder = path.parent
        self._batches: list[tuple[int, Sequence[Finished]]] = []
        self._steps: list[StoredSteps] = []
        self._buffered_rows = self._step_bytes = self.rows = 0

    def read(self, file: BinaryIO, state: State) -> None:
        """Load the backup's history, skipping jobs that are live in or newer than `state`. Also
        raises BackupError."""
        live, next_id = state.tables.jobs, state.next_job_id
        for chunk in read_history(file):
            if isinstance(chunk, DecodedChunk):
                ids = enumerate(chunk.rows.ids)
                finished_positions = [
                    at for at, job_id in ids if job_id not in live and job_id < next_id
                ]
                self.rows += store_chunk_copy(
                    self._store, chunk.copy, chunk.rows, finished_positions
                )
                continue
            for row in sorted(chunk, key=lambda row: row.index):
                if row.job_id not in live and row.job_id < next_id:
                    self.add(row.index, [from_history_record(row)])

    def read_steps(self, file: BinaryIO, state: State) -> None:
        """Load the backup's steps. They may be newer than `state`, so steps of jobs that have not
        ended there are skipped. Also raises BackupError."""
        live, dead, next_id = state.tables.jobs, state.tables.dead, state.next_job_id
        for rows in read_steps(file, self._folder):
            for row in rows:
                if row.job_id < next_id and row.job_id not in live and row.job_id not in dead:
                    self._add_steps(row)

    def add_effects(self, index: int, effects: Effects, now_ms: int) -> None:
        """Add the jobs and functions that a replayed log entry finished."""
        for job, function in effects.functions_ended:
            self._add_steps(StoredSteps.of(job.id, job.spec_row.spec.queue, now_ms, function))
        for at, finished in rows_of_entry(effects, index):
            self.add(at, finished)

    def _add_steps(self, row: StoredSteps) -> None:
        self._steps.append(row)
        self._step_bytes += len(row.compressed)
        if self._step_bytes >= step_journals.PAGE_BYTES:
            self._write(0)

    def add(self, index: int, finished: Sequence[Finished]) -> None:
        """Add the jobs that the log entry at `index` finished."""
        self._batches.append((index, finished))
        self.rows += len(finished)
        self._buffered_rows += len(finished)
        if self._buffered_rows >= BUFFER_ROWS:
            self._write(0)

    def finish(self, index: int, gaps: Sequence[HistoryGap]) -> None:
        """Flush, and mark the history as complete up to `index` except for the gaps in `gaps`."""
        self._write(index, gaps)

    def _write(self, index: int, gaps: Sequence[HistoryGap] = ()) -> None:
        batch = FinishedBatch.of(self._batches)
        self._store.write(
            batch,
            index,
            durable=bool(index),
            complete_to=index,
            new_gaps=gaps,
            also=[partial(step_journals.import_rows, rows=self._steps)],
        )
        self._batches, self._steps, self._buffered_rows, self._step_bytes = [], [], 0, 0

    def close(self) -> None:
        self._store.close()


def missing_ranges(manifest: Manifest) -> list[HistoryGap]:
    """Return the log ranges whose finished jobs are missing from the backup."""
    ranges = manifest.history_lacks or ()
    if not manifest.has_history:
        ranges = ((1, manifest.index),)
    return [HistoryGap(first, 0, last, manifest.created_ms) for first, last in ranges]
