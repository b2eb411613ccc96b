"""Quarantines a corrupt chunk that is found while the node runs.

The chunk is moved out of the database, and its log entries become a gap that peers fill. Other
chunks may hold rows of the same entries. That is harmless, because fetched rows are
deduplicated.
"""

from __future__ import annotations

import logging
import sqlite3
from pathlib import Path

from cluster.consensus.log.file_system_interface import FILES, write_file
from cluster.history.record_types import HistoryError
from cluster.history.schema import failure, transaction
from cluster.history.transfer import gaps
from cluster.history.transfer.gaps import Gap

log = logging.getLogger("quorate.history")


def take_out(db: sqlite3.Connection, path: Path, chunk_id: int) -> None:
    """Moves a damaged chunk to a separate file and records a gap. Raises HistoryError."""
    try:
        with transaction(db):
            _take_out(db, path, chunk_id)
    except (OSError, sqlite3.Error) as error:
        raise failure(path, "repaired", error) from error


def _take_out(db: sqlite3.Connection, path: Path, chunk_id: int) -> None:
    found = db.execute(
        "SELECT first_index, last_index, finished_ms, rows FROM chunk WHERE id = ?", (chunk_id,)
    ).fetchone()
    if found is None:
        return  # the chunk is already gone
    first, last, finished_ms, blob = found
    aside = path.with_name(f"{path.name}.damaged-chunk-{chunk_id}")
    write_file(FILES, aside, blob)  # sync the copy before deleting the chunk
    gaps.add(db, [Gap(first, 0, last, finished_ms)])
    db.execute("DELETE FROM chunk WHERE id = ?", (chunk_id,))
    log.error(
        "the job history %s: chunk %d is damaged and set aside as %s; the jobs that finished in "
        "log entries %d to %d are missing until they are fetched from a peer",
        path, chunk_id, aside.name, first, last,
    )  # fmt: skip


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
