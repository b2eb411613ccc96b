"""Tests that the history replaces its file if the file is truncated while the node runs."""

import os
from pathlib import Path

import pytest

from cluster.history import History
from tests.history.history_rig import job, lot

ROWS = 30


async def filled(path: Path) -> History:
    history = History.open(path, 0)
    for index in range(2, 2 + ROWS):
        history.add(index, lot([job(index, index, payload=b"x" * 3_000)]))
    await history.flushed(1 + ROWS)
    return history


@pytest.mark.parametrize("part", ["-wal", ""])
async def test_a_truncated_file_is_replaced_and_its_range_becomes_a_gap(
    tmp_path: Path, part: str
) -> None:
    path = tmp_path / "history.sqlite"
    history = await filled(path)
    told: list[int] = []
    history.on_gap(lambda: told.append(1))
    for name in {part, "-wal"}:
        os.truncate(f"{path}{name}", 0)
    assert await history.lookup(9) is None
    assert not history.is_complete
    assert [gap.entries for gap in history.gaps] == [(1, 1 + ROWS)]
    assert told == [1]
    history.add(50, lot([job(50, 50)]))
    await history.flushed(50)
    assert (await history.lookup(50)) is not None
    assert [row.job_id for row in await history.list()] == [50]
    await history.close()
    again = History.open(path, 0)
    assert [gap.entries for gap in again.gaps] == [(1, 1 + ROWS)]
    await again.close()
