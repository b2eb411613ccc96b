"""The history inside a backup: its chunks as they are stored, behind an empty piece that says so.

Nodes give each other the same chunks, so every later release reads them. Before the cluster's level
is raised an earlier release may have to read the backup: that one knows single jobs, newest first.
The steps of finished durable functions are a part of their own, which earlier releases ignore.
"""

from __future__ import annotations

import asyncio
import shutil
import struct
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

import msgspec

from cluster.history import History, functions
from cluster.history.ended import Ended, finished_of
from cluster.history.entry_rows import rows_of_entry
from cluster.history.functions import StoredSteps
from cluster.history.record import FinishedJob, HistoryError
from cluster.history.store import Store
from cluster.history.transfer.copying import copies, decode_copy, take_copy
from cluster.history.transfer.gaps import Gap
from cluster.machine.effects import Effects, Finished
from cluster.machine.state import State

from .errors import BackupError
from .manifest import STEPS, Manifest

ROWS_PER_CHUNK = 500
CHUNK_BYTES_MAX = 1 << 30
ROOM_ROWS = 5_000  # in memory
RESERVE_BYTES = 128 << 20  # of a node's disk, for its journal
FLUSH_S = 60.0
LENGTH = struct.Struct("<I")

_encode = msgspec.msgpack.Encoder().encode
_decoder = msgspec.msgpack.Decoder(list[FinishedJob])
_decode_steps = msgspec.msgpack.Decoder(list[StoredSteps]).decode


async def write_history(history: History, index: int, file: BinaryIO, *, as_stored: bool) -> None:
    """All jobs that log entries up to `index` finished.

    Raises BackupError, also when the disk would have too little left, and OSError. The file is left
    at its beginning."""
    try:
        await (_copy(history, index, file) if as_stored else _tell(history, index, file))
    except HistoryError as error:
        raise BackupError(str(error)) from error
    await asyncio.to_thread(file.seek, 0)  # writes what is left


async def write_steps(history: History, file: BinaryIO) -> bool:
    """Writes the steps of finished durable functions; False if there are none. Call this after
    `write_history`, which flushes the history. Raises as that does, and rewinds the file too."""
    last_id = 0
    try:
        while rows := await history.search(partial(Store.steps_after, job_id=last_id)):
            await asyncio.to_thread(_write, [_encode(rows)], file)
            last_id = rows[-1].job_id
    except HistoryError as error:
        raise BackupError(str(error)) from error
    await asyncio.to_thread(file.seek, 0)
    return bool(last_id)


def read_steps(file: BinaryIO) -> Iterator[list[StoredSteps]]:
    """BackupError for anything but what `write_steps` wrote."""
    while head := file.read(LENGTH.size):
        try:
            rows = _decode_steps(file.read(min(LENGTH.unpack(head)[0], CHUNK_BYTES_MAX)))
        except (msgspec.MsgspecError, struct.error) as error:
            raise BackupError(f"{STEPS} in the backup is unreadable: {error}") from error
        yield rows


async def _copy(history: History, index: int, file: BinaryIO) -> None:
    """Chunks that are merged meanwhile come later once more."""
    try:
        async with asyncio.timeout(FLUSH_S):
            with suppress(HistoryError):  # what it had no room for is told as lacking
                await history.flushed(index)
    except TimeoutError as error:
        raise BackupError(
            "the history cannot be written, so a copy would lack its last jobs: free space on its "
            "disk, or take the backup without history"
        ) from error
    file.write(LENGTH.pack(0))
    last: int | None = 0
    while last is not None:
        last, pieces = await history.search(partial(copies, after=last, index=index))
        await asyncio.to_thread(_write, pieces, file)


async def _tell(history: History, index: int, file: BinaryIO) -> None:
    before_id = None
    while True:
        page = await history.list(before_id=before_id, limit=ROWS_PER_CHUNK)
        if rows := [row for row in page if row.index <= index]:
            await asyncio.to_thread(_write, [_encode(rows)], file)
        if len(page) < ROWS_PER_CHUNK:
            return
        before_id = page[-1].job_id


def _write(pieces: Sequence[bytes], file: BinaryIO) -> None:
    if not pieces:
        return
    size = sum(map(len, pieces))
    free = shutil.disk_usage(file.fileno()).free
    if free < size + RESERVE_BYTES:
        raise BackupError(
            f"the copy of the history would fill the disk of the data folder, which has {free} "
            "bytes left: free space there, or take the backup without history"
        )
    for piece in pieces:
        file.write(LENGTH.pack(len(piece)) + piece)


class Copied:
    """The jobs of a chunk. Raises what `Copy.rows` does."""

    def __init__(self, data: bytes) -> None:
        self.copy = decode_copy(data)
        self.rows = self.copy.rows()

    def __len__(self) -> int:
        return len(self.rows.ids)

    def __iter__(self) -> Iterator[FinishedJob]:
        return map(self.rows.row, range(len(self)))


def read_history(file: BinaryIO) -> Iterator[list[FinishedJob] | Copied]:
    """BackupError for anything but what `write_history` wrote."""
    decode: Callable[[bytes], list[FinishedJob] | Copied] = _decoder.decode
    while head := file.read(LENGTH.size):
        if len(head) < LENGTH.size:
            raise BackupError("the history in the backup is cut off")
        size = LENGTH.unpack(head)[0]
        if not size and decode is not Copied:
            decode = Copied
            continue
        data = file.read(min(size, CHUNK_BYTES_MAX))
        try:
            found = decode(data)
        except (msgspec.MsgspecError, zlib.error, ValueError) as error:
            raise BackupError(f"the history in the backup is unreadable: {error}") from error
        yield found


class Past:
    """The history file of a node that begins with a backup, while it is filled. Written without the
    thread that a node's history has: that one waits for a full disk, a restore shall fail.

    Every method may raise HistoryError."""

    def __init__(self, path: Path) -> None:
        self._store = Store(path)
        self._lots: list[tuple[int, Sequence[Finished]]] = []
        self._steps: list[StoredSteps] = []
        self._waiting = self._step_bytes = self.rows = 0

    def read(self, file: BinaryIO, state: State) -> None:
        """What the backup has of it. Jobs that live in `state`, the backup's, are not history.
        Raises BackupError, too."""
        live, next_id = state.tables.jobs, state.next_job_id
        for chunk in read_history(file):
            if isinstance(chunk, Copied):
                ids = enumerate(chunk.rows.ids)
                past = [at for at, job_id in ids if job_id not in live and job_id < next_id]
                self.rows += take_copy(self._store, chunk.copy, chunk.rows, past)
                continue
            for row in sorted(chunk, key=lambda row: row.index):
                if row.job_id not in live and row.job_id < next_id:
                    self.add(row.index, [finished_of(row)])

    def read_steps(self, file: BinaryIO, state: State) -> None:
        """The backup's steps. The part may be newer than `state`, so it can name jobs that have not
        ended there. Raises BackupError, too."""
        live, dead, next_id = state.tables.jobs, state.tables.dead, state.next_job_id
        for rows in read_steps(file):
            for row in rows:
                if row.job_id < next_id and row.job_id not in live and row.job_id not in dead:
                    self._add_steps(row)

    def add_effects(self, index: int, effects: Effects, now_ms: int) -> None:
        """What a node's history would take from a replayed log entry's jobs."""
        for job, function in effects.functions_ended:
            self._add_steps(StoredSteps.of(job.id, job.kind.spec.queue, now_ms, function))
        for at, finished in rows_of_entry(effects, index):
            self.add(at, finished)

    def _add_steps(self, row: StoredSteps) -> None:
        self._steps.append(row)
        self._step_bytes += len(row.said)
        if self._step_bytes >= functions.PAGE_BYTES:
            self._write(0)

    def add(self, index: int, finished: Sequence[Finished]) -> None:
        """What a log entry finished."""
        self._lots.append((index, finished))
        self.rows += len(finished)
        self._waiting += len(finished)
        if self._waiting >= ROOM_ROWS:
            self._write(0)

    def finish(self, index: int, lacks: Sequence[Gap]) -> None:
        """All is there of what log entries up to `index` finished, but for what it lacks."""
        self._write(index, lacks)

    def _write(self, index: int, lacks: Sequence[Gap] = ()) -> None:
        ended = Ended.of(self._lots)
        self._store.write(
            ended, index, durable=bool(index), complete_to=index, new_gaps=lacks,
            also=[partial(functions.take, rows=self._steps)],
        )  # fmt: skip
        self._lots, self._steps, self._waiting, self._step_bytes = [], [], 0, 0

    def close(self) -> None:
        self._store.close()


def lacking(manifest: Manifest) -> list[Gap]:
    """The stretches of the log whose finished jobs the backup has not."""
    stretches = manifest.history_lacks or ()
    if not manifest.has_history:
        stretches = ((1, manifest.index),)
    return [Gap(first, 0, last, manifest.created_ms) for first, last in stretches]
