"""A temporary SQLite index of the files in a store, so that a sweep needs little memory."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence

from ..clients.store_names import parse

# `file` is the id from `StoredName`. A file and its marks share it.
SCHEMA = """
CREATE TABLE name (file TEXT, job INTEGER, written INTEGER, is_mark INTEGER, name TEXT);
CREATE TABLE forgotten (job INTEGER PRIMARY KEY);
"""
INDEXES = """
CREATE INDEX by_file ON name (file, job, written);
CREATE INDEX by_job ON name (job);
"""


class StoreIndex:
    """Indexes the files whose ids start with `cleans`. Only one thread may use it at a time."""

    def __init__(self, cleans: str) -> None:
        self._cleans = cleans
        self._db = sqlite3.connect("", check_same_thread=False, isolation_level=None)
        self._db.executescript(SCHEMA)

    def add(self, names: Sequence[str]) -> None:
        found = ((parse(name), name) for name in names)
        rows = (
            (*stored, name)
            for stored, name in found
            if stored is not None and stored.file_id.startswith(self._cleans)
        )
        self._db.execute("BEGIN")
        self._db.executemany("INSERT INTO name VALUES (?, ?, ?, ?, ?)", rows)
        self._db.execute("COMMIT")

    def order(self) -> None:
        """Builds the SQL indexes. Call it after the last `add` and before the first query."""
        self._db.executescript(INDEXES)

    def jobs_after(self, job_id: int, limit: int) -> list[int]:
        """Returns the next ids of jobs that wrote a file or refer to one."""
        sql = "SELECT DISTINCT job FROM name WHERE job > ? ORDER BY job LIMIT ?"
        return [each for (each,) in self._db.execute(sql, (job_id, limit))]

    def forget(self, job_ids: Iterable[int]) -> None:
        self._db.execute("BEGIN")
        self._db.executemany(
            "INSERT OR IGNORE INTO forgotten VALUES (?)", ((each,) for each in job_ids)
        )
        self._db.execute("COMMIT")

    def free_after(self, file_id: str, limit: int, claimed_by: int) -> list[str]:
        """Returns the next files whose jobs are all forgotten, or that have no job and were written
        before `claimed_by`."""
        sql = """
            SELECT file FROM name LEFT JOIN forgotten USING (job) WHERE file > ? GROUP BY file
            HAVING sum(job > 0 AND forgotten.job IS NULL) = 0
            AND (max(job) > 0 OR max(written) < ?) ORDER BY file LIMIT ?
        """
        return [each for (each,) in self._db.execute(sql, (file_id, claimed_by, limit))]

    def names_of(self, file_ids: Sequence[str]) -> list[str]:
        """Returns the names of these files, followed by the names of their marks."""
        found = list[tuple[int, str]]()
        for file_id in file_ids:
            found += self._db.execute("SELECT is_mark, name FROM name WHERE file = ?", (file_id,))
        return [name for _, name in sorted(found)]

    def close(self) -> None:
        self._db.close()
