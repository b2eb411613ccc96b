"""Retention by queue and outcome, the disk budget, and pruning on a disk that is really full."""

import asyncio
import random
import shutil
import sqlite3
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from chaos.live.testbed import NotPossibleError, _small_disk
from cluster.backup import BackupError
from cluster.backup.job_history_backup import FrozenHistory
from cluster.clock import ManualClock
from cluster.history import History, HistoryError, background_writer, pruning_and_merging
from cluster.history.retention.file_space import BALLAST_BYTES, allocated_bytes, ballast_of
from cluster.history.retention.policy import DAY_MS, Retention
from cluster.history.retention.startup import prepare_file
from cluster.history.transfer.gaps import LogCursor
from cluster.history.transfer.transfer_message import TransferCodec
from cluster.settings import Settings, SettingsError
from cluster.settings.retention_rules import parse_rule
from cluster.startup.consensus_settings import budgets_of
from cluster.vitals.budgets import MIB, Budgets, DiskUse
from cluster.vitals.memory import MemoryLimit
from tests.history.history_rig import job, lot, tidy

NOW_MS, MINUTE_MS = 1_000 * DAY_MS, 60_000


class Site:
    """A history whose maintenance runs only in `prune`."""

    def __init__(self, folder: Path) -> None:
        self.path, self.clock = folder / "history.sqlite", ManualClock(NOW_MS)
        self.retention, self.index, self.last_id = Retention(30 * DAY_MS), 0, 0
        self.open()

    def open(self) -> None:
        self.history = History.open(self.path, 0, self.clock)
        self.history.retain(self.retention)

    async def finish(self, *rows: tuple[int, str], **fields: Any) -> None:
        self.index += 1
        self.clock.advance(MINUTE_MS)
        noise, fields["finished_ms"] = random.Random(self.index).randbytes, self.clock.now_ms()
        jobs = [job(i, self.index, status, payload=noise(16_384), **fields) for i, status in rows]
        self.history.add(self.index, lot(jobs))
        await self.history.flushed(self.index)

    async def fill(self, mib: int, failing: int = 8, **fields: Any) -> None:
        """Finish jobs in chunks of 16. Those whose id is a multiple of `failing` fail."""
        for _ in range(4 * mib):
            ids, self.last_id = range(self.last_id + 1, self.last_id + 17), self.last_id + 16
            await self.finish(
                *[(i, "completed" if i % failing else "failed") for i in ids], **fields
            )

    def burst(self, mib: int) -> None:
        """Finish jobs of 64 KiB in one log entry, without waiting for the writer."""
        self.index += 1
        self.clock.advance(MINUTE_MS)
        noise, now_ms = random.Random(self.index).randbytes, self.clock.now_ms()
        ids = range(self.last_id + 1, self.last_id + 16 * mib + 1)
        jobs = [job(i, self.index, payload=noise(65_536), finished_ms=now_ms) for i in ids]
        self.history.add(self.index, lot(jobs))
        self.last_id = ids[-1]

    def sizes_at_commits(self) -> list[float]:
        sizes: list[float] = []
        self.history._writer_store.db.set_trace_callback(
            lambda sql: sizes.append(self.mib()) if sql == "COMMIT" else None
        )
        return sizes

    def prune(self, budget_mib: int = 0, **changes: Any) -> None:
        self.retention = replace(self.retention, **changes)
        if budget_mib:
            self.retention.budgets.disk = DiskUse(volume=1, free=budget_mib * MIB)
        self.history.retain(self.retention)
        self.clock.advance(MINUTE_MS)
        tidy(self.history)

    async def ids(self, status: str | None = None, **filters: Any) -> list[int]:
        return sorted(row.job_id for row in await self.history.list(status, limit=9_999, **filters))

    def mib(self) -> float:
        return self.history.pruner.space.total_bytes() / MIB

    def sql(self, statement: str) -> Any:
        with closing(sqlite3.connect(self.path)) as db:
            return db.execute(statement).fetchone()[0]

    async def close_as_earlier_release(self) -> None:
        await self.history.close()
        with closing(sqlite3.connect(self.path)) as db:
            db.executescript(
                "ALTER TABLE progress DROP COLUMN successes_dropped_ms;"
                "ALTER TABLE progress DROP COLUMN failures_dropped_ms; DROP TABLE past_crew;"
                "PRAGMA auto_vacuum = NONE; VACUUM"
            )


@pytest.fixture(autouse=True)
def no_maintenance_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pruning_and_merging.HistoryMaintenance, "start", lambda self: None)


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    yield (opened := Site(tmp_path))
    await opened.history.close()


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[Path]:
    with ExitStack() as stack:
        try:
            stack.enter_context(_small_disk(tmp_path / "volume", 64))
        except NotPossibleError as error:
            pytest.skip(str(error))
        yield tmp_path / "volume"


def fill_up(folder: Path) -> None:
    with suppress(OSError), (folder / "other").open("ab", buffering=0) as file:
        for _ in range(100):
            file.write(bytes(MIB))
    assert shutil.disk_usage(folder).free == 0


async def test_within_the_budget_nothing_goes_early(site: Site) -> None:
    await site.fill(4)
    site.prune(16)
    assert await site.ids() == [*range(1, 257)]
    assert not site.history.warnings()


async def test_a_changed_rule_also_covers_jobs_that_were_already_examined(site: Site) -> None:
    await site.fill(1)
    site.clock.advance(DAY_MS)
    site.prune(rules=(parse_rule("other:completed=1h"),))
    assert len(await site.ids("completed")) == 56
    site.prune(rules=(parse_rule("*:completed=1h"),))
    assert await site.ids() == [*range(8, 65, 8)]


async def test_the_kept_log_goes_first_then_old_successes_then_failures(site: Site) -> None:
    kept_log = site.path.parent / "past" / f"{1:016d}-{1:020d}.seg"
    kept_log.parent.mkdir()
    kept_log.write_bytes(b"log")
    await site.fill(16, failing=4)
    site.prune(8)
    completed = await site.ids("completed")
    assert not kept_log.exists()
    assert 7 < site.mib() <= 8
    assert await site.ids("failed") == [*range(4, 1025, 4)]
    assert completed == [i for i in range(completed[0], 1025) if i % 4]
    assert site.history.retention_reached_ms() == ((65 - completed[0] // 16) * MINUTE_MS, 0)
    assert "minutes for successful jobs and the full retention" in site.history.warnings()[0].text

    site.prune(3)
    failed = await site.ids("failed")
    assert site.mib() <= 3
    assert failed[0] > 4
    assert failed == [*range(failed[0], 1025, 4)]
    assert 1023 in await site.ids("completed"), "callers can still read the newest results"
    totals = await site.history.totals(DAY_MS, 0, "task")
    assert sum(each.jobs for each in totals.values()) == 1024

    await site.history.close()
    site.open()
    assert site.history.is_complete
    assert all(site.history.retention_reached_ms())
    site.clock.advance(30 * DAY_MS)
    assert not site.history.warnings()


@pytest.mark.parametrize("bursts", [[2] * 24, [48]], ids=["steady", "backlog"])
async def test_the_writer_keeps_the_budget_without_maintenance(
    site: Site, bursts: list[int]
) -> None:
    site.prune(8)
    sizes = site.sizes_at_commits()
    for mib in bursts:
        site.burst(mib)
        await site.history.flushed(site.index)
    assert max(*sizes, site.mib()) < 8 + 24
    assert await site.history.lookup(site.last_id)
    site.prune()
    totals = await site.history.totals(DAY_MS, 0, "task")
    assert sum(each.jobs for each in totals.values()) == site.last_id


async def test_failures_stay_while_new_successes_keep_the_history_at_its_budget(site: Site) -> None:
    await site.fill(8)
    failed = await site.ids("failed")
    site.retention.budgets.disk = DiskUse(volume=1, free=6 * MIB)
    for _ in range(40):  # Pruning never catches up, so its pass does not end.
        site.burst(2)
        await site.history.flushed(site.index)
        site.history._maintenance.step()
    assert await site.ids("failed") == failed


async def test_fetched_jobs_keep_the_budget_without_maintenance(site: Site, tmp_path: Path) -> None:
    await site.fill(30)
    new, codec, start = Site(tmp_path / "new"), TransferCodec("c", None), LogCursor(1)
    new.prune(4)
    new.history.skip_to(site.index, site.clock.now_ms())
    await new.history.flushed(site.index)
    while new.history.gaps:
        message = b"".join(await site.history.exchange.next_message(codec, start, site.index, 0))
        start = (await new.history.exchange.store_message(codec, start, message)).end
        assert new.mib() < 4 + 20
    await new.history.close()


@pytest.mark.counts_work
@pytest.mark.real
async def test_jobs_that_do_not_fit_in_memory_are_fetched_later(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.burst(12)
    await site.history.flushed(site.index)
    site.retention.budgets.memory_limit = 16 * MIB
    site.retention.budgets.disk = DiskUse(volume=1, free=MIB)
    maintenance, is_waiting = site.history._maintenance, threading.Event()
    make_room = maintenance.make_room

    def signal_and_make_room() -> None:
        is_waiting.set()
        make_room()

    monkeypatch.setattr(maintenance, "make_room", signal_and_make_room)
    with maintenance.reader.lock:  # A step of maintenance that does not end.
        site.burst(1)
        assert await asyncio.to_thread(is_waiting.wait, 60)
        for _ in range(8):
            site.burst(1)
        assert site.history.stats()["rows_buffered"] == 4 * 16
        assert not site.history.is_complete
        site.retention.budgets.disk = DiskUse()
    with pytest.raises(HistoryError, match="lacks jobs since log index 6"):
        await site.history.flushed(site.index)
    site.history.fetch_dropped(site.clock.now_ms())
    with pytest.raises(HistoryError, match="is fetching"):
        await site.history.flushed(site.index)

    peer, codec, start = Site(tmp_path / "peer"), TransferCodec("c", None), LogCursor(6)
    for mib in (12, *[1] * 9):
        peer.burst(mib)
    await peer.history.flushed(peer.index)
    while site.history.gaps:
        message = b"".join(await peer.history.exchange.next_message(codec, start, site.index, 0))
        start = (await site.history.exchange.store_message(codec, start, message)).end
    await peer.history.close()
    await site.history.flushed(site.index)
    assert await site.ids() == [*range(1, site.last_id + 1)]


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize("hangs", [False, True])
async def test_a_slow_writer_holds_new_rows_back_for_a_limited_time(
    site: Site, hangs: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background_writer, "LAG_SECONDS_MAX", 0 if hangs else 600)
    site.retention.budgets.memory_limit = 64 * MIB
    lags, is_writing, may_write = [], threading.Event(), threading.Event()
    site.history.on_lag = lags.append
    monkeypatch.setattr(
        site.history._maintenance, "has_room", lambda: is_writing.set() or may_write.wait(60)
    )
    site.burst(1)
    assert await asyncio.to_thread(is_writing.wait, 60)
    site.burst(1)
    assert not lags
    site.burst(4)
    site.burst(1)
    assert [each.done() for each in lags] == [False]
    if not hangs:
        may_write.set()
    await asyncio.wait(lags)
    may_write.set()
    await site.history.flushed(site.index)
    assert await site.ids() == [*range(1, site.last_id + 1)]


async def test_a_backlog_that_was_partly_written_is_replayed_once(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = iter([True])  # Asking for the second part fails.
    monkeypatch.setattr(site.history._maintenance, "has_room", lambda: next(answers))
    site.burst(6)
    await site.history.close()
    assert site.sql("SELECT sum(jobs) FROM chunk") == 48
    assert site.sql("SELECT complete_to FROM progress") == 0
    site.index = site.last_id = 0
    site.open()
    site.burst(6)
    await site.history.flushed(1)
    assert site.sql("SELECT sum(jobs) FROM chunk") == 96


def retain_by_settings(site: Site, **settings: Any) -> None:
    site.retention = Retention.of(Settings(**settings), Budgets(), lambda tag: False)


@pytest.mark.parametrize(("when_full", "kept"), [(None, True), ("drop", False)])
async def test_jobs_that_are_kept_forever_go_only_if_the_operator_says_so(
    site: Site, when_full: str | None, kept: bool
) -> None:
    rules = ("billing:*=forever",)
    retain_by_settings(site, history_retention_rules=rules, history_when_full=when_full)
    await site.fill(2, queue="billing")
    await site.fill(8)
    site.prune(6)
    assert (len(await site.ids(queue="billing")) == 128) == kept
    assert site.last_id in await site.ids() and site.mib() <= 6
    assert not site.retention.budgets.is_history_full
    assert not kept or site.history.retention_cutoff_ms() == 0, "gaps in them are still fetched"


async def test_kept_jobs_that_fill_the_budget_stop_new_work_until_it_grows(site: Site) -> None:
    retain_by_settings(site, history_retention_rules=("billing:*=forever",))
    await site.fill(4, queue="billing")
    await site.fill(1)
    site.prune(2)
    assert await site.ids() == [*range(1, 257)]
    assert site.retention.budgets.is_history_full
    await site.fill(12, queue="billing")  # Accepted jobs are still recorded.
    assert len(await site.ids()) == 1024
    site.prune(64)
    assert not site.retention.budgets.is_history_full


async def test_a_history_that_keeps_everything_forever_never_yields(site: Site) -> None:
    retain_by_settings(site, history_retention_days=0)
    await site.fill(4)
    site.prune(1)
    assert len(await site.ids()) == 256
    assert not budgets_of(Settings(history_retention_days=0), MemoryLimit()).history_yields
    assert budgets_of(Settings(), MemoryLimit()).history_yields


async def test_a_node_that_refuses_instead_drops_nothing(site: Site) -> None:
    await site.fill(4)
    site.prune(1, drops_for_space=False)
    assert len(await site.ids()) == 256


async def test_a_backup_reads_the_same_bytes_twice_while_jobs_finish_and_expire(site: Site) -> None:
    await site.fill(2)
    with closing(FrozenHistory(site.history, site.index)) as frozen:
        first = [*frozen.stored_chunks()]
        await site.fill(1)
        site.prune(default_ms=MINUTE_MS)
        assert len(await site.ids()) <= 16
        assert [*frozen.stored_chunks()] == first


async def test_a_backup_may_exceed_the_budget_a_little_and_then_gives_way(site: Site) -> None:
    await site.fill(4)
    assert site.history.pruner.space.checkpoint()
    budgets = site.retention.budgets
    budgets.disk = DiskUse(volume=60 * MIB, free=5 * MIB)
    frozen = FrozenHistory(site.history, site.index)
    await site.fill(2)
    site.prune()
    assert len(await site.ids()) == 384 and [*frozen.stored_chunks()]
    await site.fill(3)
    site.prune()
    assert site.mib() < 6
    with pytest.raises(BackupError, match="needed the disk space"):
        [*frozen.stored_chunks()]


async def test_the_floor_is_for_jobs_and_not_for_the_ballast(site: Site) -> None:
    await site.fill(10)
    ballast_of(site.path).write_bytes(b"x" * BALLAST_BYTES)
    site.retention.budgets.disk = DiskUse(volume=16 * 8 * MIB)  # The floor is 8 MiB.
    site.prune()
    ids = await site.ids()
    assert 7.5 * 64 < len(ids) < 9 * 64 and ids[-1] == site.last_id


async def test_merging_and_counting_wait_while_the_memory_is_short(site: Site) -> None:
    await site.fill(1)
    for is_short in (True, False):
        site.retention.budgets.is_memory_short = is_short
        site.prune()
        assert (site.sql("SELECT counted_to FROM progress") == 0) == is_short


async def test_the_history_stays_within_its_size_limit(site: Site) -> None:
    await site.fill(4)
    site.prune(100, budgets=Budgets(history_bytes_max=2 * MIB))
    assert 1 < site.mib() <= 2


@pytest.mark.parametrize(("others", "history"), [(0, 85), (60, 25), (90, 5)])
def test_the_history_leaves_a_share_of_the_volume_free(others: int, history: int) -> None:
    budgets, gib = budgets_of(Settings(), MemoryLimit()), 1024 * MIB
    budgets.disk = DiskUse(volume=100 * gib, free=(100 - others) * gib, reserve=gib)
    assert budgets.history_bytes == budgets.kept_log_bytes == history * gib


async def test_a_dropped_success_does_not_uncover_an_earlier_failure(site: Site) -> None:
    await site.finish((9_000, "failed"), (9_001, "failed"))
    await site.finish((9_000, "completed"))
    await site.fill(4)
    site.prune(2)
    assert await site.history.lookup(9_000) is None
    assert await site.history.lookup(9_001) is not None


@pytest.mark.parametrize("cause", ["space", "rule", "age"])
async def test_results_stay_while_a_workflow_needs_them(site: Site, cause: str) -> None:
    needed = {"workflow:1/each"}
    await site.finish((9_000, "completed"), tags=("workflow:1/each",))
    await site.finish((9_001, "completed"), tags=("workflow:2/each",))
    rules = (parse_rule("*:completed=1m"),) if cause == "rule" else ()
    for expected in ([9_000], []):
        await site.fill(3)
        site.clock.advance(31 * DAY_MS * (cause == "age"))
        site.prune(2 * (cause == "space"), rules=rules, is_needed=needed.__contains__)
        assert [each for each in await site.ids() if each >= 9_000] == expected
        needed.clear()


async def test_retention_differs_by_queue_and_outcome(site: Site) -> None:
    rules = ("audit:*=forever", "mail-*:completed=2h", "*:failed=90d")
    for first, queue in ((1, "audit"), (3, "mail-eu"), (5, "other")):
        await site.finish((first, "completed"), (first + 1, "failed"), queue=queue)
    for days, kept in ((0, "123456"), (1, "12456"), (30, "1246"), (60, "12")):
        site.clock.advance(days * DAY_MS)
        site.prune(rules=tuple(map(parse_rule, rules)))
        assert await site.ids() == [*map(int, kept)]
    assert not site.history.warnings()


@pytest.mark.parametrize(
    "rule", ["a=1d", "a:done=1d", "a:*=7", "a:*=0s", "a:*=nan", "a:*=", ":*=1d"]
)
def test_a_bad_rule_is_refused(rule: str) -> None:
    with pytest.raises(SettingsError, match="history_retention_rules has"):
        Settings.load(["--history-retention-rules", f"*:failed=9d,{rule}"], {})


async def test_a_new_member_learns_what_its_source_dropped(site: Site, tmp_path: Path) -> None:
    await site.fill(4, failing=2)
    site.prune(1)
    assert site.history.retention_cutoff_ms() > NOW_MS, "these jobs would not be fetched again"
    new, codec, start = Site(tmp_path / "new"), TransferCodec("c", None), LogCursor(1)
    new.history.skip_to(site.index, site.clock.now_ms())
    await new.history.flushed(site.index)
    while new.history.gaps:
        message = b"".join(await site.history.exchange.next_message(codec, start, site.index, 0))
        start = (await new.history.exchange.store_message(codec, start, message)).end
    new.prune()
    assert new.history.pruner.dropped == site.history.pruner.dropped
    await new.history.close()


@pytest.mark.parametrize("file", ["new", "old", "converted"])
async def test_expired_jobs_return_their_space(site: Site, file: str) -> None:
    await site.fill(8)
    site.clock.advance(20 * DAY_MS)
    await site.fill(1)
    if file != "new":
        await site.close_as_earlier_release()
        if file == "converted":
            prepare_file(site.path, site.retention, NOW_MS)
        site.open()
    assert len(await site.ids()) == 576
    site.prune(default_ms=2 * DAY_MS)
    assert allocated_bytes(site.path) < 2.5 * MIB
    assert (site.path.stat().st_size < 2.5 * MIB) == (file != "old")
    await site.fill(2)
    assert await site.ids() == [*range(513, 705)]
    assert (site.sql("PRAGMA integrity_check"), site.sql("PRAGMA user_version")) == ("ok", 3)


@pytest.mark.real
async def test_a_running_history_frees_a_full_disk(volume: Path) -> None:
    site = Site(volume)
    await site.fill(22)
    site.prune()
    await site.fill(3)
    fill_up(volume)
    site.retention = replace(site.retention, budgets=Budgets(folder=volume))
    site.prune()
    assert shutil.disk_usage(volume).free > 25 * MIB
    assert site.last_id - 1 in await site.ids()
    assert site.sql("PRAGMA integrity_check") == "ok"
    await site.history.close()


@pytest.mark.real
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_lower_retention_frees_a_full_disk_of_a_history_that_never_drops(
    volume: Path, restarts: bool
) -> None:
    site = Site(volume)
    await site.fill(20)
    site.clock.advance(20 * DAY_MS)
    await site.fill(3)
    if restarts:
        await site.history.close()
    fill_up(volume)
    site.retention = Retention(DAY_MS, budgets=Budgets(folder=volume), drops_for_space=False)
    if restarts:
        prepare_file(site.path, site.retention, site.clock.now_ms())
        site.open()
    site.prune()
    site.prune()
    assert shutil.disk_usage(volume).free > 15 * MIB
    assert await site.ids() == [*range(20 * 64 + 1, site.last_id + 1)]
    await site.history.close()


@pytest.mark.real
@pytest.mark.parametrize("log_mib", [0, 3])
@pytest.mark.parametrize("thread", ["writer", "maintenance"])
async def test_a_running_history_frees_a_full_disk_without_ballast(
    volume: Path, log_mib: int, thread: str
) -> None:
    site = Site(volume)
    await site.fill(20)
    assert site.history.pruner.space.checkpoint()
    await site.fill(log_mib)  # The file has no room for these pages of its write-ahead log.
    await site.history.exchange.progress_and_gaps()
    fill_up(volume)
    site.retention = replace(site.retention, budgets=Budgets(folder=volume))
    site.history.retain(site.retention)
    if thread == "maintenance":
        site.prune()
    await asyncio.wait_for(site.fill(1), 60)
    site.prune()
    assert shutil.disk_usage(volume).free > 12 * MIB
    assert site.last_id - 1 in await site.ids()
    assert await site.history.totals(DAY_MS, 0, "task")
    assert (await site.history.exchange.progress_and_gaps()).complete_to == site.index
    assert site.sql("PRAGMA integrity_check") == "ok"
    await site.history.close()


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize("was_killed", [False, True])
async def test_the_file_of_an_earlier_release_starts_on_a_full_disk(
    site: Site, volume: Path, was_killed: bool
) -> None:
    await site.fill(24, failing=16)
    await site.close_as_earlier_release()
    if was_killed:  # Its write-ahead log has pages for which the file has no room.
        site.open()
        await site.fill(2, failing=16)
    for file in site.path.parent.glob("history.*"):
        shutil.copy(file, volume)
    await site.history.close()
    fill_up(volume)
    site.path = volume / site.path.name
    budgets = Budgets(folder=volume)
    budgets.disk = DiskUse(volume=1, free=8 * MIB)
    budgets.measure = lambda: budgets.disk  # type: ignore[method-assign]
    prepare_file(site.path, Retention(30 * DAY_MS, budgets=budgets), site.clock.now_ms())
    site.open()
    assert shutil.disk_usage(volume).free > 8 * MIB
    assert {*range(32, site.last_id + 1, 16)} <= {*await site.ids("failed")}
    assert site.sql("PRAGMA integrity_check") == "ok"
    assert site.history.warnings()
