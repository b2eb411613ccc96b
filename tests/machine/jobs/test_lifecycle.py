"""Tests the table of a job's state transitions, and that the manual shows the current table."""

import lifecycle_page

from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.lifecycle import LIFECYCLE, NAMES, REASON, STATUS, STATUSES


def test_the_page_shows_the_table() -> None:
    page = lifecycle_page.PAGE.read_text(encoding="utf-8")
    assert page.partition(lifecycle_page.HEADING)[2] == lifecycle_page.section(), (
        "run PYTHONPATH=. python tests/machine/lifecycle_page.py"
    )


def test_every_state_is_explained() -> None:
    assert set(NAMES.values()) == set(lifecycle_page.MEANING)


def test_no_transition_leaves_the_completed_state() -> None:
    left = {state for state, _ in LIFECYCLE if lifecycle.is_finished(state)}
    assert left == {lifecycle.FAILED, lifecycle.CANCELLED, lifecycle.SKIPPED}


def test_every_state_can_be_reached_and_every_live_one_ended() -> None:
    assert set(LIFECYCLE.values()) == set(STATUS)
    for state in STATUS:
        if not lifecycle.is_finished(state):
            assert lifecycle.is_finished(lifecycle.transitions("cancel")[state])


def test_users_see_a_reason_for_everything_pending() -> None:
    assert {s for s, status in STATUS.items() if status == "pending"} == set(REASON)
    assert set(STATUS.values()) == set(STATUSES)
