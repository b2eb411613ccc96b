"""The ids of erased work, which the history neither shows nor stores again.

The file has a copy of each erasure that it has completed. Without that copy, a restart would write
the jobs again while it replays the log entries before their erasure.
"""

import sqlite3
from array import array
from bisect import bisect_left
from collections.abc import Iterable
from itertools import groupby

GROUP_BITS = 14

SCHEMA = "CREATE TABLE IF NOT EXISTS erasure (number INTEGER PRIMARY KEY, job_ids BLOB NOT NULL);"


class ErasedIds:
    """A compact set of ids. One thread adds to it, and any thread may read it."""

    def __init__(self) -> None:
        self._groups: dict[int, array[int]] = {}  # Each is sorted, and is never changed in place.

    def __bool__(self) -> bool:
        return bool(self._groups)

    def __contains__(self, work_id: int) -> bool:
        ids = self._groups.get(work_id >> GROUP_BITS, ())
        position = bisect_left(ids, work_id)
        return position < len(ids) and ids[position] == work_id

    def add(self, ids: Iterable[int]) -> None:
        for group, new in groupby(sorted(ids), lambda each: each >> GROUP_BITS):
            self._groups[group] = array("q", sorted({*self._groups.get(group, ()), *new}))


def read(db: sqlite3.Connection) -> dict[int, bytes]:
    """Returns the packed job ids of each completed erasure, by its number."""
    return dict(db.execute("SELECT number, job_ids FROM erasure"))
