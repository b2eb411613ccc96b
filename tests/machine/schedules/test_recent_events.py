"""Tests how a schedule keeps its recent events."""

from types import SimpleNamespace

from cluster.machine.reducers.schedules.recent_history import record_event
from cluster.machine.state import State
from tests.machine_driver import apply_batch


def test_consecutive_ranges_of_missed_runs_add_up() -> None:
    state, row = State(), SimpleNamespace(id="nightly", events=None, skipped_count=0)
    effects = apply_batch(state).effects
    record_event(state, row, effects, "missed", nominal_ms=1_000, last_ms=3_000, count=3)
    record_event(state, row, effects, "missed", nominal_ms=4_000, last_ms=7_000, count=4)
    assert [(each.nominal_ms, each.last_ms, each.count) for each in row.events] == [(1000, 7000, 7)]
    assert row.skipped_count == 7
