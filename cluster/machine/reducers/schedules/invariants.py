"""Checks the invariants of schedules after a batch; see `cluster.machine.invariants`."""

from cluster.machine.base.column_validation import is_increasing
from cluster.machine.feature_level_support import LEVEL_6
from cluster.machine.reducers.schedules.definition_reducers import MANUAL_MAX
from cluster.machine.reducers.schedules.depends_on_past import next_turn
from cluster.machine.reducers.schedules.launching import MAX_EXECUTIONS, is_used_up
from cluster.machine.reducers.schedules.overlap import (
    BUFFERED_MAX,
    LATE_MAX,
    has_room,
    next_backfill_position,
)
from cluster.machine.reducers.schedules.recent_history import EVENTS_MAX
from cluster.machine.reducers.schedules.run_outcome_tracking import run_nominal_ms
from cluster.machine.reducers.schedules.start_and_stop_backfills import KEPT_MAX, OPEN_MAX
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.schedules.recent_outcomes import OUTCOMES_MAX, outcomes
from cluster.machine.stored.schedules.rows import Backfill, ScheduleRow, Waiting


def check_schedules(state: State) -> None:
    assert not state.runs_ended and not state.schedules_freed, "ended runs were not recorded"
    _check_runs(state)
    _check_calendars(state)
    assert state.needs_replan.keys() <= set(state.tables.schedules), (
        "a deleted schedule awaits replanning"
    )
    linked = {row.schedule_id for row in state.tables.schedule_links.rows()}
    linked |= {*state.tables.schedule_workflows.by_id, *state.tables.run_index.by_id}
    linked |= state.tables.ledgers.by_id.keys()
    assert linked <= set(state.tables.schedules), "a deleted schedule has links"
    for schedule_id, row in state.tables.schedules.items():
        assert row.id == schedule_id, f"schedule {schedule_id}: wrong id"
        _check_plan(state, row)
        _check_recent_history(row)
        _check_ledger(state, row)
        if row.waiting is not None:
            _check_waiting(state, row, row.waiting)


def _check_runs(state: State) -> None:
    alive: dict[str, list[int]] = {}
    for job in state.tables.jobs.entries():
        if job.extra is not None and job.extra.schedule_id:
            alive.setdefault(job.extra.schedule_id, []).append(job.id)
    for job_id, stopping in state.tables.stopping.by_job.items():
        if stopping.schedule_id:
            alive.setdefault(stopping.schedule_id, []).append(job_id)
    for schedule_id, workflow_id in state.tables.workflows.scheduled():
        alive.setdefault(schedule_id, []).append(workflow_id)
    alive = {schedule_id: sorted(ids) for schedule_id, ids in alive.items()}
    runs = {schedule_id: sorted(ids) for schedule_id, ids in state.tables.runs.items()}
    assert runs == alive, "the index of live runs does not match the jobs"


def _check_calendars(state: State) -> None:
    tables = state.tables
    users: dict[str, set[str]] = {name: set() for name in tables.calendars}
    for row in tables.schedules.values():
        for name in row.plan.calendars:
            assert name in users, f"schedule {row.id}: calendar {name} is gone"
            users[name].add(row.id)
    for name, calendar in tables.calendars.items():
        assert set(calendar.users) == users[name], f"calendar {name}: wrong users"


def _check_plan(state: State, row: ScheduleRow) -> None:
    name = f"schedule {row.id}"
    is_planned = row.next_fire_ms > 0
    assert is_planned != (row.paused or bool(row.ended)), (
        f"{name}: must be either planned, or paused or ended"
    )
    is_due = row.id in state.due_schedules
    assert is_due == (is_planned and row.timer is None), f"{name}: wrong entry in the due set"
    is_legacy_level = state.level < LEVEL_6  # Older levels let a definition precede the last run.
    assert row.last_nominal_ms <= row.accounted_ms or not row.last_nominal_ms or is_legacy_level, (
        f"{name}: the last run is after accounted_ms"
    )
    if is_planned:
        assert row.next_nominal_ms > row.accounted_ms, f"{name}: would be launched again"
    assert (row.ended == MAX_EXECUTIONS) == is_used_up(row), f"{name}: ended {row.ended!r}"
    assert row.version > 0, f"{name}: no version"
    assert row.id not in state.needs_replan or not row.paused, (
        f"{name}: paused but awaits replanning"
    )
    ahead = row.ran_ahead
    assert ahead is None or list(ahead) == sorted(ahead), f"{name}: ran_ahead is not sorted"


def _check_ledger(state: State, row: ScheduleRow) -> None:
    if (ledger := state.tables.ledgers.by_id.get(row.id)) is None:
        return
    name, active = f"schedule {row.id}", state.tables.runs.get(row.id, ())
    for each in (*ledger.intervals, *ledger.unplanned):
        assert (each.state == lifecycle.RUNNING) == (each.run_id in active), (
            f"{name}: the ledger has a wrong state for run {each.run_id}"
        )
    assert not ledger.depends_on_past or next_turn(state, row) is None, (
        f"{name}: a run waits although it is its turn"
    )


def _check_recent_history(row: ScheduleRow) -> None:
    recent_outcomes = list(outcomes(row))
    assert len(recent_outcomes) <= OUTCOMES_MAX, (
        f"schedule {row.id}: remembers {len(recent_outcomes)} outcomes"
    )
    assert len({job_id for job_id, *_ in recent_outcomes}) == len(recent_outcomes), (
        f"schedule {row.id}: a run has two outcomes"
    )
    assert len(row.events or ()) <= EVENTS_MAX, f"schedule {row.id}: too many events"


def _check_waiting(state: State, row: ScheduleRow, waiting: Waiting) -> None:
    name = f"schedule {row.id}"
    assert len(waiting.late) <= LATE_MAX, f"{name}: too many late occurrences"
    assert len(waiting.buffer) <= BUFFERED_MAX, f"{name}: too many buffered occurrences"
    assert len(waiting.manual) <= MANUAL_MAX, f"{name}: too many manual runs"
    for queue in (waiting.late, waiting.buffer):
        assert is_increasing(queue), f"{name}: waiting occurrences are not sorted"
        assert not queue or queue[-1] <= row.accounted_ms, (
            f"{name}: a waiting occurrence is after accounted_ms"
        )
    if waiting.late or waiting.buffer:
        assert row.ended != MAX_EXECUTIONS, f"{name}: occurrences wait after max_executions"
        is_held = row.paused or state.tables.ledgers.depends_on_past(row.id)
        assert is_held or not has_room(state, row, row.overlap), (
            f"{name}: an occurrence waits although it could start"
        )
    assert not waiting.manual or row.id in state.tables.runs, (
        f"{name}: a manual run waits although nothing runs"
    )
    assert len(waiting.backfills) <= KEPT_MAX, f"{name}: too many backfills"
    backfills = waiting.backfills.values()
    assert sum(not each.finished_ms for each in backfills) <= OPEN_MAX, (
        f"{name}: too many open backfills"
    )
    for backfill in backfills:
        _check_backfill(state, row, backfill)


def _check_backfill(state: State, row: ScheduleRow, backfill: Backfill) -> None:
    name = f"backfill {backfill.id} of {row.id}"
    remaining = len(backfill.waiting) + len(backfill.buffer)
    assert backfill.launched + backfill.skipped + remaining == backfill.total, (
        f"{name}: the counts do not add up"
    )
    runs, is_done = backfill.runs, remaining == 0
    if runs is not None:
        ended = runs.succeeded + runs.failed + runs.cancelled
        assert ended + len(runs.active) == backfill.launched, f"{name}: has lost runs"
        assert runs.active.keys() <= {*state.tables.runs.get(row.id, ())}, f"{name}: ended runs"
        if runs.max_parallel:
            assert len(runs.active) <= runs.max_parallel, f"{name}: too many runs"
            is_done = is_done and (runs.is_stopped or not runs.active)
    assert is_done == (backfill.finished_ms > 0), f"{name}: wrong finished_ms"
    active = {run_nominal_ms(state, each) for each in state.tables.runs.get(row.id, ())}
    is_ordered = state.tables.ledgers.depends_on_past(row.id)
    assert is_ordered or next_backfill_position(state, row, backfill, active) is None, (
        f"{name}: an occurrence waits although it could start"
    )
    needs_timer = bool(backfill.per_minute and backfill.waiting)
    assert needs_timer == (backfill.timer is not None), f"{name}: missing or needless timer"
    assert backfill.timer is None or backfill.timer.due_ms == backfill.next_ms, (
        f"{name}: the timer does not match next_ms"
    )
