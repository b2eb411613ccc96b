"""Tests how an alert measures streaks of consecutive job failures."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from cluster.actors.alerts.watched_values import AlertMeasurements
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.machine.alerts.table import Alert
from cluster.machine.state import State
from cluster.projections.outcome_counts_for_alerts import OutcomeStats, OutcomeTracker

ALERT = Alert("mail", "failures", 1, "queue", "mail")


@pytest.fixture
def record() -> OutcomeStats:
    return OutcomeStats()


@pytest.fixture
def ended(record: OutcomeStats, monkeypatch: pytest.MonkeyPatch) -> OutcomeTracker:
    outcomes = OutcomeTracker(State)
    monkeypatch.setattr(outcomes, "find", lambda subject: record)
    return outcomes


def _row(ended: OutcomeTracker, alert: Alert, before_ms: int) -> float:
    measures = AlertMeasurements(State(), ReadyQueues(), ended, 60_000, before_ms)
    reading = measures.read(alert, "mail")
    assert reading is not None
    return reading.value


def test_a_success_between_two_checks_hides_no_failures(
    record: OutcomeStats, ended: OutcomeTracker
) -> None:
    record.add(10_000, 0, 2)
    record.add(11_000, 0, 1)
    record.add(12_000, 1, 0)
    record.add(13_000, 5, 1)  # the order is unknown, so only a streak of one is certain
    assert _row(ended, ALERT, before_ms=9_000) == 3
    assert _row(ended, ALERT, before_ms=12_500) == 1
    assert _row(ended, ALERT, before_ms=14_000) == 0


def test_a_success_resets_an_alert_with_a_duration(
    record: OutcomeStats, ended: OutcomeTracker
) -> None:
    record.add(10_000, 0, 2)
    lasting = replace(ALERT, for_ms=60_000)
    assert _row(ended, lasting, before_ms=9_000) == 2
    record.add(12_000, 1, 0)
    assert _row(ended, lasting, before_ms=9_000) == 0


def test_the_longest_streak_survives_many_short_ones(record: OutcomeStats) -> None:
    record.add(1_000, 0, 7)
    for at_ms in range(2_000, 4_000, 10):
        record.add(at_ms, 1, 0)
        record.add(at_ms, 0, 1)
    assert record.longest_streak(1_500) == 7
    assert record.longest_streak(3_000) == 1
