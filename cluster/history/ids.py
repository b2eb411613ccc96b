"""Checks in bulk which job ids the history file still holds."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import TYPE_CHECKING

from cluster.history.chunks.inserts import BAND_BITS

if TYPE_CHECKING:
    from cluster.history.readers import Readers
    from cluster.history.store import Store

SLICE = 50  # ids looked up before other searches get a turn


class PastIds:
    """Checks job ids against the history file. Use it from the event loop."""

    def __init__(self, readers: Readers) -> None:
        self._readers = readers

    async def known(self, job_ids: Sequence[int]) -> set[int]:
        """Returns the ids that are in the file. Raises HistoryError."""
        found = set[int]()
        for start in range(0, len(job_ids), SLICE):
            some = job_ids[start : start + SLICE]
            found |= await self._readers.search(functools.partial(_known, job_ids=some))
        return found


def _known(store: Store, job_ids: Sequence[int]) -> set[int]:
    found = set[int]()
    sql = "SELECT id FROM chunk WHERE band = ? AND first_id <= ? AND last_id >= ?"
    with store.moment():
        for job_id in job_ids:
            chunks = store.db.execute(sql, (job_id >> BAND_BITS, job_id, job_id)).fetchall()
            if any(store.chunk(chunk_id).find(job_id) is not None for (chunk_id,) in chunks):
                found.add(job_id)
    return found
