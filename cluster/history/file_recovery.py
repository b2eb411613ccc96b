"""Recovers from a history file that becomes unreadable at run time, by truncation or disk failure.

All connections are closed first, because SQLite uses the file's name when it closes one. A broken
file is renamed and replaced. The log entries whose rows were lost become a gap that peers fill.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from cluster.history.record_types import HistoryDamagedError, HistoryError
from cluster.history.schema import check, set_aside, transaction
from cluster.history.sqlite_store import Store, WriteProgress
from cluster.history.transfer import gaps
from cluster.history.transfer.gaps import Gap

BROKEN_FILE_ERRORS = (
    "disk I/O error",
    "closed database",
)  # a failed recovery leaves the database closed

log = logging.getLogger("quorate.history")


def is_broken(error: HistoryError) -> bool:
    """Returns whether the error concerns the whole file, as opposed to one chunk, a full disk or
    permissions."""
    if isinstance(error, HistoryDamagedError):
        return not error.chunk_id
    return any(text in str(error.__cause__) for text in BROKEN_FILE_ERRORS)


def renew(
    path: Path, readers: Sequence[Store], writer: Store, known_to: Callable[[], int], now_ms: int
) -> WriteProgress:
    """Reopens all connections on a readable file and returns that file's progress. `known_to`
    returns the last log entry whose rows may have been written. Raises HistoryError."""
    stores = (*readers, writer)  # lock order: readers before the writer
    with ExitStack() as held:
        for store in stores:
            held.enter_context(store.lock)
        for store in stores:
            store.close()
        try:
            writer.open_again()
            check(writer.db, path)
        except HistoryError as error:
            writer.close()
            aside = set_aside(path, now_ms)
            log.error(
                "%s; it is set aside as %s, and this node starts a new history file",
                error,
                aside.name,
            )
            writer.open_again()
        _note_lost(writer, known_to(), now_ms)
        for store in readers:
            store.open_again()
        return writer.standing()


def _note_lost(writer: Store, last: int, now_ms: int) -> None:
    standing = writer.standing()
    first = standing.complete_to + 1
    if last >= first:
        log.error(
            "the history is missing the jobs that finished in log entries %d to %d; this node "
            "will fetch them from its peers",
            first,
            last,
        )
        with transaction(writer.db):
            gaps.add(writer.db, [Gap(first, 0, last, now_ms)])
