"""Prepares the history file before a node opens it: makes room on a full disk, and converts the
file of an earlier release to one that can shrink.

If the disk has no space even without the kept log and the ballast, SQLite cannot journal a
deletion. The first few megabytes are then freed with the journal in memory. A crash in that moment
can damage the file, which is then replaced like any damaged history. A running node does the same
as its last resort, and closes its connections meanwhile.
"""

import logging
import os
import sqlite3
import struct
import sys
import tempfile
from contextlib import closing, suppress
from pathlib import Path

from cluster.consensus.log.compacted_log_archive import shrink_archive
from cluster.history import schema
from cluster.history.chunks.merging import SPAN_MS_MAX, ChunkMerger
from cluster.history.record_types import HistoryError
from cluster.history.retention.file_space import BALLAST_BYTES, ballast_of, punch_hole
from cluster.history.retention.policy import Dropped, Retention
from cluster.history.retention.pruner import END_MS, Pruner
from cluster.history.sqlite_store import HistoryDatabase
from cluster.vitals.budgets import MIB, Budgets
from quorate.system.disk_sync import sync_file

WORKING_BYTES = 6 * MIB  # With this much free space, ordinary transactions can prune.
START_BYTES_MAX = 256 * MIB  # The running node frees the rest.
CONVERTED_BYTES_MAX = 512 * MIB  # A larger copy would delay the start by more than a few seconds.
WAL_HEADER, FRAME_HEADER = struct.Struct(">8I"), struct.Struct(">6I")
WAL_MAGIC = 0x377F0682  # The lowest bit is set if checksums read big-endian words.

log = logging.getLogger("quorate.history")


def prepare_file(path: Path, retention: Retention, now_ms: int) -> None:
    """Prepare a history that no connection has open. Opening it reports what remains wrong."""
    if not path.is_file():
        return
    copy = path.with_name("history.converting")
    try:
        copy.unlink(missing_ok=True)
        free_full_disk(path, retention, now_ms)
        _restore_reserve(path, retention, now_ms)
        _convert(path, copy, retention.budgets)
    except (HistoryError, sqlite3.Error, OSError) as error:
        log.info("the job history %s was not compacted at the start: %s", path, error)
        with suppress(OSError):
            copy.unlink()


def lacks_working_space(path: Path, budgets: Budgets) -> bool:
    """Return whether the disk may be too full to checkpoint and then to journal a deletion."""
    return budgets.free_bytes() < WORKING_BYTES + _log_bytes(path)


def free_full_disk(path: Path, retention: Retention, now_ms: int) -> None:
    """Free the space that ordinary pruning needs. No connection may have the file open."""
    if _is_full(retention.budgets):
        shrink_archive(path.parent, 0)
        ballast_of(path).unlink(missing_ok=True)
    if lacks_working_space(path, retention.budgets):
        _make_room(path, retention, now_ms)


def _is_full(budgets: Budgets) -> bool:
    return budgets.free_bytes() < WORKING_BYTES


def _log_bytes(path: Path) -> int:
    log_path = Path(f"{path}-wal")
    return log_path.stat().st_size if log_path.exists() else 0


def _open_without_side_files(path: Path) -> sqlite3.Connection:
    db = sqlite3.connect(path, isolation_level=None)
    try:
        db.execute("PRAGMA locking_mode = EXCLUSIVE")
        schema.require_own_format(db, path)
        db.executescript(
            "PRAGMA fullfsync = ON; PRAGMA temp_store = MEMORY; PRAGMA wal_checkpoint(TRUNCATE);"
            " PRAGMA journal_mode = MEMORY"
        )
    except BaseException:
        db.close()
        raise
    return db


def _make_room(path: Path, retention: Retention, now_ms: int) -> None:
    try:
        db = _open_without_side_files(path)
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode != sqlite3.SQLITE_FULL:
            raise
        _checkpoint_from_memory(path)
        db = _open_without_side_files(path)
    with closing(HistoryDatabase(path, 0, db)) as store:
        if not _is_full(retention.budgets):
            return
        log.warning("the disk of %s is full: the history is closed while it is pruned", path)
        drops_any_job = retention.drops_for_space and not retention.protects_some
        _migrate(db, END_MS if drops_any_job else retention.cutoff_ms(now_ms))
        for _ in Pruner(path, store, store, retention, lambda: iter(())).steps(now_ms):
            if retention.budgets.free_bytes() >= 2 * BALLAST_BYTES:
                break


def _restore_reserve(path: Path, retention: Retention, now_ms: int) -> None:
    """Prune until the node has room to replay its journal and to take a snapshot."""
    disk = retention.budgets.measure()
    wanted = min(disk.reserve + disk.journal, START_BYTES_MAX)
    if disk.free >= wanted or disk.history <= retention.budgets.history_bytes:
        return
    with closing(HistoryDatabase(path, 0)) as store:
        count = ChunkMerger(store, store, SPAN_MS_MAX).update_totals
        for _ in Pruner(path, store, store, retention, count).steps(now_ms):
            if retention.budgets.free_bytes() >= wanted:
                break


def _migrate(db: sqlite3.Connection, before_ms: int) -> None:
    """Migrate the schema. If its new tables do not fit, the oldest chunks give up their pages."""
    dropped = Dropped()
    while True:
        try:
            schema.migrate_if_needed(db)
            break
        except sqlite3.OperationalError as error:
            db.rollback()
            oldest = db.execute(
                "SELECT id, finished_ms, statuses & 2 AS has_failures FROM chunk"
                " WHERE finished_ms < ? ORDER BY finished_ms LIMIT 1",
                (before_ms,),
            ).fetchone()
            if oldest is None or error.sqlite_errorcode != sqlite3.SQLITE_FULL:
                raise
            db.execute("DELETE FROM chunk WHERE id = ?", oldest[:1])
            dropped = Dropped(oldest[1], oldest[1] if oldest[2] else dropped.failures_ms)
    dropped.record(db)


def _checkpoint_from_memory(path: Path) -> None:
    """Checkpoint a write-ahead log whose own blocks are the only space left for its pages."""
    log_path = Path(f"{path}-wal")
    pages = _committed_pages(memoryview(log_path.read_bytes()))
    with path.open("r+b") as file:
        Path(f"{path}-shm").unlink(missing_ok=True)
        size = file.seek(0, os.SEEK_END)
        end = max((number * len(page) for number, page in pages.items()), default=0)
        os.truncate(log_path, 0)
        if sys.platform == "linux" and end > size:  # Other writers are waiting for these blocks.
            with suppress(OSError):
                os.posix_fallocate(file.fileno(), size, end - size)
        for number, page in sorted(pages.items()):
            file.seek((number - 1) * len(page))
            file.write(page)
        file.flush()
        sync_file(file.fileno())


def _committed_pages(data: memoryview) -> dict[int, memoryview]:
    """Return the newest committed content of each page in a write-ahead log of SQLite."""
    if len(data) < WAL_HEADER.size:
        return {}
    magic, _, page_bytes, _, *salts, first, second = WAL_HEADER.unpack_from(data)
    if magic & ~1 != WAL_MAGIC:
        raise HistoryError("its write-ahead log has an unknown format")
    committed, pending = dict[int, memoryview](), dict[int, memoryview]()
    frame_bytes, words = FRAME_HEADER.size + page_bytes, ">II" if magic & 1 else "<II"
    for start in range(WAL_HEADER.size, len(data) - frame_bytes + 1, frame_bytes):
        number, is_commit, *checks = FRAME_HEADER.unpack_from(data, start)
        page = data[start + FRAME_HEADER.size : start + frame_bytes]
        for left, right in struct.iter_unpack(words, b"".join((data[start : start + 8], page))):
            first = (first + left + second) & 0xFFFFFFFF
            second = (second + right + first) & 0xFFFFFFFF
        if checks != [*salts, first, second]:
            break
        pending[number] = page
        if is_commit:
            committed |= pending
            pending.clear()
    return committed


def _convert(path: Path, copy: Path, budgets: Budgets) -> None:
    """Replace a file that cannot shrink with a compact copy that can. Any release reads both."""
    with closing(schema.connect(path)) as db:
        can_shrink, live = db.execute(
            "SELECT auto_vacuum, (page_count - freelist_count) * page_size FROM"
            " pragma_auto_vacuum, pragma_page_count, pragma_freelist_count, pragma_page_size"
        ).fetchone()
        if can_shrink or path.is_symlink() or budgets.free_bytes() < live * 1.1 + WORKING_BYTES:
            return
        if live > CONVERTED_BYTES_MAX and _has_holes(path.parent):
            return
        copy.touch(0o600)
        db.execute("PRAGMA auto_vacuum = INCREMENTAL")
        db.execute("VACUUM INTO ?", (str(copy),))
        # This fails if another process has the file open, and leaves no log for the old pages.
        db.execute("PRAGMA journal_mode = DELETE")
    _sync(copy)
    _sync(path.parent)
    copy.replace(path)
    _sync(path.parent)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def _has_holes(folder: Path) -> bool:
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        return punch_hole(file.fileno(), 0, file.write(bytes(4096)))
