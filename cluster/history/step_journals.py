"""Keeps the step journals of durable functions for a few days after their jobs finish.

Steps are included with their jobs' rows when a peer fetches history and in backups with history.
Steps are dropped if the write buffer is full. Jobs without steps cost nothing here.

A large journal travels between nodes in one message. Each node keeps it in a temporary file that is
mapped into memory, because the kernel can reclaim such pages.
"""

import asyncio
import json
import mmap
import sqlite3
import tempfile
import threading
import zlib
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from io import BufferedReader, BytesIO
from pathlib import Path
from shutil import copyfileobj
from typing import IO, Any

import msgspec
from msgspec.structs import astuple, replace

from cluster.history.record_types import HistoryError
from cluster.machine.base.cold_values import encode_with_values
from cluster.machine.stored.durable.rows import LARGE_VALUE_BYTES, Function, Record
from cluster.machine.tables import Job
from cluster.utils.fast_zlib import DecompressingReader, compress, compressobj
lazy from cluster.history.background_writer import HistoryReaders
lazy from cluster.vitals.budgets import Budgets

RETENTION_MS = 3 * 86_400_000
WAITING_BYTES_MAX = 128 << 20  # limit of the write buffer
ERASE_BATCH_ROWS = 1_000
PAGE_ROWS, PAGE_BYTES = 2_000, 256 << 10  # read at a time for a backup or a peer

SCHEMA = """
CREATE TABLE IF NOT EXISTS past_function (
  job_id INTEGER PRIMARY KEY,
  queue TEXT NOT NULL,
  finished_ms INTEGER NOT NULL,
  said BLOB NOT NULL
);
CREATE INDEX IF NOT EXISTS past_function_finished ON past_function (finished_ms);
"""

# A journal that is larger than the parameter is left out.
_COLUMNS = "job_id, queue, finished_ms, CASE WHEN length(said) > ? THEN x'' ELSE said END"
_ID_LIST_SQL = "(SELECT value FROM json_each(?))"

Buffer = bytes | memoryview


class StoredSteps(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The stored step journal of one finished durable function, as peers and backups carry it.
    `compressed` is a compressed `Function`."""

    job_id: int
    queue: str
    finished_ms: int
    compressed: memoryview

    @classmethod
    def of(cls, job_id: int, queue: str, finished_ms: int, function: Function) -> StoredSteps:
        if function.size > WHOLE_BYTES_MAX:
            compressed = b"".join(_encode(function))
        else:
            compressed = compress(encode_with_values(function), COMPRESSION_LEVEL)
        return cls(job_id, queue, finished_ms, memoryview(compressed))

    def function(self, wanted: Container[int] = ()) -> Function:
        """Decodes the step journal; see `_decode`. Raises HistoryError if it is damaged."""
        parts = slices(self.compressed)
        try:
            return _decode(lambda _: bytes(next(parts, b"")), wanted)
        except (zlib.error, msgspec.MsgspecError) as error:
            raise HistoryError(f"the steps of job {self.job_id} are damaged: {error}") from error

    def emptied(self) -> StoredSteps:
        return replace(self, compressed=memoryview(b""))

    def inserted_into(self, message: bytes, tail: bytes = b"") -> list[Buffer]:
        """Takes an encoded message that ends with `emptied()` and `tail`. Returns the parts of the
        same message with this journal, which is not copied."""
        head = message.removesuffix(EMPTY_BYTES + tail)
        return [head + BYTES_32 + len(self.compressed).to_bytes(4), self.compressed, tail]


class JournalCopies:
    """Keeps the large journals that travel between nodes in temporary files."""

    def __init__(self, folder: Path, budgets: Callable[[], Budgets]) -> None:
        self._folder = folder
        self._budgets = budgets

    @contextmanager
    def file(self, size: int) -> Iterator[IO[bytes]]:
        """Raises HistoryError if `size` bytes would take space that unfinished work needs."""
        budgets = self._budgets()
        with _temporary_file(self._folder) as file:
            if budgets.free_bytes() - size < budgets.disk.reserve:
                raise OSError(f"a copy of {size >> 20:,} MiB of steps does not fit")
            yield file

    def join(self, parts: Iterable[bytes], size: int) -> memoryview:
        """Joins parts of about `size` bytes in a file, which lasts as long as the result."""
        with self.file(size) as file:
            file.writelines(parts)
            return mapped(file)


class StepJournalHistory:
    """Buffers and looks up the step journals of finished jobs. The event loop calls `add` and
    `find`; the writer thread calls `write` and `on_committed`."""

    def __init__(self, readers: HistoryReaders, copies: JournalCopies) -> None:
        self._readers = readers
        self._copies = copies
        self._lock = threading.Lock()  # guards the attributes below
        self._buffer: dict[int, tuple[str, int, Function]] = {}
        self._writing: list[tuple[int, Function]] = []
        self._bytes = 0

    def add(self, finished: Iterable[tuple[Job, Function]], now_ms: int) -> None:
        """Buffers step journals, dropping those that do not fit. Never blocks and never raises."""
        with self._lock:
            for job, function in finished:
                if (earlier := self._buffer.pop(job.id, None)) is not None:  # it ended again
                    self._bytes -= earlier[2].size
                if self._bytes + function.size <= WAITING_BYTES_MAX:
                    self._buffer[job.id] = job.spec_row.spec.queue, now_ms, function
                    self._bytes += function.size

    async def find(self, job_id: int, wanted: Container[int] = ()) -> Function | None:
        """Returns a job's step journal; None if it had none or it was pruned. Large values may be
        omitted, except from the records at the positions `wanted`. Raises HistoryError."""
        with self._lock:
            buffered = self._buffer.get(job_id)
        if buffered is not None:
            return buffered[2]
        return await self._readers.look_up(lambda store: store.step_journal(job_id, wanted))

    async def having_steps(self, job_ids: Sequence[int]) -> set[int]:
        """Returns those of these jobs that have a journal. Raises HistoryError."""
        with self._lock:
            buffered = self._buffer.keys() & job_ids
        return buffered.union(await self._readers.search(lambda store: store.step_sizes(job_ids)))

    async def find_stored(self, job_id: int) -> StoredSteps | None:
        """Returns a job's whole step journal, for a peer. Raises HistoryError."""
        with self._lock:
            buffered = self._buffer.get(job_id)
        if buffered is None:
            return await self._readers.look_up(
                lambda store: store.stored_steps(job_id, self._copies)
            )
        queue, finished_ms, function = buffered
        if function.size <= WHOLE_BYTES_MAX:
            return StoredSteps.of(job_id, *buffered)
        compressed = await asyncio.to_thread(self._copies.join, _encode(function), function.size)
        return StoredSteps(job_id, queue, finished_ms, compressed)

    def buffered_sizes(self) -> dict[int, int]:
        """Returns the bytes of each buffered journal, by job id."""
        with self._lock:
            return {job_id: each[2].size for job_id, each in self._buffer.items()}

    def write(self, db: sqlite3.Connection, job_ids: Iterable[int]) -> None:
        """Writes the buffered journals of these jobs in the open transaction."""
        with self._lock:
            rows = [(each, self._buffer[each]) for each in job_ids if each in self._buffer]
        self._writing = [(job_id, function) for job_id, (_, _, function) in rows]
        for job_id, buffered in rows:
            if buffered[2].size > WHOLE_BYTES_MAX:
                self._write_in_parts(db, job_id, *buffered)
                continue
            _write_row(db, StoredSteps.of(job_id, *buffered))

    def _write_in_parts(
        self, db: sqlite3.Connection, job_id: int, queue: str, finished_ms: int, function: Function
    ) -> None:
        """SQLite must know a blob's size beforehand, so the parts go through a temporary file."""
        sql = "REPLACE INTO past_function VALUES (?, ?, ?, zeroblob(?))"
        with _temporary_file(self._readers.path.parent) as file:
            file.writelines(_encode(function))
            db.execute(sql, (job_id, queue, finished_ms, file.tell()))
            file.seek(0)
            with open_blob(db, job_id, readonly=False) as blob:
                copyfileobj(file, blob)

    def on_committed(self) -> None:
        """Drops the journals that `write` wrote, after the transaction has committed."""
        with self._lock:
            for job_id, function in self._writing:
                buffered = self._buffer.get(job_id)
                if buffered is not None and buffered[2] is function:
                    self._bytes -= self._buffer.pop(job_id)[2].size
            self._writing = []


def open_blob(db: sqlite3.Connection, job_id: int, *, readonly: bool = True) -> sqlite3.Blob:
    return db.blobopen("past_function", "said", job_id, readonly=readonly)


def slices(data: Buffer) -> Iterator[Buffer]:
    return (data[start : start + PAGE_BYTES] for start in range(0, len(data), PAGE_BYTES))


@contextmanager
def _temporary_file(folder: Path) -> Iterator[IO[bytes]]:
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            yield file
    except OSError as error:
        message = f"history in {folder} cannot be written ({error}): free space or check its disk"
        raise HistoryError(message) from error


def mapped(file: IO[bytes]) -> memoryview:
    """Returns the content of a file that is not empty. The view outlasts the file object."""
    file.flush()
    return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))


def _write_row(db: sqlite3.Connection, row: StoredSteps) -> None:
    """SQLite copies a parameter, so a large journal is written through a blob handle."""
    if len(row.compressed) <= WHOLE_BYTES_MAX:
        db.execute("REPLACE INTO past_function VALUES (?, ?, ?, ?)", astuple(row))
        return
    sql = "REPLACE INTO past_function VALUES (?, ?, ?, zeroblob(?))"
    db.execute(sql, (row.job_id, row.queue, row.finished_ms, len(row.compressed)))
    with open_blob(db, row.job_id, readonly=False) as blob:
        blob.write(row.compressed)


def read(db: sqlite3.Connection, job_id: int, wanted: Container[int]) -> Function | None:
    """Call this in a transaction."""
    if not sizes(db, [job_id]):
        return None
    with open_blob(db, job_id) as blob:
        return _decode(blob.read, wanted)


def sizes(db: sqlite3.Connection, job_ids: Sequence[int]) -> dict[int, int]:
    """Returns the stored size in bytes for each of these jobs that has steps."""
    sql = f"SELECT job_id, length(said) FROM past_function WHERE job_id IN {_ID_LIST_SQL}"
    return dict(db.execute(sql, (json.dumps(job_ids),)))


def read_stored(
    db: sqlite3.Connection, job_ids: Sequence[int], copies: JournalCopies
) -> list[StoredSteps]:
    """Returns the stored row for each of these jobs that has steps. A large journal is copied to a
    temporary file. Call this in a transaction. Raises HistoryError."""
    sql = f"SELECT {_COLUMNS} FROM past_function WHERE job_id IN {_ID_LIST_SQL}"
    rows = [*map(_to_row, db.execute(sql, (WHOLE_BYTES_MAX, json.dumps(job_ids))))]
    return [row if row.compressed else _with_large_journal(db, row, copies) for row in rows]


def _with_large_journal(
    db: sqlite3.Connection, row: StoredSteps, copies: JournalCopies
) -> StoredSteps:
    with open_blob(db, row.job_id) as blob:
        parts = iter(partial(blob.read, PAGE_BYTES), b"")
        return replace(row, compressed=copies.join(parts, len(blob))) if len(blob) else row


def _to_row(columns: tuple[int, str, int, bytes]) -> StoredSteps:
    job_id, queue, finished_ms, compressed = columns
    return StoredSteps(job_id, queue, finished_ms, memoryview(compressed))


def page(db: sqlite3.Connection, after_id: int) -> list[StoredSteps]:
    """Returns the next rows by job id, about PAGE_BYTES of them. The result is empty at the end.
    A larger row ends the page, and its `compressed` is empty: read it with `open_blob`."""
    found, size = list[StoredSteps](), 0
    sql = f"SELECT {_COLUMNS} FROM past_function WHERE job_id > ? ORDER BY job_id LIMIT ?"
    with closing(db.execute(sql, (PAGE_BYTES, after_id, PAGE_ROWS))) as rows:
        for row in rows:
            found.append(_to_row(row))
            size += len(found[-1].compressed)
            if size >= PAGE_BYTES or not found[-1].compressed:
                break
    return found


def import_rows(db: sqlite3.Connection, rows: Iterable[StoredSteps]) -> None:
    """Adds rows from another history in the open transaction, unless a newer row exists."""
    sql = "SELECT 1 FROM past_function WHERE job_id = ? AND finished_ms > ?"
    for row in rows:
        if db.execute(sql, (row.job_id, row.finished_ms)).fetchone() is None:
            _write_row(db, row)


def prune(db: sqlite3.Connection, before_ms: int, limit: int) -> int:
    """Deletes up to `limit` journals of jobs that finished before `before_ms`; returns the
    count."""
    return db.execute(
        "DELETE FROM past_function WHERE job_id IN (SELECT job_id FROM past_function"
        " WHERE finished_ms < ? ORDER BY finished_ms LIMIT ?)",
        (before_ms, limit),
    ).rowcount


def erase_tenant(db: sqlite3.Connection, queues: tuple[str, str], until_ms: int) -> int:
    """Deletes one batch of journals of jobs that finished by `until_ms` in the queue name range
    `queues`; returns the count."""
    return db.execute(
        "DELETE FROM past_function WHERE job_id IN (SELECT job_id FROM past_function"
        " WHERE queue >= ? AND queue < ? AND finished_ms <= ? LIMIT ?)",
        (*queues, until_ms, ERASE_BATCH_ROWS),
    ).rowcount


# -- encoding --------------------------------------------------------------------------------------
# A journal may have 64 MiB, so a large one is encoded and decoded one record at a time. The stored
# form is one `Function` as MessagePack in one zlib stream. The decoder relies on the order of the
# first fields of `Function` and of `Record`.

COMPRESSION_LEVEL = 1  # zlib level; the data is mostly text, and some is encrypted
WHOLE_BYTES_MAX = 1 << 20  # A journal up to this size is encoded and decoded at once.

EMPTY_ARRAY, EMPTY_BYTES, ARRAY_32, BYTES_32 = b"\x90", b"\xc4\x00", b"\xdd", b"\xc6"
# By MessagePack type, the width of the length that follows it: bytes, texts and arrays.
_LENGTH_WIDTHS = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4, 0xDC: 2, 0xDD: 4}

Read = Callable[[int], bytes]

_decode_function = msgspec.msgpack.Decoder(Function).decode
_decode_record = msgspec.msgpack.Decoder(Record).decode


class OmittedValue(msgspec.Struct, frozen=True, gc=False):
    """Stands for the value of the record at `position`, which `_decode` has left out."""

    position: int
    length: int

    def __len__(self) -> int:
        return self.length


def _encode(function: Function) -> Iterator[bytes]:
    """Yields the stored form in parts."""
    compressor = compressobj(COMPRESSION_LEVEL)
    yield from map(compressor.compress, _uncompressed_parts(function))
    yield compressor.flush()


def _uncompressed_parts(function: Function) -> Iterator[bytes]:
    records = function.records
    outline = BytesIO(encode_with_values(replace(function, records=())))
    yield _read_head(outline.read)[0] + _read_scalar(outline.read)
    yield ARRAY_32 + len(records).to_bytes(4)
    yield from map(encode_with_values, records)
    yield outline.read().removeprefix(EMPTY_ARRAY)


def _decode(read_compressed: Read, wanted: Container[int]) -> Function:
    """Decodes the stored form. In a large journal, each large value becomes an `OmittedValue`,
    unless its record's position is in `wanted`. Raises zlib.error or MsgspecError if damaged."""
    stream = BufferedReader(DecompressingReader(read_compressed))
    start = BytesIO(stream.read(WHOLE_BYTES_MAX))
    if not stream.peek():
        return _decode_function(start.getvalue())

    def read(size: int) -> bytes:
        data = start.read(size)
        data += stream.read(size - len(data))
        if len(data) < size:
            raise msgspec.DecodeError("the step journal is cut off")
        return data

    before_records = _read_head(read)[0] + _read_scalar(read)
    _, count = _read_head(read)
    records = tuple(_read_record(read, position, wanted) for position in range(count))
    outline = before_records + EMPTY_ARRAY + start.read() + stream.read()
    return replace(_decode_function(outline), records=records)


def _read_record(read: Read, position: int, wanted: Container[int]) -> Record:
    head, field_count = _read_head(read)
    name, kind = _read_scalar(read), _read_scalar(read)
    value: Any = read(_read_head(read)[1])
    if len(value) >= LARGE_VALUE_BYTES and position not in wanted:
        value = OmittedValue(position, len(value))
    rest = [_read_scalar(read) for _ in range(field_count - 3)]
    record = _decode_record(b"".join([head, name, kind, EMPTY_BYTES, *rest]))
    return replace(record, value=value)


def _read_scalar(read: Read) -> bytes:
    head, length = _read_head(read)
    return head + read(length)


def _read_head(read: Read) -> tuple[bytes, int]:
    """Returns the head of a MessagePack value, and the number of bytes or elements that follow."""
    head = read(1)
    code = head[0]
    if code in _LENGTH_WIDTHS:
        length = read(_LENGTH_WIDTHS[code])
        return head + length, int.from_bytes(length)
    if 0x90 <= code <= 0x9F:  # a short array
        return head, code - 0x90
    if 0xA0 <= code <= 0xBF:  # a short text
        return head, code - 0xA0
    if 0xCC <= code <= 0xD3:  # an integer of 1, 2, 4 or 8 bytes
        return head, 1 << (code & 3)
    return head, 0
