"""Tests that nodes fetch missing history from peers completely, once, and never in damaged form."""

import random
import sqlite3
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from cluster.clock import ManualClock
from cluster.history import FinishedJob, History, HistoryError, PastAttempt, ScheduleEventRecord
from cluster.history.chunks.chunk_codec import Chunk
from cluster.history.transfer import send_and_receive_thread as exchanging
from cluster.history.transfer.gaps import HistoryGap, LogCursor
from cluster.history.transfer.send_and_receive_thread import RangeMissingError
from cluster.history.transfer.transfer_message import (
    ROWS_MAX,
    TransferCodec,
    TransferMessage,
    TransferMessageError,
)
from cluster.machine.effects import UNDONE_ERROR_TYPE
from cluster.machine.stored.durable.rows import Function, Record
from tests import nightly
from tests.history.history_rig import as_dict, job, lot, tidy

DAY_MS = 86_400_000
SEAL = TransferCodec("c1", "a secret of this cluster")
ENTRIES = 300


def rows_of(seed: int, entries: int = ENTRIES) -> dict[int, list[FinishedJob]]:
    """Returns random finished jobs by log index. Their ids are out of order, and some end twice."""
    rng = random.Random(seed)
    waiting = list(range(1, entries * 40))
    found: dict[int, list[FinishedJob]] = {}
    twice: list[int] = []
    for index in range(2, entries + 2):
        ids = [waiting.pop(rng.randrange(min(500, len(waiting)))) for _ in range(rng.randrange(30))]
        if twice and rng.random() < 0.1:
            ids.append(twice.pop())
        found[index] = [some_job(rng, job_id, index) for job_id in dict.fromkeys(ids)]
        twice += [row.job_id for row in found[index] if row.status == "failed"]
    return found


def some_job(rng: random.Random, job_id: int, index: int) -> FinishedJob:
    fields: dict[str, object] = {"finished_ms": 1_000 + index, "payload": b"x" * rng.randrange(90)}
    if rng.random() < 0.2:
        fields |= {"tags": ("a", f"t{rng.randrange(3)}"), "queue": "mail", "output": b"1"}
    if rng.random() < 0.2:
        fields |= {
            "schedule_id": f"s{rng.randrange(3)}",
            "nominal_ms": index,
            "attempts": (PastAttempt(1, 2, 3, 4, "failed", "E", "no"),),
        }
    status = rng.choice(("completed", "completed", "failed", "cancelled"))
    return job(job_id, index, status, **fields)


def events_of(index: int) -> list[ScheduleEventRecord]:
    return (
        [ScheduleEventRecord(index << 20, "s1", 1_000 + index, "skipped")] if index % 7 == 0 else []
    )


class Nodes:
    """Opens histories by name in one folder. The fixture closes them at the end."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.clock = ManualClock(1_000_000)
        self.open: dict[str, History] = {}

    def history(self, name: str, retention_ms: int = 0) -> History:
        opened = History.open(self.path(name), retention_ms, self.clock)
        self.open[name] = opened
        return opened

    def path(self, name: str) -> Path:
        return self._folder / name / "history.sqlite"

    async def reopened(self, name: str) -> History:
        await self.open[name].close()
        return self.history(name)

    async def full(self, name: str, entries: dict[int, list[FinishedJob]]) -> History:
        """Opens a history that has received all these log entries."""
        return await fed(self.history(name), entries)


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[Nodes]:
    made = Nodes(tmp_path)
    yield made
    for history in made.open.values():
        await history.close()


async def fed(history: History, entries: dict[int, list[FinishedJob]]) -> History:
    for index, rows in entries.items():
        if rows:
            history.add(index, lot(rows))
        if events := events_of(index):
            history.add_schedule_events(index, events)
        if index % 50 == 0:
            await history.flushed(index)
    await history.flushed(max(entries))
    return history


async def skipped_to(history: History, index: int, until_ms: int = 10_000) -> None:
    """Simulates the install of a snapshot at this index."""
    history.skip_to(index, until_ms)
    await history.flushed(index)


async def fetch(source: History, target: History, pieces: int = 10_000, since_ms: int = 0) -> int:
    """Fetches up to `pieces` messages to close the target's gaps, and returns their number."""
    for count in range(pieces):
        if not target.gaps:
            return count
        gap = target.gaps[0]
        sealed = b"".join(
            await source.exchange.next_message(SEAL, gap.start, gap.last_index, since_ms)
        )
        await target.exchange.store_message(SEAL, gap.start, sealed)
    return pieces


def nothing_is_twice(path: Path) -> bool:
    """Looks for duplicates in the chunks, because readers would hide them."""
    db = sqlite3.connect(path)
    blobs = db.execute("SELECT form, rows FROM chunk").fetchall()
    db.close()
    chunks = [Chunk.decode(*blob) for blob in blobs]
    places = [place for each in chunks for place in zip(each.ids, each.indexes, strict=True)]
    return len(places) == len(set(places))


async def content(history: History) -> list[object]:
    """Returns all jobs, schedule runs and schedule events of a history."""
    rows = await history.list(limit=100_000)
    runs = [await history.runs(f"s{n}", limit=100_000) for n in range(3)]
    told = await history.schedule_events("s1", limit=100_000)
    return [list(map(as_dict, rows)), [[r.job_id for r in each] for each in runs], list(told)]


@pytest.mark.parametrize("seed", nightly.first(1, range(3)))
async def test_a_fresh_history_becomes_equal_to_its_peers(nodes: Nodes, seed: int) -> None:
    entries = rows_of(seed)
    source = await nodes.full("source", entries)
    target = nodes.history("target")
    await skipped_to(target, ENTRIES + 1)
    assert not target.is_complete
    assert target.gaps == [HistoryGap(1, 0, ENTRIES + 1, 10_000)]
    assert await fetch(source, target) >= 3
    assert target.is_complete
    assert await content(target) == await content(source)
    assert target.stats()["rows_fetched"] == source.stats()["rows_given"]
    third = nodes.history("third")  # Fetched rows can be passed on like a node's own.
    await skipped_to(third, ENTRIES + 1)
    await fetch(target, third)
    assert await content(third) == await content(source)


async def test_undone_jobs_are_not_counted_after_a_fetch(nodes: Nodes) -> None:
    """This holds although the target learns of the undo before it fetches the cancellation."""
    away = [job(n, 5, "cancelled") for n in range(1, 100)]
    undone = [job(n, 9, "cancelled", error_type=UNDONE_ERROR_TYPE) for n in range(1, 100)]
    last = [job(n, 12) for n in range(1, 60)]
    source = await nodes.full("source", {5: away, 9: undone, 12: last})
    target = nodes.history("target")
    await skipped_to(target, 8)
    await fed(target, {9: undone, 12: last})

    async def ended(history: History) -> dict[str, int]:
        tidy(history)
        found = await history.totals(DAY_MS, 0, "task")
        return {key.status: total.jobs for key, total in found.items()}

    assert await ended(target) == {"cancelled": 0, "completed": 59}
    await fetch(source, target)
    assert await ended(target) == await ended(source) == {"cancelled": 0, "completed": 59}


async def test_messages_are_small_and_an_entry_may_take_several(nodes: Nodes) -> None:
    rows = [job(n, 5) for n in range(1, 3 * ROWS_MAX)]
    large = [job(n, 6, payload=bytes(300_000)) for n in range(10_000, 10_010)]
    source = await nodes.full("source", {5: rows, 6: large})
    target = nodes.history("target")
    await skipped_to(target, 6)
    ends = []
    while target.gaps:
        gap = target.gaps[0]
        sealed = b"".join(await source.exchange.next_message(SEAL, gap.start, gap.last_index, 0))
        taken = await target.exchange.store_message(SEAL, gap.start, sealed)
        assert taken.rows <= ROWS_MAX
        ends.append(taken.end)
    assert ends[:2] == [LogCursor(5, ROWS_MAX), LogCursor(5, 2 * ROWS_MAX)]
    assert len(ends) >= 6
    assert await content(target) == await content(source)


@pytest.mark.parametrize("where", [0, 31, 32, 40, -1])
async def test_a_damaged_message_is_refused_and_nothing_of_it_is_written(
    nodes: Nodes, where: int
) -> None:
    source = await nodes.full("source", rows_of(1))
    target = nodes.history("target")
    await skipped_to(target, ENTRIES + 1)
    start = target.gaps[0].start
    sealed = bytearray(b"".join(await source.exchange.next_message(SEAL, start, ENTRIES + 1, 0)))
    sealed[where] ^= 0x10
    with pytest.raises(TransferMessageError, match="is damaged"):
        await target.exchange.store_message(SEAL, start, bytes(sealed))
    assert await target.list() == []
    assert target.gaps[0].start == start
    assert target.stats()["rows_fetched"] == 0


async def test_a_message_with_the_accepted_secret_is_stored(nodes: Nodes) -> None:
    source = await nodes.full("source", rows_of(1))
    target = nodes.history("target")
    await skipped_to(target, ENTRIES + 1)
    message = b"".join(await source.exchange.next_message(SEAL, LogCursor(1), 50, 0))
    changed = TransferCodec("c1", "a new secret", "a secret of this cluster")
    await target.exchange.store_message(changed, LogCursor(1), message)
    assert target.stats()["rows_fetched"] > 0


async def test_a_message_of_another_cluster_secret_or_range_is_refused(nodes: Nodes) -> None:
    source = await nodes.full("source", rows_of(1))
    target = nodes.history("target")
    await skipped_to(target, ENTRIES + 1)
    for seal in (
        TransferCodec("c2", "a secret of this cluster"),
        TransferCodec("c1", None),
        TransferCodec("c1", "other"),
    ):
        foreign = b"".join(await source.exchange.next_message(seal, LogCursor(1), 50, 0))
        with pytest.raises(TransferMessageError, match="another cluster's"):
            await target.exchange.store_message(SEAL, LogCursor(1), foreign)
    elsewhere = b"".join(await source.exchange.next_message(SEAL, LogCursor(60), 90, 0))
    with pytest.raises(TransferMessageError, match="covers other log entries"):
        await target.exchange.store_message(SEAL, LogCursor(1), elsewhere)
    assert await target.list() == []


async def test_the_sender_notices_corruption_on_its_own_disk(nodes: Nodes) -> None:
    await nodes.full("source", rows_of(1))
    await nodes.open["source"].close()
    db = sqlite3.connect(nodes.path("source"))
    (blob,) = db.execute("SELECT rows FROM chunk WHERE id = 1").fetchone()
    rotten = blob[:-1] + bytes([blob[-1] ^ 1])
    db.execute("UPDATE chunk SET rows = ? WHERE id = 1", (rotten,))
    db.commit()
    db.close()
    source = nodes.history("source")
    sealed = b"".join(await source.exchange.next_message(SEAL, LogCursor(1), ENTRIES + 1, 0))
    (gap,) = source.gaps
    assert SEAL.open(sealed).end == LogCursor(gap.first_index), "what is before it, and no more"


async def test_a_fetch_resumes_from_another_peer_after_a_restart_without_duplicates(
    nodes: Nodes,
) -> None:
    entries = rows_of(2)
    source = await nodes.full("source", entries)
    other = nodes.history("other")  # the same rows in other chunks
    for index, rows in entries.items():
        other.add(index, lot(rows))
        other.add_schedule_events(index, events_of(index))
    await other.flushed(ENTRIES + 1)
    target = nodes.history("target")
    await skipped_to(target, ENTRIES + 1)
    assert await fetch(source, target, pieces=1) == 1
    begun = target.gaps
    assert begun[0].start > LogCursor(1)
    target = await nodes.reopened("target")
    assert target.gaps == begun
    target.skip_to(ENTRIES + 1, 10_000)  # the snapshot is restored again
    assert target.gaps == begun
    await fetch(other, target)
    assert await content(target) == await content(source)
    assert nothing_is_twice(nodes.path("target"))


async def test_a_write_that_fails_half_way_leaves_gap_and_rows_as_they_were(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = await nodes.full("source", rows_of(1))
    target = nodes.history("target")
    await skipped_to(target, ENTRIES + 1)
    before = target.gaps[0].start
    sealed = b"".join(await source.exchange.next_message(SEAL, before, ENTRIES + 1, 0))

    def fail(*ignored: object) -> None:
        raise sqlite3.OperationalError("database or disk is full")

    with monkeypatch.context() as patched:
        patched.setattr(exchanging.schedule_runs, "write", fail)
        with pytest.raises(HistoryError, match="disk is full"):
            await target.exchange.store_message(SEAL, before, sealed)
    assert target.gaps[0].start == before
    assert await target.list() == []
    await fetch(source, target)
    assert await content(target) == await content(source)


async def test_live_writes_go_on_and_rows_that_are_here_already_are_not_doubled(
    nodes: Nodes,
) -> None:
    entries = rows_of(3, entries=400)
    source = await nodes.full("source", entries)
    target = nodes.history("target")
    early = {index: rows for index, rows in entries.items() if index <= 60}
    await fed(target, early)
    await skipped_to(target, 301)
    # Widens the gap, as a full disk can. Only the entries from 61 on are really missing.
    db = sqlite3.connect(nodes.path("target"))
    db.execute("UPDATE gap SET first_index = 20")
    db.commit()
    db.close()
    target = await nodes.reopened("target")
    late = {index: rows for index, rows in entries.items() if index > 301}
    for index, rows in late.items():
        target.add(index, lot(rows))
        target.add_schedule_events(index, events_of(index))
        if index % 20 == 0:
            await fetch(source, target, pieces=1)
    await fetch(source, target)
    await target.flushed(401)
    assert await content(target) == await content(source)
    assert nothing_is_twice(nodes.path("target"))


async def test_jobs_beyond_the_retention_are_not_fetched(nodes: Nodes) -> None:
    entries = rows_of(4)
    source = await nodes.full("source", entries)
    target = nodes.history("target", retention_ms=DAY_MS)
    nodes.clock.advance(DAY_MS + 1_200 - 1_000_000)  # entries up to 199 are a day old
    await skipped_to(target, ENTRIES + 1, until_ms=1_000 + ENTRIES + 1)
    assert target.retention_cutoff_ms() == 1_200
    await fetch(source, target, since_ms=target.retention_cutoff_ms())
    kept = [row for rows in entries.values() for row in rows if row.finished_ms >= 1_200]
    assert 0 < target.stats()["rows_fetched"] <= len(kept)
    assert {row.job_id for row in await target.list(limit=9_999)} == {row.job_id for row in kept}


async def test_a_gap_that_is_too_old_is_forgotten(nodes: Nodes) -> None:
    target = nodes.history("target", retention_ms=DAY_MS)
    await skipped_to(target, 50, until_ms=2_000)
    nodes.clock.advance(DAY_MS)
    await target.exchange.drop_expired_gaps(target.retention_cutoff_ms())
    assert target.is_complete
    target = await nodes.reopened("target")
    assert target.is_complete


async def test_a_peer_does_not_serve_a_range_that_it_lacks(nodes: Nodes) -> None:
    entries = rows_of(5)
    peer = nodes.history("peer")
    await fed(peer, {index: rows for index, rows in entries.items() if index <= 100})
    await skipped_to(peer, 200)
    await fed(peer, {index: rows for index, rows in entries.items() if index > 200})
    with pytest.raises(RangeMissingError, match="lacks log entry 150"):
        await peer.exchange.next_message(SEAL, LogCursor(150), 300, 0)
    with pytest.raises(RangeMissingError):
        await peer.exchange.next_message(SEAL, LogCursor(ENTRIES + 2), 900, 0)
    sealed = b"".join(await peer.exchange.next_message(SEAL, LogCursor(90), 300, 0))
    assert SEAL.open(sealed).end <= LogCursor(101)  # The message stops at the peer's gap.


async def test_a_range_that_the_peer_pruned_counts_as_pruned(nodes: Nodes) -> None:
    source = nodes.history("source", retention_ms=500)
    await fed(source, rows_of(6))
    tidy(source)
    assert source.stats()["pruned_chunks"], "nothing was dropped: the test is void"
    target = nodes.history("target")
    await skipped_to(target, ENTRIES + 1)
    await fetch(source, target)
    theirs, ours = (
        await source.exchange.progress_and_gaps(),
        await target.exchange.progress_and_gaps(),
    )
    assert ours.pruned_ms == theirs.pruned_ms > 0


async def test_a_history_with_a_destroyed_file_fetches_all_entries_up_to_its_snapshot(
    nodes: Nodes,
) -> None:
    entries = rows_of(8)
    source = await nodes.full("source", entries)
    await nodes.full("target", entries)
    await nodes.open["target"].close()
    nodes.path("target").write_bytes(b"rust" * 5_000)
    target = nodes.history("target")
    target.skip_to(200, 9_999)  # the node's own snapshot
    await fed(target, {index: rows for index, rows in entries.items() if index > 200})
    assert target.gaps == [HistoryGap(1, 0, 200, 9_999)]
    await fetch(source, target)
    assert await content(target) == await content(source)
    assert len(list(nodes.path("target").parent.glob("history.sqlite.damaged-*"))) == 1


async def test_corrupt_chunks_are_fetched_again_from_a_peer(nodes: Nodes) -> None:
    entries = rows_of(10)
    source, target = await nodes.full("source", entries), await nodes.full("target", entries)
    before = await content(source)
    db = sqlite3.connect(nodes.path("target"))
    (count,) = db.execute("SELECT count(*) FROM chunk").fetchone()
    db.execute("UPDATE chunk SET rows = substr(rows, 2) WHERE id % 3 = 0")
    db.commit()
    db.close()
    target = await nodes.reopened("target")  # Clears the cache.
    await target.flushed(ENTRIES + 1)
    assert len(await target.list(limit=100_000)) < len(await source.list(limit=100_000))
    assert target.stats()["chunks_damaged"] == count // 3
    assert not target.is_complete
    await fetch(source, target)
    assert target.is_complete
    assert await content(target) == before
    assert nothing_is_twice(nodes.path("target"))


async def test_a_range_with_a_corrupt_chunk_is_not_served(nodes: Nodes) -> None:
    source = await nodes.full("source", rows_of(11))
    db = sqlite3.connect(nodes.path("source"))
    first, last = db.execute(
        "SELECT first_index, last_index FROM chunk ORDER BY id LIMIT 1"
    ).fetchone()
    db.execute("UPDATE chunk SET rows = substr(rows, 2) WHERE id = 1")
    db.commit()
    db.close()
    with pytest.raises(RangeMissingError, match="lacks log entry"):
        await source.exchange.next_message(SEAL, LogCursor(first), ENTRIES + 1, 0)
    assert [gap.entries for gap in source.gaps] == [(first, last)]
    assert await source.exchange.next_message(SEAL, LogCursor(last + 1), ENTRIES + 1, 0)


async def test_a_chunk_never_gets_the_number_of_one_that_was_dropped(nodes: Nodes) -> None:
    history = nodes.history("source", retention_ms=DAY_MS)
    history.add(1, lot([job(1, 1, finished_ms=nodes.clock.now_ms())]))
    await history.flushed(1)
    assert await history.lookup(1)  # The reader now caches the chunk by its id.
    nodes.clock.advance(2 * DAY_MS)
    tidy(history)
    assert history.stats()["pruned_chunks"] == 1
    later = job(2, 4, finished_ms=nodes.clock.now_ms())
    history.add(4, lot([later]))
    await history.flushed(4)
    assert await history.lookup(2) == later
    assert await history.lookup(1) is None


async def test_the_steps_of_functions_come_with_their_jobs(nodes: Nodes) -> None:
    source, rng = nodes.history("source"), random.Random(1)
    steps = {
        job_id: Function(job_id, (Record(b'"plan"', 0, rng.randbytes(400_000)),))
        for job_id in range(1, 8)
    }
    rows = lot([job(job_id, 5) for job_id in range(1, 10)])
    source.step_journals.add([(each.job, steps[each.job.id]) for each in rows[:7]], 1_000_000)
    source.add(5, rows)
    await source.flushed(5)
    target = nodes.history("target")
    await skipped_to(target, 5)
    assert await fetch(source, target) >= 3, "steps count towards the size of a piece"
    found = [await target.step_journals.find(job_id) for job_id in range(1, 10)]
    assert found == [*steps.values(), None, None]


def test_messages_of_earlier_releases_are_read() -> None:
    earlier = msgspec.msgpack.encode([1, 0, 2, 0, 0, 0, [], []])
    assert msgspec.msgpack.decode(earlier, type=TransferMessage).steps == []
