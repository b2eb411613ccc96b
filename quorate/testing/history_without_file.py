"""The job history of the in-memory node. Creating a history file would slow down every test."""

import sqlite3
import tempfile
from contextlib import closing
from functools import cache
from pathlib import Path

from cluster.history.schema import connect
from cluster.history.sqlite_store import HistoryDatabase

from .simulation.node import MemoryHistory


class HistoryWithoutFile(MemoryHistory):
    """Finished jobs stay in the write buffer, so every connection reads an empty database."""

    def _open_writer(self) -> HistoryDatabase:
        return self._open_reader(0)

    def _open_reader(self, cache_bytes: int) -> HistoryDatabase:
        return HistoryDatabase(self.path, cache_bytes, _copy_in_memory(_empty_database()))


@cache
def _empty_database() -> sqlite3.Connection:
    with (
        tempfile.TemporaryDirectory(prefix="quorate-test-") as folder,
        closing(connect(Path(folder, "history.sqlite"))) as file,
    ):
        return _copy_in_memory(file)


def _copy_in_memory(original: sqlite3.Connection) -> sqlite3.Connection:
    copy = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
    original.backup(copy)
    copy.execute("PRAGMA query_only = ON")  # No other connection would see a write.
    return copy
