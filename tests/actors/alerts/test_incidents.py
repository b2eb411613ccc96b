"""Tests that each state transition of an incident notifies once, even if it is proposed twice."""

import pytest
from msgspec.structs import replace

from cluster.actors.alerts.conditions_and_transitions import (
    REMINDER_MS,
    MetricReading,
    covers_subject,
    is_threshold_reached,
    next_transition,
)
from cluster.machine.apply import apply
from cluster.machine.base.command_results import DONE, Rejected
from cluster.machine.commands import Batch, Command
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.alerts.commands import MoveIncident, SetAlert
from cluster.machine.stored.alerts.rows import Alert, AlertTransition, Incident
from cluster.machine.stored.jobs.rows import JobGroup, JobSpec

ALERT = Alert("night", "failures", 1, "schedule", "report", quiet_ms=1_000)
MESSAGES = JobGroup(JobSpec("quorate.notify"), [b"{}"])


def _book(state: State, *commands: Command) -> list[object]:
    return list(apply(state, Batch(1, state.now_ms + 1, list(commands)))[0])


def _move(to: AlertTransition, moves: int) -> MoveIncident:
    return MoveIncident("night", "report", to, moves, "it failed", MESSAGES)


def test_a_repeated_transition_is_rejected_and_notifies_nobody() -> None:
    state = State()
    state.level = HIGHEST_LEVEL
    _book(state, SetAlert("night", ALERT))
    for place, to in enumerate(("firing", "reminder", "over")):
        said = _move(to, place)
        assert _book(state, said, said) == [DONE, Rejected.STALE_VERSION]
        assert len(state.tables.jobs) == place + 1
    (incident,) = state.tables.incidents.rows()
    assert len(incident.job_ids) == 3
    assert incident.over_ms
    assert _book(state, _move("over", 0)) == [Rejected.STALE_VERSION]


def test_a_pending_incident_that_ends_is_not_kept() -> None:
    state = State()
    state.level = HIGHEST_LEVEL
    _book(state, SetAlert("night", ALERT))
    assert _book(state, MoveIncident("night", "report", "pending", 0)) == [DONE]
    assert _book(state, MoveIncident("night", "report", "over", 1)) == [DONE]
    assert not len(state.tables.incidents)


def test_next_transition_of_an_incident() -> None:
    def turn(
        incident: Incident | None, reached: bool, now_ms: int, calm_ms: int = 0
    ) -> AlertTransition | None:
        return next_transition(
            ALERT, incident, reached=reached, clear_for_ms=calm_ms, now_ms=now_ms
        )

    firing = Incident(1, "night", "report", "", 5, 5, 5)
    assert turn(None, False, 9) is None
    assert turn(None, True, 9) == "firing"
    assert turn(firing, True, 9) is None
    assert turn(firing, True, REMINDER_MS + 5) == "reminder"
    assert turn(firing, False, 9, 999) is None  # still in the quiet period
    assert turn(firing, False, 9, 1_000) == "over"


def test_fewer_workers_than_the_limit() -> None:
    alert = Alert("crew", "workers", 2)
    assert [is_threshold_reached(alert, MetricReading(count, "")) for count in (1, 2, 3)] == [
        True,
        False,
        False,
    ]


@pytest.mark.parametrize(
    ("fired_ms", "notified_ms", "reached", "now_ms", "expected"),
    [
        (0, 0, True, 1_099, None),
        (0, 0, True, 1_100, "firing"),
        (0, 0, False, 101, "over"),  # An incident that has not fired has no quiet period.
        (1_100, 1_100, True, 1_099 + REMINDER_MS, None),
        (1_100, 1_100, True, 1_100 + REMINDER_MS, "reminder"),
        (1_100, 2 * REMINDER_MS, True, 3 * REMINDER_MS - 1, None),
        (1_100, 2 * REMINDER_MS, True, 3 * REMINDER_MS, "reminder"),
    ],
)
def test_an_incident_fires_after_its_duration_and_reminds_once_a_day(
    fired_ms: int, notified_ms: int, reached: bool, now_ms: int, expected: str | None
) -> None:
    alert = replace(ALERT, for_ms=1_000)
    assert next_transition(alert, None, reached=True, clear_for_ms=0, now_ms=100) == "pending"
    incident = Incident(1, "night", "report", "", 100, fired_ms, notified_ms)
    found = next_transition(alert, incident, reached=reached, clear_for_ms=0, now_ms=now_ms)
    assert found == expected


@pytest.mark.parametrize(
    ("pattern", "covered"),
    [
        ("*", ["red.a", "red.ab", "reddish"]),
        ("red.*", ["red.a", "red.ab"]),
        ("red.a", ["red.a"]),
        ("red*", []),
    ],
)
def test_the_subjects_that_an_alert_covers(pattern: str, covered: list[str]) -> None:
    alert = replace(ALERT, subject=pattern)
    assert [
        each for each in ("red.a", "red.ab", "reddish") if covers_subject(alert, each)
    ] == covered
