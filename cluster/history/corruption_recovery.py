"""Recovers at run time from an unreadable history file, or from a single corrupt chunk in it.

All connections are closed first, because SQLite uses the file's name when it closes one. A broken
file is renamed and replaced. The log entries whose rows were lost become a gap that peers fill.
"""

import logging
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from cluster.consensus.log.file_system_interface import OS_FILES, write_atomically
from cluster.history.record_types import HistoryDamagedError, HistoryError
from cluster.history.schema import check_integrity, quarantine_file, to_history_error, transaction
from cluster.history.sqlite_store import HistoryDatabase, WriteProgress
from cluster.history.transfer import gaps
from cluster.history.transfer.gaps import HistoryGap

BROKEN_FILE_ERRORS = (
    "disk I/O error",
    "closed database",
)  # a failed recovery leaves the database closed

log = logging.getLogger("quorate.history")


def is_file_corrupt(error: HistoryError) -> bool:
    """Returns whether the error concerns the whole file, as opposed to one chunk, a full disk or
    permissions."""
    if isinstance(error, HistoryDamagedError):
        return not error.chunk_id
    return any(text in str(error.__cause__) for text in BROKEN_FILE_ERRORS)


def reopen_or_replace(
    path: Path,
    readers: Sequence[HistoryDatabase],
    writer: HistoryDatabase,
    last_index: Callable[[], int],
    now_ms: int,
) -> WriteProgress:
    """Reopens all connections on a readable file and returns that file's progress. `last_index`
    returns the last log entry whose rows may have been written. Raises HistoryError."""
    stores = (*readers, writer)  # lock order: readers before the writer
    with ExitStack() as locks:
        for store in stores:
            locks.enter_context(store.lock)
        for store in stores:
            store.close()
        try:
            writer.reopen()
            check_integrity(writer.db, path)
        except HistoryError as error:
            writer.close()
            quarantine_path = quarantine_file(path, now_ms)
            log.error(
                "%s; it is set aside as %s, and this node starts a new history file",
                error,
                quarantine_path.name,
            )
            writer.reopen()
        _record_lost_range(writer, last_index(), now_ms)
        for store in readers:
            store.reopen()
        return writer.write_progress()


def _record_lost_range(writer: HistoryDatabase, last: int, now_ms: int) -> None:
    progress = writer.write_progress()
    first = progress.complete_to + 1
    if last >= first:
        log.error(
            "the history is missing the jobs that finished in log entries %d to %d; this node "
            "will fetch them from its peers",
            first,
            last,
        )
        with transaction(writer.db):
            gaps.add(writer.db, [HistoryGap(first, 0, last, now_ms)])


# -- corrupt chunk quarantine ----------------------------------------------------------------------
# Quarantines a corrupt chunk that is found while the node runs.
#
# The chunk is moved out of the database, and its log entries become a gap that peers fill. Other
# chunks may hold rows of the same entries. That is harmless, because fetched rows are
# deduplicated.


def quarantine_chunk(db: sqlite3.Connection, path: Path, chunk_id: int) -> None:
    """Moves a damaged chunk to a separate file and records a gap. Raises HistoryError."""
    try:
        with transaction(db):
            _quarantine_chunk(db, path, chunk_id)
    except (OSError, sqlite3.Error) as error:
        raise to_history_error(path, "repaired", error) from error


def _quarantine_chunk(db: sqlite3.Connection, path: Path, chunk_id: int) -> None:
    row = db.execute(
        "SELECT first_index, last_index, finished_ms, rows FROM chunk WHERE id = ?", (chunk_id,)
    ).fetchone()
    if row is None:
        return  # the chunk is already gone
    first, last, finished_ms, blob = row
    quarantine_path = path.with_name(f"{path.name}.damaged-chunk-{chunk_id}")
    write_atomically(OS_FILES, quarantine_path, blob)  # sync the copy before deleting the chunk
    gaps.add(db, [HistoryGap(first, 0, last, finished_ms)])
    db.execute("DELETE FROM chunk WHERE id = ?", (chunk_id,))
    log.error(
        "the job history %s: chunk %d is damaged and set aside as %s; the jobs that finished in "
        "log entries %d to %d are missing until they are fetched from a peer",
        path,
        chunk_id,
        quarantine_path.name,
        first,
        last,
    )


class DamageLog:
    """Logs damage that cannot be repaired, without repeating the same message."""

    def __init__(self) -> None:
        self._last_message = ""

    def log(self, error: HistoryError) -> None:
        if self._last_message != str(error):
            self._last_message = str(error)
            log.error(
                "%s: stop the node, move history.sqlite* out of its data folder, and start the "
                "node. It then fetches the finished jobs from the other nodes, if there are any",
                error,
            )
