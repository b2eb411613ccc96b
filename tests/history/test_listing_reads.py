"""Tests that a listing reads each chunk once, even if a band's chunks do not fit in the cache."""

from pathlib import Path

from cluster.history.chunks.chunk_codec import Chunk
from cluster.history.record_types import HistoryQuery
from cluster.history.sqlite_store import HistoryDatabase
from tests.history.history_rig import ended, job


class Counting(HistoryDatabase):
    reads = 0

    def chunk(self, chunk_id: int) -> Chunk:
        self.reads += 1
        return super().chunk(chunk_id)


def test_jobs_that_ended_several_times_cause_no_extra_reads(tmp_path: Path) -> None:
    """Jobs end several times after a purge and its undo, for example."""
    store = Counting(tmp_path / "history.sqlite", cache_bytes=0)
    for index in (1, 2, 3):
        store.write(ended([job(job_id, index) for job_id in range(1, 101)]), index, durable=False)
    rows, _ = store.page(HistoryQuery(), 1_000, 500)
    store.close()
    assert [(row.job_id, row.index) for row in rows] == [(i, 3) for i in range(100, 0, -1)]
    assert store.reads == 3
