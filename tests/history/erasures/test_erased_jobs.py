"""Tests that erased jobs leave the history's file, and that nothing writes them again."""

import asyncio
from pathlib import Path

import pytest

from cluster.actors.history.erasure_follower import ErasureFollower
from cluster.history import History
from cluster.history.transfer.gaps import LogCursor
from cluster.history.transfer.transfer_message import TransferCodec
from cluster.machine import snapshot
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.reducers.erasures.views import erasures
from cluster.machine.state import State
from cluster.machine.stored.erasures import tables as erasures_tables
from cluster.machine.stored.erasures.rows import Erasure
from cluster.machine.stored.erasures.tables import pack_ids
from tests.history.history_rig import job, lot, tidy

NOW_MS = 1_800_000_000_000
ERASED = Erasure(1, NOW_MS, packed_jobs=pack_ids([2, 5_000]))
TENANT = Erasure(2, NOW_MS, "red", deletes_tenant=True)


async def filled(path: Path) -> History:
    history = History.open(path, 0)
    history.add(1, lot([job(1), job(2, status="failed"), job(3, queue="red.mail"), job(5_000)]))
    history.add(2, lot([job(2, 2), job(4, 2)]))
    await history.flushed(2)
    return history


async def follow(history: History, *rows: Erasure) -> None:
    """Tells the history of erasures through a snapshot, as if its node had been down."""
    state = State()
    state.level = HIGHEST_LEVEL
    for row in rows:
        erasures(state).add(row)
    tasks = set[asyncio.Task[None]]()
    ErasureFollower(history, tasks).follow(snapshot.load([b"".join(snapshot.dump(state))]), 3)
    await asyncio.gather(*tasks)


async def in_file(history: History) -> list[int]:
    found = await history.search(lambda store: [*map(store.find, (1, 2, 3, 4, 5_000))])
    return [row.job_id for row in found if row is not None]


@pytest.mark.parametrize("is_merged", [False, True])
async def test_every_outcome_of_an_erased_job_is_deleted(tmp_path: Path, is_merged: bool) -> None:
    history = await filled(tmp_path / "history")
    if is_merged:
        tidy(history)
    assert await in_file(history) == [1, 2, 3, 4, 5_000]
    await follow(history, ERASED, TENANT)
    assert (history.erased_to, history.stats()["cached_bytes"]) == (2, 0)
    tidy(history)
    assert await in_file(history) == [1, 4]
    assert history.is_complete
    await history.close()


async def test_a_replay_of_the_log_does_not_write_erased_jobs_again(tmp_path: Path) -> None:
    history = await filled(tmp_path / "history")
    await follow(history, ERASED)
    await history.close()
    history = await filled(tmp_path / "history")
    assert await in_file(history) == [1, 3, 4]
    await follow(history, ERASED)
    assert history.erased_to == 1
    await history.close()


async def test_erased_jobs_from_a_peer_are_not_stored(tmp_path: Path) -> None:
    peer = await filled(tmp_path / "peer")
    history = History.open(tmp_path / "history", 0)
    history.skip_to(2, NOW_MS)
    await follow(history, ERASED, TENANT)
    codec = TransferCodec("c", None)
    start = LogCursor(1)
    while history.gaps:
        message = b"".join(await peer.exchange.next_message(codec, start, 2, 0))
        start = (await history.exchange.store_message(codec, start, message)).end
    assert await in_file(history) == [1, 4]
    await history.close()
    await peer.close()


async def test_a_damaged_chunk_is_set_aside_instead_of_skipped(tmp_path: Path) -> None:
    history = await filled(tmp_path / "history")
    history._writer_store.db.execute("UPDATE chunk SET sum = 0 WHERE first_id = 5000")
    await follow(history, ERASED)
    assert (history.erased_to, history.stats()["chunks_damaged"]) == (1, 1)
    await history.close()


async def test_only_a_new_history_may_miss_evicted_erasures(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(erasures_tables, "ROWS_MAX", 1)
    old = await filled(tmp_path / "old")
    new = History.open(tmp_path / "new", 0)
    for history in (old, new):
        await follow(history, ERASED, TENANT)
        await history.close()
    assert (old.erased_to, new.erased_to) == (0, 2)
    assert caplog.text.count("has missed erasures") == 1
