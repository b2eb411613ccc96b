"""Tests a schedule's `accounted_ms`. Every occurrence up to that time was launched or recorded,
none of them is reported again, and none before the next occurrence is lost."""

from msgspec.structs import replace

from cluster.machine import invariants
from cluster.machine.apply import apply
from cluster.machine.base.command_results import Rejected, Result, ScheduleSaved
from cluster.machine.base.schedule_timing_types import MissedRange, TimingPlan, Trigger
from cluster.machine.commands import (
    Batch,
    Command,
    FireSchedule,
    PauseSchedule,
    PutSchedule,
    RaiseLevel,
    ResumeSchedule,
)
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import BASE_LEVEL, HIGHEST_LEVEL
from cluster.machine.state import State
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.machine.stored.schedules.rows import ScheduleRow

PLAN = TimingPlan((Trigger(every_ms=1_000),))
OTHER = TimingPlan((Trigger(every_ms=2_000),))


def book(state: State, now_ms: int, *commands: Command) -> tuple[list[Result], Effects]:
    return apply(state, Batch(1, now_ms, list(commands)))


def put(next_ms: int, plan: TimingPlan = PLAN, replace: bool = False) -> PutSchedule:
    return PutSchedule(
        "s", JobSpec("work"), b"", "", 0, next_ms, replace, plan=plan, next_nominal_ms=next_ms
    )


def planned(next_ms: int = 5_000) -> tuple[State, ScheduleRow]:
    state = State()
    book(state, 4_500, put(next_ms))
    return state, state.tables.schedules["s"]


def test_every_launch_of_one_decision_is_offered() -> None:
    state, row = planned()
    fire = FireSchedule("s", 5_000, 9_000, 0, 9_000, [5_000, 6_000, 8_000])
    book(state, 8_000, fire)
    nominals = [job.extra.nominal_ms for job in state.tables.jobs.values() if job.extra]
    assert nominals == [5_000, 6_000, 8_000]
    assert (row.accounted_ms, row.executions) == (8_000, 3)


def test_replacing_a_schedule_with_the_same_plan_keeps_its_position() -> None:
    state, _ = planned()
    book(state, 5_000, FireSchedule("s", 5_000, 9_000, 0, 9_000))
    book(state, 7_000, put(9_000, replace=True))
    assert state.tables.schedules["s"].accounted_ms == 5_000


def test_a_changed_plan_starts_now_and_records_the_due_run_as_skipped() -> None:
    state, _ = planned()
    _, effects = book(state, 7_000, put(8_000, OTHER, replace=True))
    row = state.tables.schedules["s"]
    assert row.accounted_ms == 7_000
    told = [(event.kind, event.nominal_ms, event.reason) for _, event in effects.schedule_events]
    assert told == [("skipped", 5_000, "changed"), ("changed", 0, "")]
    assert not state.due_schedules


def test_a_definition_without_nominal_times_does_not_plan_what_has_run() -> None:
    again = replace(put(4_900, OTHER, replace=True), next_nominal_ms=0)
    for level, answer in (
        (HIGHEST_LEVEL, [Rejected.STALE_FIRE]),
        (BASE_LEVEL, [ScheduleSaved("s")]),
    ):
        state, _ = planned()
        book(state, 5_000, FireSchedule("s", 5_000, 9_000, 0, 9_000))
        state.level = level
        assert book(state, 5_000, again)[0] == answer  # Old levels must keep their old result.
        invariants.check_invariants(state)
        book(state, 5_000, RaiseLevel(HIGHEST_LEVEL))
        invariants.check_invariants(state)


def test_a_resume_accounts_for_the_missed_occurrences_that_it_records() -> None:
    state, row = planned()
    book(state, 5_000, FireSchedule("s", 5_000, 6_000, 0, 6_000))
    book(state, 5_500, PauseSchedule("s"))
    missed = [MissedRange("paused", 6_000, 8_000, 3)]
    assert book(state, 8_900, ResumeSchedule("s", 8_000, 8_000, missed))[0] == [Rejected.STALE_FIRE]
    book(state, 8_950, ResumeSchedule("s", 9_000, 9_000, missed))
    assert row.accounted_ms == 8_000
