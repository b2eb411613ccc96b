"""Corrects all timestamps in the state when replicated time is set back after running ahead.

The correction depends on when a timestamp was recorded. One recorded before the clock went wrong
stays, and a job that became due only through the jump waits again unless it has started. One
recorded while the clock was wrong moves back with the clock, so a delay, retry or limit keeps its
remaining duration. A job that was submitted for a whole second keeps that time, because a user
probably chose it.

Schedules treat the wrong period as an outage. They resume from its start, and occurrences that ran
early do not run again. All timers are recreated, because the timer wheel only moves forward.
"""

from array import array
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection, is_user_chosen
from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.feature_levels import LEVEL_10, LEVEL_14
from cluster.machine.base.forward_jumps import (
    JUMP_MIN_MS,
    intervals_without_jumps,
    jumps_until,
    with_jump,
)
from cluster.machine.base.schedule_timing_types import TimingPlan, Trigger
from cluster.machine.commands import SetTimeBack
from cluster.machine.effects import Effects
from cluster.machine.reducers.alerts.checkins import rearm_checkins
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import arm_packed_keys
from cluster.machine.reducers.jobs.storage import create_delay_discard
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.schedules.early_runs import early_run_spans
from cluster.machine.reducers.schedules.launching import EXHAUSTED
from cluster.machine.reducers.schedules.run_outcome_tracking import run_nominal_ms
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.clock_correction import set_extra_back
from cluster.machine.stored.schedules.recent_outcomes import OUTCOMES_MAX, outcomes, shift_outcomes
from cluster.machine.stored.schedules.rows import Ledger, ScheduleRow, nominal_times
from cluster.machine.stored.time.replicated_timers import (
    BACKFILL,
    DEADLINE,
    DUE,
    EXPIRE,
    OVERDUE,
    OVERDUE_GRACE_MS,
    SCHEDULE,
    STOP,
    Timers,
)
from cluster.machine.tables import Job, JobEntry

POSTPONE = lifecycle.transitions("postpone")
POSTPONE_RETRY = lifecycle.transitions("postpone_retry")

WAITING = (lifecycle.SCHEDULED, lifecycle.RETRYING)
TIMER_FIELDS = {EXPIRE: "expire_timer", DEADLINE: "deadline_timer", STOP: "stop_timer"}


def rewind_time(state: State, to_ms: int) -> None:
    """Set replicated time back to `to_ms`, which must be earlier than the current time."""
    jumps, since_ms = jumps_until(state.forward_jumps, to_ms)
    shift = ClockCorrection(state.now_ms, to_ms, since_ms, state.forward_jumps)
    state.forward_jumps = (
        with_jump(jumps, since_ms, to_ms) if to_ms - since_ms >= JUMP_MIN_MS else jumps
    )
    state.now_ms = to_ms
    state.setbacks += 1
    timers = TimerWheelBuilder(state)
    if state.level >= LEVEL_10:
        _set_dependents_back(state, shift)
    for entry in state.tables.jobs.entries():
        _set_job_back(state, entry, shift)
    for job in state.tables.jobs.all_rows():
        job.started_ms = shift.correct_past(job.started_ms)
        timers.wait(job)
    for schedule in state.tables.schedules.values():
        set_schedule_back(state, schedule, shift)
        timers.add_schedule(schedule)
    _set_tables_back(state, shift)
    timers.arm()


class DueTimeCorrection(NamedTuple):
    """How setting time back affects a job's due time."""

    waits_again: bool  # it became due only because time jumped
    moves: bool  # its due time moves back, which keeps the remaining delay


def due_time_correction(entry: JobEntry, shift: ClockCorrection) -> DueTimeCorrection:
    if entry.state == lifecycle.RUNNING or entry.run_at_ms <= shift.to_ms:
        return DueTimeCorrection(False, False)
    decided_at_wrong_time = _decided_ms(entry, shift) > shift.to_ms
    if entry.state == lifecycle.READY:
        return DueTimeCorrection(not decided_at_wrong_time, False)
    keeps_due_time = entry.state == lifecycle.SCHEDULED and is_user_chosen(entry.run_at_ms)
    return DueTimeCorrection(False, decided_at_wrong_time and not keeps_due_time)


def _decided_ms(entry: JobEntry, shift: ClockCorrection) -> int:
    """Return when the job's due time was decided."""
    if not entry.attempt:
        return entry.created_ms
    attempts = entry.extra.attempts if entry.extra is not None else None
    if entry.failures and attempts and not _is_suspended(entry):
        return attempts[-1].ended_ms
    return shift.from_ms  # released or replayed at a time that was not recorded


def _is_suspended(entry: JobEntry) -> bool:
    """Return whether the job is a suspended durable function. Suspending records no attempt."""
    attempts = entry.extra.attempts if entry.extra is not None else None
    number = attempts[-1].number if attempts else 0
    return entry.state != lifecycle.RUNNING and number < entry.attempt


def _set_job_back(state: State, entry: JobEntry, shift: ClockCorrection) -> None:
    correction, decided_ms = due_time_correction(entry, shift), _decided_ms(entry, shift)
    if correction.waits_again:
        _postpone(state, entry)
    elif correction.moves:
        entry.run_at_ms = shift.correct_due(entry.run_at_ms, decided_ms)
    elif entry.state in (lifecycle.READY, lifecycle.RUNNING):
        entry.run_at_ms = shift.correct_past(entry.run_at_ms)
    if entry.extra is not None:
        attempts = entry.extra.attempts
        waits_since_ms = attempts[-1].ended_ms if attempts else entry.created_ms
        if _is_suspended(entry):
            waits_since_ms = shift.from_ms
        set_extra_back(entry.extra, entry.created_ms, waits_since_ms, shift)
    entry.created_ms = shift.correct_past(entry.created_ms)


def _set_dependents_back(state: State, shift: ClockCorrection) -> None:
    """Correct the due times of jobs that wait for dependencies."""
    table, live = state.tables.dependents, state.tables.jobs
    for row in [row for row in table.rows() if row.run_at_ms > shift.to_ms]:
        ids = range(row.first, row.first + row.count)
        job = next((live[job_id] for job_id in ids if job_id in live), None)
        if job is not None and not is_user_chosen(row.run_at_ms):
            table.put(replace(row, run_at_ms=shift.correct_due(row.run_at_ms, job.created_ms)))


def _postpone(state: State, entry: JobEntry) -> None:
    state_after = (POSTPONE_RETRY if entry.failures else POSTPONE)[entry.state]
    state.tables.count_by_spec(entry.spec_row, entry.state, -entry.live)
    entry.state = state_after
    state.tables.count_by_spec(entry.spec_row, state_after, entry.live)


def _set_tables_back(state: State, shift: ClockCorrection) -> None:
    tables = state.tables
    tables.index_suspended()
    for table in tables.standalone.values():
        table.set_back(shift)
    for keys in tables.key_tables.values():
        keys.set_back(max(shift.from_ms - shift.to_ms, 0))


class TimerWheelBuilder:
    """Recreates all timers in a new wheel after time was set back.

    Pass it every corrected row and schedule, then call `arm`. Jobs with the same due time share a
    timer, as they do after loading a snapshot.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._timers = state.timers = Timers(state.now_ms)
        self._by_time: dict[tuple[int, int], list[Job]] = {}

    def wait(self, entry: Job) -> None:
        self._add_extra_timers(entry)
        entry.timer = None
        if entry.state in WAITING:
            self._add(DUE, entry.run_at_ms, entry)
        elif entry.state == lifecycle.RUNNING and not self._is_past_deadline(entry):
            due_ms = entry.started_ms + entry.spec_row.spec.timeout_ms + OVERDUE_GRACE_MS
            if due_ms > self._state.now_ms:
                self._add(OVERDUE, due_ms, entry)

    def _add(self, kind: int, due_ms: int, job: Job) -> None:
        self._by_time.setdefault((kind, due_ms), []).append(job)

    def _is_past_deadline(self, job: Job) -> bool:
        return job.extra is not None and 0 < job.extra.deadline_ms <= self._state.now_ms

    def _add_extra_timers(self, job: Job) -> None:
        """Collect a job's expiry, deadline and stop timers. A deadline that passed only through the
        jump applies again."""
        extra = job.extra
        if extra is None:
            return
        if extra.expire_timer is not None:
            self._add(EXPIRE, extra.expires_at_ms, job)
        if extra.deadline_timer is not None or extra.deadline_ms > self._state.now_ms:
            self._add(DEADLINE, extra.deadline_ms, job)
        if extra.stop_timer is not None:
            self._add(STOP, extra.stop_by_ms, job)
        extra.expire_timer = extra.deadline_timer = extra.stop_timer = None

    def add_schedule(self, row: ScheduleRow) -> None:
        state = self._state
        row.timer = None
        if row.next_fire_ms > state.now_ms:
            state.due_schedules.pop(row.id, None)
        if row.next_fire_ms and row.id not in state.due_schedules:
            row.timer = self._timers.add(row.next_fire_ms, SCHEDULE, (row.id,))
        for backfill in row.waiting.backfills.values() if row.waiting is not None else ():
            if backfill.next_ms:
                backfill.timer = self._timers.add(backfill.next_ms, BACKFILL, [row.id])

    def arm(self) -> None:
        create_delay_discard.rearm(self._state)
        for (kind, due_ms), jobs in self._by_time.items():
            timer = self._timers.add(due_ms, kind, [job.id for job in jobs])
            for job in jobs:
                if kind in TIMER_FIELDS:
                    setattr(job.extra, TIMER_FIELDS[kind], timer)
                else:
                    job.timer = timer
        tables = self._state.tables
        for prefix, keys in tables.key_tables.items():
            for key, record in keys.plain.items():
                if record.expires_ms:
                    self._timers.expire_key(prefix + key, record.expires_ms)
        arm_packed_keys(self._state)
        rearm_checkins(self._state)
        for key, expires_ms in tables.expiries():
            self._timers.expire_key(key, expires_ms)


# The reducer of `SetTimeBack`, the only command that moves replicated time backwards.


@reduces(SetTimeBack)
def set_time_back(state: State, command: SetTimeBack, effects: Effects) -> Result:
    if command.setbacks != state.setbacks or not 0 < command.to_ms < state.now_ms:
        return Rejected.CONFLICT
    rewind_time(state, command.to_ms)
    return DONE


SPANS_MAX = 1_000  # the earliest are kept; only waiting backfills produce this many
NARROWED_SPANS_MAX = SPANS_MAX // 2  # leaves room, because a dropped span would run again


def set_schedule_back(state: State, row: ScheduleRow, shift: ClockCorrection) -> None:
    """Correct a schedule's timestamps and progress. The caller recreates its timers."""
    if row.accounted_ms > shift.to_ms:
        # A schedule that was created while the clock was wrong had no earlier occurrences.
        resumed_ms = shift.since_ms if row.created_ms <= shift.since_ms else shift.to_ms
        row.ran_ahead = _merge_early_runs(state, row, shift, resumed_ms)
        row.accounted_ms = resumed_ms
        row.last_nominal_ms = min(row.last_nominal_ms, resumed_ms)
        if not row.paused and (row.next_fire_ms or row.ended == EXHAUSTED):
            state.needs_replan[row.id] = None
        _forget_waiting(row, resumed_ms)
    if state.tables.ledgers.depends_on_past(row.id):
        state.schedules_freed[row.id] = None  # The interval that held it back may be gone.
    if row.changed_ms > shift.to_ms:
        row.plan = _with_corrected_anchors(row.plan, shift)
    row.created_ms, row.changed_ms = (
        shift.correct_past(row.created_ms),
        shift.correct_past(row.changed_ms),
    )
    if row.events:
        row.events = [replace(event, at_ms=shift.correct_past(event.at_ms)) for event in row.events]
    if row.recent is not None:
        shift_outcomes(row.recent, shift)
    for backfill in row.waiting.backfills.values() if row.waiting is not None else ():
        backfill.created_ms = shift.correct_past(backfill.created_ms)
        backfill.finished_ms = shift.correct_past(backfill.finished_ms)
        backfill.next_ms = shift.correct_due(backfill.next_ms, shift.from_ms)


def _with_corrected_anchors(plan: TimingPlan, shift: ClockCorrection) -> TimingPlan:
    """Return a schedule's plan with the implicit start times (anchors) of its intervals moved back
    with the clock. Such an interval starts when it was defined and has no earlier occurrences."""

    def moved(triggers: tuple[Trigger, ...]) -> tuple[Trigger, ...]:
        return tuple(
            trigger
            if is_user_chosen(trigger.anchor_ms)
            else replace(trigger, anchor_ms=shift.correct_past(trigger.anchor_ms))
            for trigger in triggers
        )

    return replace(plan, triggers=moved(plan.triggers), unless=moved(plan.unless))


def _forget_waiting(row: ScheduleRow, after_ms: int) -> None:
    """Drop late and buffered occurrences that now lie in the future, because they will be due
    again."""
    waiting = row.waiting
    if waiting is None:
        return
    for occurrences in (waiting.late, waiting.buffer):
        occurrences[:] = nominal_times(each for each in occurrences if each <= after_ms)
    if not (waiting.late or waiting.buffer or waiting.manual or waiting.backfills):
        row.waiting = None


def _merge_early_runs(
    state: State, row: ScheduleRow, shift: ClockCorrection, after_ms: int
) -> array[int] | None:
    """Return the ranges of nominal times after `after_ms` that have run or are about to run."""
    known = list(_known_runs(state, row))
    assumed = list(_assumed_runs(row, shift, after_ms))
    bounds = _merged_bounds(known + assumed, after_ms)
    ledger = state.tables.ledgers.by_id.get(row.id)
    if assumed and ledger is not None and state.level >= LEVEL_14:
        narrowed = _merged_bounds(chain(known, _without_missed(assumed, ledger)), after_ms)
        if len(narrowed) <= 2 * NARROWED_SPANS_MAX:
            bounds = narrowed
    return nominal_times(bounds[: 2 * SPANS_MAX]) if bounds else None


def _merged_bounds(ranges: Iterable[tuple[int, int]], after_ms: int) -> list[int]:
    """Merge the ranges' parts after `after_ms`. Return the first and last time of each."""
    spans = sorted(
        (max(first_ms, after_ms + 1), last_ms)
        for first_ms, last_ms in ranges
        if last_ms > after_ms and last_ms >= first_ms
    )
    bounds: list[int] = []
    for first_ms, last_ms in spans:
        if bounds and first_ms <= bounds[-1] + 1:
            bounds[-1] = max(bounds[-1], last_ms)
        else:
            bounds += (first_ms, last_ms)
    return bounds


def _known_runs(state: State, row: ScheduleRow) -> Iterator[tuple[int, int]]:
    yield from early_run_spans(row)
    for _, _, nominal_ms, _ in outcomes(row):
        yield nominal_ms, nominal_ms
    for run_id in state.tables.runs.get(row.id, ()):
        nominal_ms = run_nominal_ms(state, run_id)
        yield nominal_ms, nominal_ms
    waiting = row.waiting
    for backfill in waiting.backfills.values() if waiting is not None else ():
        for nominal_ms in chain(backfill.waiting, backfill.buffer):
            yield nominal_ms, nominal_ms


def _assumed_runs(
    row: ScheduleRow, shift: ClockCorrection, after_ms: int
) -> Iterator[tuple[int, int]]:
    """If more runs ended than are remembered, yield the ranges of all on-time and catch-up runs."""
    recent_outcomes, waiting = list(outcomes(row)), row.waiting
    if len(recent_outcomes) == OUTCOMES_MAX and recent_outcomes[0][3] > shift.to_ms:
        late, buffer = (waiting.late, waiting.buffer) if waiting is not None else ((), ())
        yield from intervals_without_jumps(
            shift.jumps, after_ms, buffer[0] - 1 if buffer else row.accounted_ms
        )
        late_ms = late[0] - 1 if late else row.accounted_ms
        for event in row.events or ():
            # The catch-up runs of an earlier period of wrong time may have been dropped with it.
            if event.kind == "catchup" and event.at_ms > shift.to_ms:
                yield event.nominal_ms, min(event.last_ms, late_ms)


def _without_missed(ranges: list[tuple[int, int]], ledger: Ledger) -> Iterator[tuple[int, int]]:
    """Cut the intervals that certainly had no run out of the ranges. A part may be empty."""
    for first_ms, last_ms in ranges:
        rest_ms = first_ms
        for each in ledger.overlapping(first_ms - 1, last_ms):
            # An interval before `forgotten_ms` may have had a run that the ledger has trimmed.
            if each.never_ran and each.begin_ms >= ledger.forgotten_ms:
                yield rest_ms, each.begin_ms
                rest_ms = each.nominal_ms + 1
        yield rest_ms, last_ms
