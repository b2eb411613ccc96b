"""Applies `FireSchedule` and `ReplanSchedule`: each occurrence is launched or recorded exactly
once.

The leader decides, using the clock, time zones and calendars. Two values fence its commands: the
fire time that it expected, and `accounted_ms`, up to which nothing is launched again.
"""

from cluster.machine.base.column_validation import is_increasing
from cluster.machine.base.command_results import DONE, Rejected, Result, ScheduleFired
from cluster.machine.commands import FireSchedule, ReplanSchedule, SetReleases
from cluster.machine.effects import Effects
from cluster.machine.reducers.ledgers.updates import record_gaps, record_missing
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.schedules.early_runs import (
    forget_old_early_runs,
    split_off_early_runs,
)
from cluster.machine.reducers.schedules.launching import (
    EXHAUSTED,
    MAX_EXECUTIONS,
    clear_next_occurrence,
    end_schedule,
    forget_used_starts,
    set_next_occurrence,
)
from cluster.machine.reducers.schedules.overlap import (
    NON_QUEUEING_POLICIES,
    offer_planned,
    queue_catchup,
    release,
)
from cluster.machine.reducers.schedules.recent_history import record_event, record_missed
from cluster.machine.state import State
from cluster.machine.stored.schedules.commands import FireDatedSchedule
from cluster.machine.stored.schedules.rows import CHANGED, WAITING, Interval, ScheduleRow

RAN_AHEAD = "ran_ahead"


@reduces(FireDatedSchedule)
@reduces(FireSchedule)
def fire_schedule(state: State, command: FireSchedule, effects: Effects) -> Result:
    row = state.tables.schedules.get(command.schedule_id)
    if row is None:
        return Rejected.UNKNOWN_SCHEDULE
    refusal = _fire_refusal(state, row, command)
    if refusal is not None:
        return refusal
    launches = command.launches if command.launches is not None else [row.next_nominal_ms]
    newest_ms = _accounted_until_ms(state, row, command, launches)
    if newest_ms is None or not _next_is_later(command, newest_ms):
        return Rejected.STALE_FIRE  # It would launch an occurrence twice.
    clear_next_occurrence(state, row)
    row.accounted_ms = newest_ms
    row.skipped_count += command.skipped
    if command.missed:
        record_missed(state, row, command.missed, effects)
    late = command.late
    if isinstance(command, FireDatedSchedule):
        starts = dict(zip((*late, *launches), command.starts, strict=False))
        row.starts = row.starts | starts if row.starts else starts
        may_wait = row.overlap != "allow_all" and row.id in state.tables.runs
        may_wait = may_wait or row.id in state.tables.run_index.by_id
        if may_wait or late or command.gaps or len(launches) > 1 or row.ran_ahead:
            _record_intervals(state, row, command, starts, effects)
    if row.ran_ahead is not None:
        launches = _not_run_yet(state, row, launches, effects)
        late = _not_run_yet(state, row, late, effects)
        forget_old_early_runs(row)
    first_id = _offer_occurrences(state, row, launches, late, effects)
    if row.starts is not None:
        forget_used_starts(row)
    if launches:
        effects.schedule_lags_ms.append(state.now_ms - command.expected_fire_ms)
    if row.ended != MAX_EXECUTIONS:
        if command.next_fire_ms:
            set_next_occurrence(state, row, command.next_fire_ms, command.next_nominal_ms)
        else:
            end_schedule(state, row, command.ended or EXHAUSTED, effects)
    return ScheduleFired(first_id)


def _record_intervals(
    state: State,
    row: ScheduleRow,
    command: FireDatedSchedule,
    starts: dict[int, int],
    effects: Effects,
) -> None:
    """Enter the missed and due intervals in the ledger. A launch or a skip then updates them."""
    if command.gaps:
        record_gaps(state, row, command.gaps)
    for gap in command.gaps:
        if gap.reason == CHANGED and (times := gap.bounds[1:]):
            record_event(
                state,
                row,
                effects,
                "missed",
                nominal_ms=times[0],
                last_ms=times[-1],
                count=len(times),
                reason=CHANGED,
            )
    zone = row.plan.timezone
    record_missing(state, row, [Interval(*each, zone, reason=WAITING) for each in starts.items()])


def _not_run_yet(
    state: State, row: ScheduleRow, occurrences: list[int], effects: Effects
) -> list[int]:
    """Filter out, and record as skipped, the occurrences that ran while the clock was ahead."""
    remaining, already_run = split_off_early_runs(row, occurrences)
    for nominal_ms in already_run:
        record_event(state, row, effects, "skipped", nominal_ms=nominal_ms, reason=RAN_AHEAD)
    return remaining


def _fire_refusal(state: State, row: ScheduleRow, command: FireSchedule) -> Rejected | None:
    if row.paused:
        return Rejected.PAUSED
    if command.version and command.version != row.version:
        return Rejected.STALE_VERSION
    expected_ms = command.expected_fire_ms
    if not expected_ms or row.next_fire_ms != expected_ms or expected_ms > state.now_ms:
        return Rejected.STALE_FIRE
    return None


def _accounted_until_ms(
    state: State, row: ScheduleRow, command: FireSchedule, launches: list[int]
) -> int | None:
    """Return the time up to which the schedule's occurrences are handled after this command
    (`accounted_ms`). Return None if its occurrences are out of order, already handled or in the
    future."""
    if len(launches) == 1 and not (command.late or command.missed):
        newest_ms = launches[0]  # Fast path: thousands of schedules may be due at once.
        return newest_ms if row.accounted_ms < newest_ms <= state.now_ms else None
    nominals = [row.accounted_ms, *command.late, *launches]
    if not is_increasing(nominals) or nominals[-1] > state.now_ms:
        return None
    return max([nominals[-1], *(each.last_ms for each in command.missed)])


def _next_is_later(command: FireSchedule, newest_ms: int) -> bool:
    """Return whether the command's next occurrence comes after everything that is accounted for.

    Two occurrences may share a fire time, because jitter never reorders them.
    """
    if not command.next_fire_ms:
        return True
    if command.next_nominal_ms:
        is_later = command.next_nominal_ms > newest_ms
        return is_later and command.next_fire_ms >= command.expected_fire_ms
    return command.next_fire_ms > max(command.expected_fire_ms, newest_ms)


def _offer_occurrences(
    state: State, row: ScheduleRow, launches: list[int], late: list[int], effects: Effects
) -> int:
    """Pass occurrences to the overlap policy. Return the first on-time job that starts, or 0.

    Policies that queue keep nominal order. Under policies that skip or cancel, on-time occurrences
    go first, so that late ones do not displace them.
    """
    if late and row.overlap not in NON_QUEUEING_POLICIES:
        queue_catchup(state, row, late, effects)
        release(state, row, effects)
    first_id = 0
    for nominal_ms in launches:
        job_id = offer_planned(state, row, nominal_ms, effects)
        first_id = first_id or job_id
    if late and row.overlap in NON_QUEUEING_POLICIES:
        queue_catchup(state, row, late, effects)
    if row.waiting is not None:
        state.schedules_freed[row.id] = None
    return first_id


@reduces(ReplanSchedule)
def replan_schedule(state: State, command: ReplanSchedule, effects: Effects) -> Result:
    row = state.tables.schedules.get(command.schedule_id)
    if row is None:
        return Rejected.UNKNOWN_SCHEDULE
    if row.paused:
        return Rejected.PAUSED
    if row.version != command.version:
        return Rejected.STALE_VERSION
    if row.ended == MAX_EXECUTIONS:
        return Rejected.ENDED
    accounted_ms = max([row.accounted_ms, *(each.last_ms for each in command.missed)])
    is_next = command.next_nominal_ms > accounted_ms or not command.next_fire_ms
    if row.next_fire_ms != command.expected_fire_ms or not is_next:
        return Rejected.STALE_FIRE
    row.accounted_ms = accounted_ms
    state.needs_replan.pop(row.id, None)
    record_missed(state, row, command.missed, effects)
    record_event(
        state, row, effects, "replanned", nominal_ms=command.next_nominal_ms, reason=command.reason
    )
    if command.next_fire_ms:
        row.ended = ""
        set_next_occurrence(state, row, command.next_fire_ms, command.next_nominal_ms)
    elif not row.ended:
        end_schedule(state, row, EXHAUSTED, effects)
    return DONE


@reduces(SetReleases)
def set_releases(state: State, command: SetReleases, effects: Effects) -> Result:
    state.library_releases = command.releases
    return DONE
