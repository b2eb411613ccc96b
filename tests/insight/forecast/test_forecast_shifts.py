"""Tests that forecasts expect the number of workers to follow its daily pattern."""

from pathlib import Path

import pytest

from cluster.history import pool_size_samples as crews
from cluster.history.hourly_and_daily_totals import DAY_MS, HOUR_MS
from cluster.history.pool_size_samples import WorkerCount, WorkerCountHistory
from cluster.history.sqlite_store import HistoryDatabase
from cluster.insight.forecast.forked_forecast_runner import (
    ForecastParameters,
    HistoryInput,
    compute_forecast,
)
from cluster.insight.forecast.worker_pools import PoolSizePredictor, RequestedSize
from cluster.machine.commands import RemoveWorker
from tests.insight.forecast.forecast_rig import NOW_MS, PAST, jobs, state_of, tell

ALL = ("*",)


def days(*evenings: int) -> list[WorkerCount]:
    """Returns worker counts for past days. Now is noon. Two workers run from 06:00, and `evenings`
    gives the number that stay after 18:00, starting with the most recent day."""
    found = []
    for day, stay in enumerate(evenings, 1):
        found += [
            WorkerCount(NOW_MS - DAY_MS * day - 6 * HOUR_MS, ALL, 2),
            WorkerCount(NOW_MS - DAY_MS * day + 6 * HOUR_MS, ALL, stay),
        ]
    return [*sorted(found), WorkerCount(NOW_MS - 6 * HOUR_MS, ALL, 2)]


def test_workers_come_and_go_as_on_the_last_two_days() -> None:
    shift = PoolSizePredictor(days(1, 1), NOW_MS).predict(ALL, 2, DAY_MS)
    assert shift == (((6 * HOUR_MS, 1), (18 * HOUR_MS, 2)), None)
    # Today there are twice as many workers, so the predicted counts are doubled.
    assert PoolSizePredictor(days(1, 1), NOW_MS).predict(ALL, 4, 12 * HOUR_MS).changes == (
        (6 * HOUR_MS, 2),
    )
    assert (
        PoolSizePredictor(days(0, 1), NOW_MS).predict(ALL, 2, 12 * HOUR_MS).uncertain_from_ms
        == 6 * HOUR_MS
    )
    assert PoolSizePredictor(days(0, 1)[-2:], NOW_MS).predict(ALL, 2, 12 * HOUR_MS) == ((), None)


def test_a_backlog_drains_later_if_workers_leave_in_the_evening() -> None:
    # 20 slots do 1,200 jobs in each of six hours, 10 slots half as many.
    def empty_h(past: HistoryInput, **more: object) -> float | None:
        state = state_of(jobs("mail", 8_400))
        question = ForecastParameters(12 * HOUR_MS)._replace(**more)
        (mail,) = compute_forecast(state, past, NOW_MS, question).queues
        assert bool(mail.unknown) == (past.worker_counts == days(0, 1))
        return None if mail.empty_ms is None else (mail.empty_ms - NOW_MS) / HOUR_MS

    assert empty_h(PAST) == pytest.approx(7, 0.02)
    assert empty_h(PAST._replace(worker_counts=days(1, 1))) == pytest.approx(8, 0.02)
    # The two days disagree, so no change is predicted.
    assert empty_h(PAST._replace(worker_counts=days(0, 1))) == pytest.approx(7, 0.02)
    told = empty_h(PAST._replace(worker_counts=days(1, 1)), wanted=(RequestedSize("", 2),))
    assert told == pytest.approx(7, 0.02)  # a requested pool size overrides the prediction


def test_absent_workers_are_expected_back_at_their_usual_time() -> None:
    state = state_of(jobs("mail", 1_200))
    for worker in [*state.tables.workers]:
        tell(state, RemoveWorker(worker))
    (mail,) = compute_forecast(state, PAST, NOW_MS, ForecastParameters(12 * HOUR_MS)).queues
    assert (mail.empty_ms, mail.held_by) == (None, "no_worker")
    night = [WorkerCount(each.at_ms, ALL, 2 - each.workers) for each in days(0, 0)]
    (mail,) = compute_forecast(
        state, PAST._replace(worker_counts=night), NOW_MS, ForecastParameters(12 * HOUR_MS)
    ).queues
    assert mail.empty_ms == pytest.approx(NOW_MS + 7 * HOUR_MS, abs=0.1 * HOUR_MS)


def test_counts_of_workers_are_kept_for_three_days(tmp_path: Path) -> None:
    past, store = WorkerCountHistory(), HistoryDatabase(tmp_path / "history.sqlite")
    for day in range(1, 8):
        past.add(day * DAY_MS, {("mail", "sms"): day, ("red.x",): 1} if day != 5 else {})
        with store.lock:
            past.write(store.db)
        past.on_committed()
    found = crews.read(store.db)
    assert [each.at_ms // DAY_MS for each in found] == [3, 3, 4, 4, 5, 6, 6, 7, 7]
    assert found[4:6] == [(5 * DAY_MS, (), 0), (6 * DAY_MS, ("mail", "sms"), 6)]
    crews.erase_tenant(store.db, ("red.", "red/"))
    assert {each.queues for each in crews.read(store.db)} == {("mail", "sms"), ()}
    store.close()
