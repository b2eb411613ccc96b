"""Tests that a node's store can read the job history that the benchmarks generate."""

from pathlib import Path

import pytest

from bench import synthetic_history
from cluster.history.sqlite_store import HistoryDatabase


def test_repeated_chunks_get_later_times(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(synthetic_history, "MADE", 2)
    synthetic_history.write(tmp_path / "history.sqlite", 9_000, 1_795_000_000_000)
    store = HistoryDatabase(tmp_path / "history.sqlite")
    rows = [store.find(job_id) for job_id in range(1, 9_001)]
    ended_ms = [row.finished_ms for row in rows if row is not None]
    assert len(ended_ms) == 9_000 and ended_ms == sorted({*ended_ms})
    assert ended_ms[-1] == 1_795_000_000_000
    assert all(row.started_ms <= row.finished_ms for row in rows if row is not None)
    store.close()


def test_each_job_of_a_written_history_is_found(tmp_path: Path) -> None:
    synthetic_history.write(tmp_path / "history.sqlite", 9_000, 1_795_000_000_000)
    store = HistoryDatabase(tmp_path / "history.sqlite")
    assert [job_id for job_id in range(1, 9_001) if store.find(job_id) is None] == []
    assert store.find(9_001) is None
    store.close()
