"""Alerts on run times and failure rates that are unusual, and on lost workers."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from cluster.actors.alerts import anomaly_baselines
from cluster.actors.alerts import evaluator as watch
from cluster.actors.alerts.anomaly_baselines import Baseline, baselines_of, read_buckets
from cluster.actors.alerts.watched_values import NOTIFY, AlertMeasurements
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.history.hourly_and_daily_totals import (
    DAY_MS,
    HOUR_MS,
    JobTotals,
    TotalsKey,
    histogram_of,
    write_totals,
)
from cluster.history.sqlite_store import HistoryDatabase
from cluster.machine.commands import Command, RegisterWorker, RemoveWorker
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.alerts.commands import SetAlert
from cluster.machine.stored.alerts.rows import Alert
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.projections.outcome_counts_for_alerts import TENANT_TASK, OutcomeTracker
from quorate import Client, Scheduler, Worker
from quorate.testing import local_node
from tests.machine_driver import apply_batch

USUAL = Baseline(completed=990, failed=10, mean_ms=2_000, p99_ms=9_000)


@pytest.mark.parametrize(
    ("usual", "jobs", "each_ms", "factor"),
    [
        (USUAL, 50, 6_000, 3),
        (USUAL, 1, 8_000, 0),  # One job in a hundred is that slow anyway.
        (USUAL, 1, 20_000, 10),
        (USUAL, 9, 9_000, 0),
        (USUAL, 10, 6_000, 3),
        (USUAL, 0, 0, 0),
        (USUAL._replace(completed=5), 50, 6_000, 3),
        (USUAL._replace(completed=4), 50, 6_000, 0),
        (Baseline(1_000, 0, 2, 5), 50, 20, 0.2),  # Milliseconds are noise.
    ],
)
def test_slowdown(usual: Baseline, jobs: int, each_ms: int, factor: float) -> None:
    assert usual.slowdown(jobs, jobs * each_ms) == pytest.approx(factor)


@pytest.mark.parametrize(
    ("usual", "completed", "failed", "factor"),
    [
        (USUAL, 90, 10, 10),
        (USUAL, 6, 4, 0),
        (USUAL, 985, 15, 0),  # Ten are expected, so fifteen are chance.
        (Baseline(1_000, 0), 990, 10, 10),
        (Baseline(500, 500), 40, 60, 0),
        (Baseline(19, 0), 0, 100, 0),
        (Baseline(19, 1), 0, 100, 20),
        (USUAL, 5, 5, 50),
        (USUAL, 981, 19, 0),
        (USUAL, 980, 20, 2),  # Just beyond three standard deviations.
    ],
)
def test_failure_spike(usual: Baseline, completed: int, failed: int, factor: float) -> None:
    assert usual.failure_spike(completed, failed) == pytest.approx(factor)


def test_the_baseline_counts_each_hour_once_and_omits_the_anomaly(tmp_path: Path) -> None:
    store, now_ms = HistoryDatabase(tmp_path / "history.sqlite"), 40 * DAY_MS + HOUR_MS // 2
    sums = {}
    for hours in range(20 * 24):
        each_ms = 60_000 if hours < 2 else 1_000
        total = JobTotals(1, 1, each_ms, 0, each_ms, histogram_of([each_ms]))
        for status in ("completed", "failed", "cancelled"):
            sums[40 * DAY_MS - hours * HOUR_MS, TotalsKey("task", "red.q", "t", status)] = total
    write_totals(store.db, 0, 1, sums, [])
    found = baselines_of(read_buckets(store, now_ms))
    assert found["task", "t"][:3] == (14 * 24 - 1, 14 * 24 - 1, 1_000)
    assert found["task", "t"] == found[TENANT_TASK, "red.t"] == found["queue", "red.q"]


async def test_a_node_alerts_on_a_slow_task_and_a_failing_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usual = {("task", name): Baseline(1_000, 0, 1, 1) for name in ("slow", "broken")}
    monkeypatch.setattr(watch, "CHECK_INTERVAL_S", 0.05)
    monkeypatch.setattr(anomaly_baselines, "baselines_of", lambda buckets: usual)
    app = Scheduler(name="shop")

    @app.task(name="slow")
    async def slow() -> None:
        await asyncio.sleep(0.25)

    @app.task(name="broken", max_retries=0)
    async def broken() -> None:
        raise RuntimeError("no")

    async with local_node(tmp_path) as url, Client(url) as client, Worker(app, nodes=url):
        await client.upgrade()
        await client.alerts.set("slower", "slowdown", 2, task="*")
        await client.alerts.set("failing", "failure_spike", 5, task="*")
        await asyncio.gather(*map(client.submit, ["slow", *["broken"] * 5]))
        while len(found := [each async for each in client.alerts.incidents()]) < 2:
            pass  # Each response takes a moment.
    texts = {(each.alert, each.subject): each.text for each in found}
    assert texts["failing", "broken"] == "5 of 5 jobs failed in 10 min; usually 0.0 % fail"
    assert texts["slower", "slow"].endswith("on average; the usual run time is 1 ms")


class Fleet:
    """A state in which workers join and leave. Each batch advances the time by one second."""

    def __init__(self) -> None:
        self.state = State()
        self.state.level = HIGHEST_LEVEL
        self.ended = OutcomeTracker(lambda: self.state)
        self.tell(SetAlert("a", Alert("a", "workers_lost", 0.3)))

    def tell(self, *commands: Command) -> list[Any]:
        results, effects = apply_batch(
            self.state, *commands, now_ms=self.state.now_ms + 1_000, check=False
        )
        self.ended.feed(effects)
        return list(results)

    def start(self, count: int, queue: str = "q", task: str = "t") -> list[int]:
        joined = self.tell(*[RegisterWorker(WorkerSpec("w", 1, (queue,), (task,)))] * count)
        return [each.worker_id for each in joined]

    def end(self, ids: list[int], *, lost: bool = True) -> None:
        for worker_id in ids:
            self.tell(RemoveWorker(worker_id, lost))

    def share(self, scope: str = "", subject: str = "", later_ms: int = 0) -> float:
        measures = AlertMeasurements(
            self.state, ReadyQueues(), self.ended, self.state.now_ms + later_ms, 0
        )
        reading = measures.read(Alert("a", "workers_lost", 0.3, scope, subject, 600_000), subject)
        assert reading is not None
        return reading.value


def test_replacements_and_clean_shutdowns_do_not_change_the_share_of_lost_workers() -> None:
    fleet = Fleet()
    ids = fleet.start(10)
    fleet.end(ids[:4])
    assert fleet.share() == 0.4
    fleet.start(4)
    fleet.end(ids[4:], lost=False)
    assert fleet.share() == 0.4
    assert fleet.share(later_ms=600_000) == 0


def test_a_worker_in_a_crash_loop_counts_once_and_hides_no_later_loss() -> None:
    fleet = Fleet()
    fleet.start(9)
    for _ in range(20):
        fleet.end(fleet.start(1))
    assert fleet.share() == 0.1
    fleet.end(fleet.start(9))
    assert fleet.share() == 0.5


def test_only_the_watched_workers_count() -> None:
    fleet = Fleet()
    fleet.start(3)
    fleet.end(fleet.start(1, "video", "encode") + fleet.start(1, "quorate", NOTIFY))
    assert fleet.share() == 0.25
    assert fleet.share("queue", "video") == fleet.share("task", "encode") == 1
    assert fleet.share("queue", "q") == 0
