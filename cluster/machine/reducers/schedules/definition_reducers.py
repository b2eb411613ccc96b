"""Applies the commands that store, pause, resume, trigger and delete schedules.

The leader computes the fire times. `fire_and_replan.py` applies the launches.
"""

from cluster.machine.base.command_results import (
    DONE,
    Rejected,
    Result,
    ScheduleFired,
    ScheduleSaved,
    ScheduleVersioned,
)
from cluster.machine.base.feature_levels import LEVEL_12, LEVEL_14
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.commands import (
    DeleteSchedule,
    PauseSchedule,
    PutLinkedSchedule,
    PutSchedule,
    ResumeSchedule,
    TriggerSchedule,
)
from cluster.machine.effects import Effects
from cluster.machine.feature_level_support import LEVEL_5, LEVEL_6
from cluster.machine.reducers.before_images.recording import record_deleted_schedule
from cluster.machine.reducers.ledgers.capacity import trim_ledger
from cluster.machine.reducers.ledgers.updates import record_gaps, stored_ledger
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.schedules import run_links
from cluster.machine.reducers.schedules.following_runs import note_changed_schedule
from cluster.machine.reducers.schedules.launching import (
    EXHAUSTED,
    MAX_EXECUTIONS,
    clear_next_occurrence,
    drop_planned,
    end_schedule,
    forget_used_starts,
    is_used_up,
    legacy_plan,
    set_next_occurrence,
)
from cluster.machine.reducers.schedules.overlap import offer_manual
from cluster.machine.reducers.schedules.recent_history import record_event, record_missed
from cluster.machine.reducers.workflows.advancing import start_queued_reruns
from cluster.machine.state import State
from cluster.machine.stored.schedules.commands import (
    NoteOmissions,
    PutOpenSchedule,
    PutPipelineSchedule,
    TriggerDatedSchedule,
)
from cluster.machine.stored.schedules.rows import ScheduleRow
from cluster.machine.stored.schedules.tables import side_tables
from cluster.machine.stored.schedules.tables.side_tables import ScheduleOmissionTable

MANUAL_MAX = 100  # waiting manual runs per schedule

# The fields that survive a new definition: history, waiting runs and the pause.
INHERITED_FIELDS = (
    "created_ms", "run_count", "skipped_count", "executions", "last_fire_ms", "last_job_id",
    "last_nominal_ms", "paused", "note", "next_backfill_id", "waiting", "recent", "events",
    "ran_ahead", "starts", "zones",
)  # fmt: skip


@reduces(PutPipelineSchedule)
@reduces(PutOpenSchedule)
@reduces(PutLinkedSchedule)
@reduces(PutSchedule)
def put_schedule(state: State, command: PutSchedule, effects: Effects) -> Result:
    schedules, schedule_id = state.tables.schedules, command.schedule_id
    old: ScheduleRow | None = schedules.get(schedule_id) if schedule_id else None
    refusal = put_refusal(state, command, old)
    if refusal is not None:
        return refusal
    if not schedule_id:
        while (schedule_id := f"s{state.next_schedule_id}") in schedules:
            state.next_schedule_id += 1  # A user has chosen this name.
        state.next_schedule_id += 1
    row = _new_row(state, command, schedule_id)
    row.accounted_ms = _accounted_ms(state, command, old, row)
    needs_replan = schedule_id in state.needs_replan
    if old is not None:
        _skip_due_occurrence(state, row, old, effects)
        _inherit(state, row, old)
    schedules[schedule_id] = row
    run_links.store_links(state, command, schedule_id)
    omissions = command.omissions if isinstance(command, PutOpenSchedule) else None
    state.tables[ScheduleOmissionTable].store(schedule_id, omissions)
    pipeline = command if isinstance(command, PutPipelineSchedule) else None
    state.tables.schedule_workflows.store(schedule_id, pipeline.workflow if pipeline else None)
    state.tables.run_index.resize(schedule_id, pipeline.keep_runs if pipeline else 0)
    _link_calendars(state, row)
    if state.level >= LEVEL_14:
        note_changed_schedule(state, row, old)
    if old is not None:
        record_event(state, row, effects, "changed", reason=command.reason)
    if command.paused and not row.paused:
        row.paused, row.note = True, command.note
        record_event(state, row, effects, "paused", reason=command.note)
    _plan_first(state, row, command.next_fire_ms, command.next_nominal_ms, effects)
    if needs_replan and not row.paused and row.ended != MAX_EXECUTIONS:
        state.needs_replan[schedule_id] = (
            None  # The next occurrence was computed with a wrong clock.
        )
    if pipeline is not None or schedule_id in state.tables.ledgers.by_id:
        _configure_ledger(state, row, pipeline, effects)
    if state.level < LEVEL_5:
        return ScheduleSaved(schedule_id)
    return ScheduleVersioned(schedule_id, row.version)


def _configure_ledger(
    state: State, row: ScheduleRow, command: PutPipelineSchedule | None, effects: Effects
) -> None:
    if (ledger := stored_ledger(state, row)) is None:
        return
    was_ordered = ledger.depends_on_past
    ledger.keep = command.keep_runs if command else 0
    ledger.depends_on_past = command is not None and command.depends_on_past
    ledger.max_active_runs = command.max_active_runs if command else 0
    trim_ledger(state, ledger)
    if was_ordered:
        run_to_end(start_queued_reruns(state, row.id, effects))


def put_refusal(state: State, command: PutSchedule, old: ScheduleRow | None) -> Rejected | None:
    if command.expected_version and (old is None or old.version != command.expected_version):
        return Rejected.STALE_VERSION
    expected = command.expected_omissions if isinstance(command, PutOpenSchedule) else None
    if expected and expected != state.tables[ScheduleOmissionTable].find(command.schedule_id):
        return Rejected.STALE_VERSION
    if old is not None and not command.replace:
        return Rejected.CONFLICT
    calendars = command.plan.calendars if command.plan is not None else ()
    if any(name not in state.tables.calendars for name in calendars):
        return Rejected.UNKNOWN_CALENDAR
    if old is not None and command.next_fire_ms:
        nominal_ms = command.next_nominal_ms
        if (nominal_ms or command.next_fire_ms) <= _floor_ms(state, old, nominal_ms):
            return Rejected.STALE_FIRE
    if old is not None and state.level >= LEVEL_5 and _was_replanned(old, command):
        return Rejected.STALE_FIRE
    return None


def _was_replanned(old: ScheduleRow, command: PutSchedule) -> bool:
    """Return whether the plan is unchanged but its next occurrence has moved since the leader read
    it. Storing the outdated time would skip the occurrences before it."""
    is_planned = bool(old.next_nominal_ms) and not old.paused
    return (
        is_planned and old.plan == command.plan and command.next_nominal_ms != old.next_nominal_ms
    )


def _floor_ms(state: State, row: ScheduleRow, nominal_ms: int) -> int:
    """Return the time up to which no occurrence may be planned again.

    The first release had no nominal times and could plan an occurrence that was already launched.
    For its commands, only the occurrences that are waiting must not be duplicated.
    """
    if nominal_ms or state.level >= LEVEL_6:
        return row.accounted_ms
    waiting = row.waiting
    queues = (waiting.late, waiting.buffer) if waiting is not None else ()
    return max((queue[-1] for queue in queues if queue), default=0)


def _new_row(state: State, command: PutSchedule, schedule_id: str) -> ScheduleRow:
    return ScheduleRow(
        id=schedule_id,
        spec=command.spec,
        payload=command.payload,
        cron=command.cron,
        every_ms=command.every_ms,
        next_fire_ms=0,
        created_ms=state.now_ms,
        queue_timeout_ms=command.queue_timeout_ms,
        total_timeout_ms=command.total_timeout_ms,
        plan=command.plan or legacy_plan(command.cron, command.every_ms, command.next_fire_ms),
        overlap=command.overlap,
        max_executions=command.max_executions,
        changed_ms=state.now_ms,
        version=state.first_version,
    )


def _accounted_ms(
    state: State, command: PutSchedule, old: ScheduleRow | None, row: ScheduleRow
) -> int:
    """Return the time up to which a newly stored schedule's occurrences count as handled.

    An unchanged plan continues where it was, so that occurrences it misses are recorded. A
    different plan starts now, or just before its first occurrence if the leader's entry came late.
    """
    nominal_ms = command.next_nominal_ms or command.next_fire_ms
    if (
        old is not None
        and old.plan == row.plan
        and (old.paused or not nominal_ms or nominal_ms == old.next_nominal_ms)
    ):
        return old.accounted_ms
    floor_ms = _floor_ms(state, old, command.next_nominal_ms) if old is not None else 0
    return max(floor_ms, min(state.now_ms, nominal_ms - 1) if nominal_ms else state.now_ms)


def _skip_due_occurrence(
    state: State, row: ScheduleRow, old: ScheduleRow, effects: Effects
) -> None:
    """Record a due occurrence of the old plan as skipped, if the new plan does not cover it."""
    if old.id in state.due_schedules and row.accounted_ms >= old.next_nominal_ms:
        record_event(
            state, old, effects, "skipped", nominal_ms=old.next_nominal_ms, reason="changed"
        )


def _inherit(state: State, row: ScheduleRow, old: ScheduleRow) -> None:
    clear_next_occurrence(state, old)
    _unlink_calendars(state, old)
    for name in INHERITED_FIELDS:
        setattr(row, name, getattr(old, name))
    row.version = old.version + 1
    if old.starts and old.plan.timezone != row.plan.timezone:  # Waiting runs keep their dates.
        row.zones = dict.fromkeys(old.starts, old.plan.timezone) | (old.zones or {})


def _plan_first(
    state: State, row: ScheduleRow, fire_ms: int, nominal_ms: int, effects: Effects
) -> None:
    """Plan the first occurrence of a definition or after a pause."""
    nominal_ms = nominal_ms or fire_ms
    row.ended = ""
    if is_used_up(row):
        end_schedule(state, row, MAX_EXECUTIONS, effects)
    elif not row.paused:
        set_next_occurrence(state, row, fire_ms, nominal_ms)
        row.ended = "" if fire_ms else EXHAUSTED
    state.schedules_freed[row.id] = None


def _link_calendars(state: State, row: ScheduleRow) -> None:
    for name in row.plan.calendars:
        state.tables.calendars[name].users[row.id] = None


def _unlink_calendars(state: State, row: ScheduleRow) -> None:
    for name in row.plan.calendars:
        state.tables.calendars[name].users.pop(row.id, None)


def _expected_row(
    state: State,
    command: PauseSchedule | ResumeSchedule | TriggerSchedule | DeleteSchedule | NoteOmissions,
) -> ScheduleRow | Rejected:
    """Return the schedule, or a rejection if it is missing or not at the expected version."""
    row: ScheduleRow | None = state.tables.schedules.get(command.schedule_id)
    if row is None:
        return Rejected.UNKNOWN_SCHEDULE
    return row if command.expected_version in (0, row.version) else Rejected.STALE_VERSION


@reduces(NoteOmissions)
def note_omissions(state: State, command: NoteOmissions, effects: Effects) -> Result:
    row = _expected_row(state, command)
    if isinstance(row, Rejected):
        return row
    state.tables[ScheduleOmissionTable].store(row.id, command.omissions)
    return DONE


@reduces(PauseSchedule)
def pause_schedule(state: State, command: PauseSchedule, effects: Effects) -> Result:
    row = _expected_row(state, command)
    if isinstance(row, Rejected):
        return row
    if row.paused and row.note == command.note and state.level >= LEVEL_12:
        return DONE  # a repeated request
    clear_next_occurrence(state, row)
    row.paused, row.note = True, command.note
    record_event(state, row, effects, "paused", reason=command.note)
    return DONE


@reduces(ResumeSchedule)
def resume_schedule(state: State, command: ResumeSchedule, effects: Effects) -> Result:
    row = _expected_row(state, command)
    if isinstance(row, Rejected):
        return row
    if not row.paused:
        return DONE
    floor_ms = _resume_floor_ms(state, row, command)
    if command.next_fire_ms and (command.next_nominal_ms or command.next_fire_ms) <= floor_ms:
        return Rejected.STALE_FIRE
    row.accounted_ms = floor_ms
    row.paused, row.note = False, ""
    record_missed(state, row, command.missed, effects)
    if command.gaps:
        record_gaps(state, row, command.gaps)
    record_event(state, row, effects, "resumed", nominal_ms=command.next_nominal_ms)
    if row.ended != MAX_EXECUTIONS:
        _plan_first(state, row, command.next_fire_ms, command.next_nominal_ms, effects)
    return DONE


def _resume_floor_ms(state: State, row: ScheduleRow, command: ResumeSchedule) -> int:
    """Return the time up to which occurrences are accounted for once the schedule resumes."""
    missed_until = [each.last_ms for each in command.missed]
    if command.next_nominal_ms or not command.next_fire_ms:
        return max([row.accounted_ms, *missed_until])
    passed_ms = min(state.now_ms, command.next_fire_ms - 1)
    return max([_floor_ms(state, row, 0), passed_ms, *missed_until])


@reduces(TriggerDatedSchedule)
@reduces(TriggerSchedule)
def trigger_schedule(state: State, command: TriggerSchedule, effects: Effects) -> Result:
    row = _expected_row(state, command)
    if isinstance(row, Rejected):
        return row
    if row.waiting is not None and len(row.waiting.manual) >= MANUAL_MAX:
        return Rejected.FULL
    if isinstance(command, TriggerDatedSchedule):
        row.starts = {**(row.starts or {}), state.now_ms: min(command.start_ms, state.now_ms)}
        ledger = state.tables.ledgers.by_id.get(row.id)
        if ledger is not None and command.overwrites_ms:
            for same_date in ledger.between(command.overwrites_ms, command.overwrites_ms + 1):
                same_date.note(triggered_ms=state.now_ms)
    run_id = offer_manual(state, row, command.changes, command.overlap, effects)
    forget_used_starts(row)
    return ScheduleFired(run_id)


@reduces(DeleteSchedule)
def delete_schedule(state: State, command: DeleteSchedule, effects: Effects) -> Result:
    """Delete a schedule. Launched runs continue, and waiting runs are dropped."""
    row = _expected_row(state, command)
    if isinstance(row, Rejected):
        return row
    if command.undo_id:
        record_deleted_schedule(state, command.undo_id, row)
    del state.tables.schedules[row.id]
    state.tables.applications.release("schedule", row.id)
    state.tables.schedule_links.put(side_tables.ScheduleLinks(row.id))
    state.tables[ScheduleOmissionTable].store(row.id, None)
    state.tables.schedule_workflows.store(row.id, None)
    state.tables.run_index.drop(row.id)
    was_ordered = state.tables.ledgers.depends_on_past(row.id)
    state.tables.ledgers.drop(row.id)
    if was_ordered:
        run_to_end(start_queued_reruns(state, row.id, effects))
    state.forget_version(row.version)
    clear_next_occurrence(state, row)
    _unlink_calendars(state, row)
    drop_planned(state, row, "deleted", effects)
    if row.waiting is not None:
        for backfill in row.waiting.backfills.values():
            if backfill.timer is not None:
                state.timers.drop(backfill.timer)
    record_event(state, row, effects, "deleted")
    return DONE
