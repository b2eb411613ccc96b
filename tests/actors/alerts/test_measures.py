"""Tests the values that alerts measure."""

import pytest
from msgspec.structs import replace

from cluster.actors.alerts.anomaly_baselines import Baseline
from cluster.actors.alerts.watched_values import NOTIFY, QUEUE, AlertMeasurements, format_duration
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.machine.commands import RegisterWorker, SubmitJobs
from cluster.machine.state import State
from cluster.machine.stored.alerts.rows import Alert
from cluster.machine.stored.jobs.rows import JobGroup, JobSpec
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.projections.outcome_counts_for_alerts import OutcomeStats, OutcomeTracker
from tests.machine_driver import tell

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


def measured(measures: AlertMeasurements, alert: Alert) -> float:
    reading = measures.read(alert, alert.subject)
    assert reading is not None
    return reading.value


@pytest.mark.parametrize(("completed", "failed", "rate"), [(6, 4, 0.4), (0, 9, 0), (0, 0, 0)])
def test_a_failure_rate_needs_ten_jobs_within_its_window(
    record: OutcomeStats, ended: OutcomeTracker, completed: int, failed: int, rate: float
) -> None:
    record.add(60_000, 0, 50)
    record.add(120_000, completed, 0)
    record.add(120_001, 0, failed)
    measures = AlertMeasurements(State(), ReadyQueues(), ended, 660_000, 0)
    assert measured(measures, Alert("a", "failure_rate", 1, "queue", "mail", 600_000)) == rate


def test_a_slowdown_compares_the_jobs_of_its_window_with_their_baseline(
    record: OutcomeStats, ended: OutcomeTracker
) -> None:
    record.add(60_000, 10, 0, 900_000)
    record.add(120_000, 10, 10, 30_000)
    measures = AlertMeasurements(State(), ReadyQueues(), ended, 660_000, 0)
    slowdown = Alert("a", "slowdown", 2, "task", "send", 600_000)
    assert measures.read(slowdown, "send") is None
    measures.baselines = {("task", "send"): Baseline(99, 1, 1_000, 2_000)}
    assert measured(measures, slowdown) == 3
    assert measured(measures, replace(slowdown, watch="failure_spike")) == pytest.approx(50)
    assert measured(measures, replace(slowdown, subject="new")) == 0


@pytest.mark.parametrize(
    ("seen_ms", "recorded_ms", "seconds"),
    [
        (0, 0, 99),  # Without any success, the silence begins with the alert.
        (40_000, 0, 60),
        (40_000, 40_000, 60),
        (0, 40_000, 50),  # A new leader allows for a success that was not recorded yet.
    ],
)
def test_silence_counts_from_the_last_success(
    record: OutcomeStats, ended: OutcomeTracker, seen_ms: int, recorded_ms: int, seconds: int
) -> None:
    record.succeeded_ms = seen_ms
    alert = replace(ALERT, watch="silence", limit=60, changed_ms=1_000, succeeded_ms=recorded_ms)
    measures = AlertMeasurements(State(), ReadyQueues(), ended, 100_000, 0)
    assert measured(measures, alert) == seconds


@pytest.mark.parametrize(
    ("watch", "scope", "subject", "value"),
    [
        ("waiting", "", "", 5),
        ("waiting", "queue", "mail", 2),
        ("oldest", "", "", 50),
        ("oldest", "queue", "mail", 40),
        ("oldest", "queue", "empty", 0),
        ("workers", "", "", 3),
        ("workers", "queue", "mail", 2),
        ("workers", "queue", QUEUE, 0),
        ("workers", "task", "encode", 1),
        ("utilisation", "", "", 0.25),
        ("low_utilisation", "", "", 0.25),
    ],
)
def test_notifications_count_in_no_measure_of_queues_and_workers(
    ended: OutcomeTracker, watch: str, scope: str, subject: str, value: float
) -> None:
    state = State()
    lanes = [("mail", "send", 2), ("video", "encode", 3), (QUEUE, NOTIFY, 7)]
    for queue, task, count in lanes:
        tell(state, SubmitJobs([JobGroup(JobSpec(task, queue), [b"1"] * count)]))
    for queue, task, _ in [lanes[0], *lanes]:
        tell(state, RegisterWorker(WorkerSpec("w", 4, (queue,), (task,))))
    state.tables.queues["video"].running = state.tables.queues[QUEUE].running = 3
    state.tables.task_names[NOTIFY].running = 3
    state.tables.task_names[NOTIFY].ready = state.tables.queues[QUEUE].ready = 4
    measures = AlertMeasurements(state, ReadyQueues(), ended, 60_000, 0)
    measures.due_ms = {"mail": 20_000, "video": 10_000}
    assert measured(measures, Alert("a", watch, 1, scope, subject)) == value


def test_a_duration_is_shown_in_the_largest_unit_that_it_has_twice() -> None:
    shown = [format_duration(each) for each in (119, 120, 7_140, 7_200, 172_800)]
    assert shown == ["119 s", "2 min", "119 min", "2 h", "2 d"]
