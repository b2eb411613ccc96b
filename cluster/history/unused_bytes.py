"""Overwrites the unused bytes of the history file with zeros, while the node keeps writing to it.

SQLite leaves deleted rows in free pages, in the gaps of pages that are in use, and in the
write-ahead log. `secure_delete` does not reach the copies that earlier merges and page splits have
left, and `VACUUM` stops the writer and needs room for two more copies of the file.

Each step takes the write lock, empties the write-ahead log and clears some pages in the file. It
writes only bytes that SQLite's file format declares unused, so a crash at any point changes no row.
SQLite may move a page between two steps, so every page that it has written is cleared again.
The log names those pages. If another program has emptied the log, the pass starts again.
"""

import os
import sqlite3
import struct
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from cluster.history.record_types import HistoryError
from cluster.history.retention.file_space import FREELIST_OFFSET, FileSpace
from cluster.history.retention.startup import FRAME_HEADER, WAL_HEADER
from cluster.history.schema import transaction
from quorate.system.disk_sync import sync_file

PAGES_PER_STEP = 512
WRITTEN_PAGES_PER_STEP = 8_192
CHECKPOINT_PAGES = 1_000  # SQLite's default

FILE_HEADER_BYTES = 100
RESERVED_OFFSET = 20  # in the file's header: the bytes of each page that belong to extensions
LAST_ROOT_OFFSET = 52  # in the file's header: the highest page that is the root of a tree
LOCK_OFFSET = 1 << 30  # SQLite never uses the page at this offset.
POINTER = struct.Struct(">BI")  # an entry of the pointer map: a page's role, and its parent
ROOT, FREE, FIRST_OVERFLOW, LATER_OVERFLOW, TREE = range(1, 6)
PAGE_HEADER = struct.Struct(">BHHH")  # kind, first free block, cells, start of the cells
INDEX_BRANCH, TABLE_BRANCH, INDEX_LEAF, TABLE_LEAF = 2, 5, 10, 13
HEADER_BYTES = {INDEX_BRANCH: 12, TABLE_BRANCH: 12, INDEX_LEAF: 8, TABLE_LEAF: 8}
LINK_BYTES = 4  # of a page number, and of the header of a free block

Span = tuple[int, int]


class UnusedBytesWiper:
    """One pass over the file. Call `step` from one thread until `is_done`, or until it raises."""

    def __init__(self, path: Path, space: FileSpace) -> None:
        self.is_done = False
        self._path = path
        self._log_path = Path(f"{path}-wal")
        self._space = space
        self._writer = space.writer
        self._db: sqlite3.Connection | None = None
        self._page_bytes = 0
        self._next_page = 1
        self._written: set[int] = set()  # cleared pages that SQLite has written since
        self._log_header = b""  # It changes whenever somebody empties the log.

    def step(self) -> bool:
        """Clear some pages. Return False if a reader or a full disk keeps the write-ahead log from
        being emptied. Raises HistoryError."""
        with self._writer.lock:
            has_failed = True
            try:
                has_worked = self._step()
                if not self.is_done:
                    self._mark_log()
                has_failed = False
            except (sqlite3.Error, OSError, ValueError, LookupError, struct.error) as error:
                raise HistoryError(f"history {self._path} cannot be scrubbed: {error}") from error
            finally:
                if has_failed or self.is_done:
                    self._end()
        return has_worked

    def _step(self) -> bool:
        db = self._writer.db
        if db is not self._db:  # Reopening the file has emptied the log unseen.
            self._begin(db)
        self._space.after_checkpoint = lambda: None  # This step needs the log to stay empty.
        self._space.checkpoint()
        self._space.after_checkpoint = self._mark_log
        with transaction(db), self._log_path.open("rb") as log:
            if log.read(1):
                return False
            sync_file(log.fileno())  # A power loss must not bring the log back.
            (page_count,) = db.execute("PRAGMA page_count").fetchone()
            pages = _Pages(self._writer.descriptor(), self._page_bytes, page_count)
            for number in self._take_pages(page_count):
                pages.clear(number)
        db.execute("PRAGMA shrink_memory")  # SQLite would write its cached pages back.
        if self._next_page > page_count and not self._written:
            sync_file(self._writer.descriptor())
            self.is_done = True
        return True

    def _begin(self, db: sqlite3.Connection) -> None:
        if not db.execute("PRAGMA auto_vacuum").fetchone()[0]:
            raise ValueError(
                "the file has an old layout. Stop the node, and run "
                f"`sqlite3 {self._path} 'PRAGMA auto_vacuum = INCREMENTAL; VACUUM'`"
            )
        self._db = db
        self._next_page = 1
        (self._page_bytes,) = db.execute("PRAGMA page_size").fetchone()
        db.execute("PRAGMA wal_autocheckpoint = 0")
        self._space.before_checkpoint = self._note_written_pages

    def _end(self) -> None:
        self._space.before_checkpoint = lambda: None
        self._space.after_checkpoint = lambda: None
        with suppress(sqlite3.ProgrammingError):  # The connection is closed.
            self._writer.db.execute(f"PRAGMA wal_autocheckpoint = {CHECKPOINT_PAGES}")

    def _mark_log(self) -> None:
        """Give the log a header, by a write that changes nothing, and remember that header."""
        db = self._writer.db
        self._log_header = b""
        with suppress(sqlite3.Error, OSError):  # Without a header, the pass starts again.
            (version,) = db.execute("PRAGMA user_version").fetchone()
            db.execute(f"PRAGMA user_version = {version}")
            with self._log_path.open("rb") as log:
                self._log_header = log.read(WAL_HEADER.size)

    def _note_written_pages(self) -> None:
        with self._log_path.open("rb") as log:
            if not self._log_header or log.read(WAL_HEADER.size) != self._log_header:
                self._next_page = 1
                self._written.clear()
            size = os.fstat(log.fileno()).st_size
            for offset in range(WAL_HEADER.size, size, FRAME_HEADER.size + self._page_bytes):
                number = int.from_bytes(os.pread(log.fileno(), LINK_BYTES, offset))
                if 0 < number < self._next_page:
                    self._written.add(number)

    def _take_pages(self, page_count: int) -> list[int]:
        count = min(len(self._written), WRITTEN_PAGES_PER_STEP)
        numbers = [self._written.pop() for _ in range(count)]
        end = min(self._next_page + PAGES_PER_STEP, page_count + 1)
        numbers += range(self._next_page, end)
        self._next_page = end
        return [number for number in numbers if number <= page_count]


def _require(condition: bool, page_number: int) -> None:
    if not condition:
        raise ValueError(
            f"page {page_number} is damaged. A node that starts without the file fetches the "
            "history from its peers"
        )


def _link_at(page: bytes, offset: int) -> int:
    return int.from_bytes(page[offset : offset + LINK_BYTES])


def _varint_at(page: bytes, offset: int) -> tuple[int, int]:
    """Return one of SQLite's variable-length integers, and the offset after it."""
    value = 0
    for position in range(offset, offset + 8):
        value = value << 7 | page[position] & 0x7F
        if page[position] < 0x80:
            return value, position + 1
    return value << 8 | page[offset + 8], offset + 9


class _TreePage:
    """A page of a table or an index."""

    def __init__(self, number: int, page: bytes) -> None:
        self._number = number
        self._page = page
        start = FILE_HEADER_BYTES if number == 1 else 0
        self._kind, self._first_free, count, cells_start = PAGE_HEADER.unpack_from(page, start)
        _require(self._kind in HEADER_BYTES, number)
        start += HEADER_BYTES[self._kind]
        self._cells = struct.unpack_from(f">{count}H", page, start)
        self._gap = start + 2 * count, cells_start or 1 << 16

    def unused(self) -> Iterator[Span]:
        """Yield the gap before the cells, and the free blocks between them."""
        start, end = self._gap
        _require(start <= end <= min(self._cells, default=len(self._page)), self._number)
        yield start, end
        block = self._first_free
        while block:
            following, size = struct.unpack_from(">HH", self._page, block)
            _require(end <= block < block + size <= len(self._page), self._number)
            end = block + size
            _require(not any(map(range(block, end).__contains__, self._cells)), self._number)
            yield block + LINK_BYTES, end
            block = following

    def overflow_bytes(self, first_page: int) -> int:
        """Return how much of a cell is in the chain that begins at this page, or 0 without one."""
        usable = len(self._page)
        local_min = (usable - 12) * 32 // 255 - 23
        local_max = usable - 35 if self._kind == TABLE_LEAF else (usable - 12) * 64 // 255 - 23
        prefix = LINK_BYTES if self._kind == INDEX_BRANCH else 0
        for cell in self._cells:
            size, offset = _varint_at(self._page, cell + prefix)
            if size <= local_max:
                continue
            if self._kind == TABLE_LEAF:
                _, offset = _varint_at(self._page, offset)  # the row's id
            local = local_min + (size - local_min) % (usable - LINK_BYTES)
            if local > local_max:
                local = local_min
            if _link_at(self._page, offset + local) == first_page:
                return size - local
        return 0


class _Pages:
    """The pages of a file that does not change meanwhile, and whose write-ahead log is empty."""

    def __init__(self, descriptor: int, page_bytes: int, page_count: int) -> None:
        self._descriptor = descriptor
        self._page_bytes = page_bytes
        self._count = page_count
        self._usable = page_bytes - os.pread(descriptor, 1, RESERVED_OFFSET)[0]
        self._lock_page = LOCK_OFFSET // page_bytes + 1
        self._maps: dict[int, bytes] = {}

    def clear(self, number: int) -> None:
        if number in (self._lock_page, self._map_of(number)):
            return
        page = self._read(number)
        for start, end in [*self._unused(number, page)]:  # Check all before the first write.
            zeros = bytes(end - start)
            if page[start:end] != zeros:
                offset = (number - 1) * self._page_bytes + start
                if os.pwrite(self._descriptor, zeros, offset) < len(zeros):
                    raise OSError("the disk is full")

    def _read(self, number: int) -> bytes:
        _require(0 < number <= self._count, number)
        return os.pread(self._descriptor, self._usable, (number - 1) * self._page_bytes)

    def _map_of(self, number: int) -> int:
        """Return the page of the pointer map that describes this page."""
        stride = self._usable // POINTER.size + 1
        first = (number - 2) // stride * stride + 2
        return first + 1 if first == self._lock_page else first

    def _role_and_parent(self, number: int) -> tuple[int, int]:
        if number == 1:
            return ROOT, 0
        map_page = self._map_of(number)
        if map_page not in self._maps:
            self._maps[map_page] = self._read(map_page)
        return POINTER.unpack_from(self._maps[map_page], POINTER.size * (number - map_page - 1))

    def _unused(self, number: int, page: bytes) -> Iterator[Span]:
        role, parent = self._role_and_parent(number)
        # Only these have no parent, so one damaged byte cannot make a page in use look free.
        _require(ROOT <= role <= TREE and (role in (ROOT, FREE)) == (not parent), number)
        if role in (ROOT, TREE):
            yield from _TreePage(number, page).unused()
        elif role == FREE:
            _require(number > self._last_root, number)
            links = 2 + _link_at(page, LINK_BYTES) if number in self._trunks else 0
            yield links * LINK_BYTES, self._usable
        elif not _link_at(page, 0):  # Only the last page of a chain has room left.
            yield LINK_BYTES + self._bytes_in_last_overflow(number), self._usable

    @cached_property
    def _last_root(self) -> int:
        return _link_at(self._read(1), LAST_ROOT_OFFSET)

    @cached_property
    def _trunks(self) -> set[int]:
        """The free pages that list the other free pages."""
        found: set[int] = set()
        number = _link_at(self._read(1), FREELIST_OFFSET)
        while number:
            _require(number not in found, number)
            found.add(number)
            number = _link_at(self._read(number), 0)
        return found

    def _bytes_in_last_overflow(self, last: int) -> int:
        first = last
        full_pages = 0
        role, parent = self._role_and_parent(first)
        while role == LATER_OVERFLOW and full_pages < self._count:
            first = parent
            full_pages += 1
            role, parent = self._role_and_parent(first)
        _require(role == FIRST_OVERFLOW, last)
        capacity = self._usable - LINK_BYTES
        rest = _TreePage(parent, self._read(parent)).overflow_bytes(first) - full_pages * capacity
        _require(0 < rest <= capacity, last)
        return rest
