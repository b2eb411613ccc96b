"""Measures the history's files, and returns their free pages to the file system.

SQLite can shrink a file in place only if the file was created with `auto_vacuum`. Earlier releases
did not set that, and converting a file needs room for a copy. Until such a file is converted, its
free pages become holes: the file keeps its length, but the file system gets the blocks back.
"""

import ctypes
import fcntl
import os
import struct
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from cluster.history.sqlite_store import HistoryDatabase
from cluster.vitals.budgets import MIB

BALLAST_BYTES = 8 * MIB  # twice the size at which SQLite checkpoints its write-ahead log
BALLAST_DIVISOR, BALLAST_BYTES_MAX = 16, 32 * MIB  # A busy history has larger transactions.
RELEASE_BYTES_MAX = 16 * MIB  # per transaction
READER_WAIT_MS = 200  # how long a checkpoint keeps the writer waiting for a reader
FREELIST_OFFSET = 32  # in the file's header: the number of the first trunk page
PUNCH_HOLE_KEEP_SIZE, F_PUNCHHOLE = 3, 99  # of Linux and macOS


class FileUse(NamedTuple):
    """The database's allocated bytes, divided into those that hold data and those that do not."""

    live: int
    unused: int


def allocated_bytes(path: Path) -> int:
    try:
        return path.stat().st_blocks * 512
    except OSError:
        return 0


def ballast_of(path: Path) -> Path:
    """Return the file that reserves space for pruning, because deleting rows also writes."""
    return path.with_name("history.ballast")


class FileSpace:
    """The disk space of one history. `free_bytes` asks the node's account. Methods may raise
    sqlite3.Error and OSError."""

    def __init__(self, path: Path, writer: HistoryDatabase, free_bytes: Callable[[], int]) -> None:
        self.free_bytes = free_bytes
        self.before_checkpoint: Callable[[], None] = lambda: None  # A scrub replaces it.
        self.after_checkpoint: Callable[[], None] = lambda: None
        self._path = path
        self.writer = writer
        self._ballast = ballast_of(path)
        self._log = Path(f"{path}-wal")

    def total_bytes(self) -> int:
        return sum(map(allocated_bytes, (self._path, self._log, self._ballast)))

    def log_bytes(self) -> int:
        return allocated_bytes(self._log)

    def ballast_bytes(self) -> int:
        return allocated_bytes(self._ballast)

    def quarantined_bytes(self) -> int:
        return sum(map(allocated_bytes, self._path.parent.glob(f"{self._path.name}.damaged-*")))

    def use(self) -> FileUse:
        with self.writer.lock:
            page_bytes, pages, free_pages, can_shrink = self._pages()
            live, allocated = (pages - free_pages) * page_bytes, allocated_bytes(self._path)
            unused = free_pages * page_bytes
            # A file system that compresses allocates less than SQLite counts.
            return FileUse(
                min(live, allocated + allocated_bytes(self._log)),
                unused if can_shrink else min(unused, max(allocated - live, 0)),
            )

    def _pages(self) -> tuple[int, ...]:
        sql = (
            "SELECT * FROM pragma_page_size, pragma_page_count, pragma_freelist_count,"
            " pragma_auto_vacuum"
        )
        return tuple(self.writer.db.execute(sql).fetchone())

    def writable_bytes(self) -> int:
        """Return how much one transaction of pruning may write."""
        return self.free_bytes() // 4 + allocated_bytes(self._log) // 2

    def adjust_ballast(self) -> None:
        """Give up the ballast if the disk is full, and create it if the history is worth it."""
        free, size = self.free_bytes(), allocated_bytes(self._path)
        wanted, held = min(size // BALLAST_DIVISOR, BALLAST_BYTES_MAX), self.ballast_bytes()
        if free < BALLAST_BYTES or size < BALLAST_BYTES or held > 2 * wanted + BALLAST_BYTES:
            self._ballast.unlink(missing_ok=True)
        elif free > 4 * BALLAST_BYTES and size > 2 * BALLAST_BYTES and held < wanted:
            self._ballast.touch(0o600)
            with self._ballast.open("ab") as file:
                file.write(os.urandom(BALLAST_BYTES))  # Zeros might be compressed.

    def release(self, wanted_bytes: int) -> bool:
        """Empty the write-ahead log and return about `wanted_bytes` of free pages to the file
        system. Tell whether the database became smaller."""
        with self.writer.lock:
            if not self.checkpoint():
                return False
            before = allocated_bytes(self._path)
            page_bytes, _, free_pages, can_shrink = self._pages()
            if free_pages and can_shrink:
                # The pages that move pass through the write-ahead log.
                size = min(wanted_bytes, RELEASE_BYTES_MAX, self.writable_bytes())
                pages = max(size // page_bytes, 16)
                self.writer.db.executescript(f"PRAGMA incremental_vacuum({pages})")
                self.checkpoint()
            elif free_pages:
                self._punch_free_pages(page_bytes, free_pages, wanted_bytes)
            return allocated_bytes(self._path) < before

    def checkpoint(self) -> bool:
        """Move the write-ahead log into the file and sync it. False if a reader prevents that."""
        with self.writer.lock:
            self.before_checkpoint()
            db = self.writer.db
            (timeout_ms,) = db.execute("PRAGMA busy_timeout").fetchone()
            db.execute(f"PRAGMA busy_timeout = {READER_WAIT_MS}")
            # On a full disk, the log keeps its blocks for the next deletion.
            mode = "TRUNCATE" if self.free_bytes() > 4 * BALLAST_BYTES else "RESTART"
            try:
                return not db.execute(f"PRAGMA wal_checkpoint({mode})").fetchone()[0]
            finally:
                db.execute(f"PRAGMA busy_timeout = {timeout_ms}")
                self.after_checkpoint()

    def _punch_free_pages(self, page_bytes: int, free_pages: int, wanted_bytes: int) -> None:
        """The caller has checkpointed and holds the writer's lock. So the free list in the file is
        current and durable, and no reader sees an older state."""
        descriptor = self.writer.descriptor()
        goal = allocated_bytes(self._path) - wanted_bytes
        for leaves in _free_leaves(descriptor, page_bytes, free_pages):
            for _, group in groupby(enumerate(sorted(leaves)), lambda each: each[1] - each[0]):
                run = [page for _, page in group]
                if not punch_hole(descriptor, (run[0] - 1) * page_bytes, len(run) * page_bytes):
                    return
            if allocated_bytes(self._path) <= goal:
                return


def _free_leaves(descriptor: int, page_bytes: int, free_pages: int) -> Iterator[tuple[int, ...]]:
    """Yield the leaf pages of each trunk of SQLite's free list. Their content is never used."""
    (trunk,) = struct.unpack(">I", os.pread(descriptor, 4, FREELIST_OFFSET))
    with suppress(struct.error):  # SQLite reports a damaged list when it next uses the list.
        while trunk:
            page = os.pread(descriptor, page_bytes, (trunk - 1) * page_bytes)
            trunk, count = struct.unpack_from(">II", page)
            free_pages -= count + 1
            if free_pages < 0:
                return
            yield struct.unpack_from(f">{count}I", page, 8)


def punch_hole(descriptor: int, offset: int, length: int) -> bool:
    """Deallocate a range of a file. Return False if the file system cannot."""
    try:
        if sys.platform == "darwin":
            fcntl.fcntl(descriptor, F_PUNCHHOLE, struct.pack("IIqq", 0, 0, offset, length))
            return True
        libc = ctypes.CDLL(None)
        fallocate = getattr(libc, "fallocate64", None) or libc.fallocate
        arguments = ctypes.c_int64(offset), ctypes.c_int64(length)
        return not fallocate(descriptor, PUNCH_HOLE_KEEP_SIZE, *arguments)
    except OSError, AttributeError:
        return False
