"""Tests that simultaneous incidents share one message, and that each firing gets a resolution."""

import msgspec
import pytest

from cluster.actors.alerts.incident_commands import (
    PlannedTransition,
    deletion_commands,
    transition_commands,
)
from cluster.machine.apply import apply
from cluster.machine.commands import Batch, Command
from cluster.machine.feature_level_support import HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.alerts.commands import SetAlert, SetChannel
from cluster.machine.stored.alerts.rows import Alert, AlertTransition, Channel

ALERT = Alert("full", "waiting", 1, "queue", "*", notify=("ops", "pager"))
SUBJECTS = [f"q{number}" for number in range(7)]


@pytest.fixture
def state() -> State:
    state = State()
    state.level = HIGHEST_LEVEL
    _book(
        state,
        SetChannel("ops", Channel("ops", "webhook")),
        SetChannel("pager", Channel("pager", "pagerduty")),
        SetAlert("full", ALERT),
    )
    return state


def _book(state: State, *commands: Command) -> None:
    apply(state, Batch(1, state.now_ms + 1, list(commands)))


def turn(state: State, to: AlertTransition, *subjects: str) -> list[str]:
    """Moves incidents to the state `to`. Returns the channel and incident key of each message."""
    find, before = state.tables.incidents.find, set(state.tables.jobs)
    _book(
        state,
        *transition_commands(
            state, ALERT, [PlannedTransition(s, find("full", s), to, "text") for s in subjects]
        ),
    )
    return _new(state, before)


def _new(state: State, before: set[int]) -> list[str]:
    rows = list(state.tables.incidents.rows())
    told = []
    for job_id in sorted(set(state.tables.jobs) - before):
        channel = msgspec.json.decode(state.tables.jobs[job_id].payload)["channel"]
        (row,) = (row for row in rows if job_id in row.job_ids)
        told.append(f"{channel} {row.key or row.id}")
    return told


def test_a_summary_is_resolved_with_its_last_incident(state: State) -> None:
    began = turn(state, "firing", *SUBJECTS)
    assert len(began) == 2
    assert turn(state, "over", *SUBJECTS[:3]) == []
    assert turn(state, "reminder", *SUBJECTS[3:]) == began
    assert turn(state, "over", *SUBJECTS[3:]) == began


def test_pagerduty_gets_one_resolution_per_separate_firing(state: State) -> None:
    began = [told for subject in SUBJECTS for told in turn(state, "firing", subject)]
    assert len(set(began)) == 2 * len(SUBJECTS)
    over = turn(state, "over", *SUBJECTS)
    assert {told for told in over if told.startswith("pager")} == {
        told for told in began if told.startswith("pager")
    }
    assert len([told for told in over if told.startswith("ops")]) == 1


def test_deleting_an_alert_resolves_only_its_pages(state: State) -> None:
    began, before = turn(state, "firing", "q0"), set(state.tables.jobs)
    turn(state, "pending", "q1")
    _book(state, *deletion_commands(state, ALERT), SetAlert("full"))
    assert _new(state, before) == [told for told in began if told.startswith("pager")]
