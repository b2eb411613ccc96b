"""Starts and stops backfills, which run past occurrences of a schedule on request."""

from cluster.machine.base.command_results import DONE, BackfillStarted, Rejected, Result
from cluster.machine.commands import StartBackfill, StopBackfill
from cluster.machine.effects import Effects
from cluster.machine.reducers.ledgers.lineage import withdraw_events
from cluster.machine.reducers.ledgers.updates import record_gaps, record_missing, stored_ledger
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.schedules.overlap import advance_backfill, cancel_run, ensure_waiting
from cluster.machine.reducers.schedules.recent_history import record_event
from cluster.machine.state import State
from cluster.machine.stored.schedules.commands import CancelBackfill, StartDatedBackfill
from cluster.machine.stored.schedules.rows import (
    IN_BACKFILL,
    Backfill,
    BackfillRuns,
    Interval,
    ScheduleRow,
    Waiting,
    nominal_times,
)

OPEN_MAX = 5
KEPT_MAX = 10  # per schedule; finished backfills are evicted first


@reduces(StartDatedBackfill)
@reduces(StartBackfill)
def start_backfill(state: State, command: StartBackfill, effects: Effects) -> Result:
    row = state.tables.schedules.get(command.schedule_id)
    if row is None:
        return Rejected.UNKNOWN_SCHEDULE
    if command.nominals[-1] > state.now_ms:
        return Rejected.STALE_FIRE
    waiting = ensure_waiting(row)
    if sum(not each.finished_ms for each in waiting.backfills.values()) >= OPEN_MAX:
        return Rejected.FULL
    _evict_finished(waiting)
    backfill = Backfill(
        id=row.next_backfill_id,
        overlap=command.overlap,
        per_minute=command.per_minute,
        note=command.note,
        created_ms=state.now_ms,
        total=len(command.nominals),
        waiting=nominal_times(command.nominals),
        buffer=nominal_times(),
    )
    if isinstance(command, StartDatedBackfill):
        if command.newest_first:
            backfill.waiting.reverse()
        backfill.runs = BackfillRuns(
            first_ms=command.nominals[0],
            last_ms=command.nominals[-1],
            starts=dict(zip(command.nominals, command.starts, strict=True)),
            max_parallel=command.max_parallel,
            newest_first=command.newest_first,
            skip_succeeded=command.skip_succeeded,
            timezone=row.plan.timezone,
        )
        if command.gaps:
            record_gaps(state, row, command.gaps)
        _reserve_intervals(state, row, command)
    for nominal_ms in command.nominals:  # A date may wait in the backfill for a long time.
        withdraw_events(state, row.id, nominal_ms)
    row.next_backfill_id += 1
    waiting.backfills[backfill.id] = backfill
    record_event(
        state,
        row,
        effects,
        "backfill_started",
        nominal_ms=command.nominals[0],
        last_ms=command.nominals[-1],
        count=backfill.total,
        reason=command.note,
    )
    if command.per_minute:
        advance_backfill(state, row, backfill, effects)
    state.schedules_freed[row.id] = None
    return BackfillStarted(backfill.id)


def _reserve_intervals(state: State, row: ScheduleRow, command: StartDatedBackfill) -> None:
    """Enter the backfill's new intervals in the ledger, so that later ones join them even if the
    timing changes first."""
    ledger = stored_ledger(state, row)
    if ledger is not None and ledger.keep:
        intervals = [
            Interval(
                at_ms, start_ms, ledger.zone_at(at_ms) or row.plan.timezone, reason=IN_BACKFILL
            )
            for at_ms, start_ms in [*zip(command.nominals, command.starts, strict=True)][
                -ledger.keep :
            ]
        ]
        record_missing(state, row, intervals)


def _evict_finished(waiting: Waiting) -> None:
    finished = [each.id for each in waiting.backfills.values() if each.finished_ms]
    while len(waiting.backfills) >= KEPT_MAX:
        del waiting.backfills[finished.pop(0)]


@reduces(CancelBackfill)
@reduces(StopBackfill)
def stop_backfill(state: State, command: StopBackfill, effects: Effects) -> Result:
    """Stop a backfill. Runs that it has already launched continue. `CancelBackfill` cancels them,
    even after the backfill has stopped."""
    row = state.tables.schedules.get(command.schedule_id)
    if row is None:
        return Rejected.UNKNOWN_SCHEDULE
    backfill = row.waiting.backfills.get(command.backfill_id) if row.waiting is not None else None
    runs = backfill.runs if backfill is not None else None
    cancelled = sorted(runs.active) if runs and isinstance(command, CancelBackfill) else []
    if backfill is None or (backfill.finished_ms and not cancelled):
        return Rejected.UNKNOWN_BACKFILL
    if runs is not None:
        runs.starts, runs.is_stopped = {}, True
    if backfill.timer is not None:
        state.timers.drop(backfill.timer)
        backfill.timer, backfill.next_ms = None, 0
    remaining = len(backfill.waiting) + len(backfill.buffer)
    backfill.skipped += remaining
    backfill.waiting, backfill.buffer = nominal_times(), nominal_times()
    backfill.finished_ms = state.now_ms
    record_event(state, row, effects, "backfill_stopped", count=remaining, reason=backfill.note)
    for run_id in cancelled:
        cancel_run(state, run_id, f"backfill {backfill.id} was cancelled", effects)
    if state.tables.ledgers.depends_on_past(row.id):
        state.schedules_freed[row.id] = None
    return DONE
