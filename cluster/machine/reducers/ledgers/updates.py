"""Records runs and missing intervals in a schedule's ledger, and decides which runs may reopen.

Ledgers are stored from feature level 13 on. Until a schedule has one, `ledger_of` converts what
earlier levels have recorded, so readers need no second way.
"""

from bisect import bisect_right
from collections.abc import Iterable
from itertools import pairwise

from msgspec.structs import replace

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_14
from cluster.machine.base.schedule_timing_types import Gap
from cluster.machine.reducers.ledgers.capacity import trim_ledger
from cluster.machine.reducers.ledgers.lineage import (
    begin_afresh,
    on_partial_run,
    outdate_users,
    withdraw_events,
)
from cluster.machine.reducers.ledgers.unmet_waits import on_date_ended
from cluster.machine.state import State
from cluster.machine.stored.jobs.lifecycle import COMPLETED, FAILED, RUNNING
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.schedules.recent_outcomes import outcomes
from cluster.machine.stored.schedules.rows import (
    SUPERSEDED,
    TRIGGERED,
    Interval,
    Ledger,
    ScheduleRow,
    by_time,
)
from cluster.machine.stored.schedules.tables.ledgers import SUPERSEDED_MAX
from cluster.machine.stored.workflows.rows import Workflow
from cluster.machine.stored.workflows.tables.workflows import WORKFLOWS
from quorate.wire.schedule_logical_time import LogicalTime


def ledger_of(state: State, row: ScheduleRow) -> Ledger:
    """Return a schedule's ledger for reading."""
    return state.tables.ledgers.by_id.get(row.id) or _converted(state, row)


def stored_ledger(state: State, row: ScheduleRow) -> Ledger | None:
    """Return a schedule's ledger for writing, or None below feature level 13."""
    ledger = state.tables.ledgers.by_id.get(row.id)
    if ledger is None and state.level >= LEVEL_13:
        ledger = _converted(state, row)
        state.tables.ledgers.put(ledger)
        state.tables.run_index.clear(row.id)
    return ledger


def _converted(state: State, row: ScheduleRow) -> Ledger:
    """Build a ledger from the run index and the recent outcomes."""
    ledger, index = Ledger(row.id, []), state.tables.run_index.by_id.get(row.id)
    if index is not None:
        ledger.keep, active = index.keep, state.tables.runs.get(row.id, ())
        for run in sorted(index.records, key=lambda each: each.run_id):
            interval = Interval(
                nominal_ms=run.nominal_ms,
                start_ms=run.start_ms,
                timezone=run.timezone or row.plan.timezone,
                state=run.state,
                run_id=run.run_id,
                kind=run.kind,
                started_ms=run.started_ms,
                count=run.count,
                is_workflow=run.is_workflow,
                backfill_id=run.backfill_id,
                ended_ms=run.ended_ms,
            )
            if run.run_id in active:
                interval.state, interval.ended_ms = RUNNING, 0
            _add_converted(ledger, interval)
    return ledger if row.recent is None else ledger_of_outcomes(row, ledger)


def ledger_of_outcomes(row: ScheduleRow, ledger: Ledger | None = None) -> Ledger:
    """Add the recent outcomes, which have no intervals, to the summary of a new ledger."""
    ledger = ledger or Ledger(row.id, [])
    if row.recent is not None:
        for run_id, outcome, nominal_ms, ended_ms in sorted(outcomes(row), key=lambda o: o[2]):
            if not (ledger.covering(nominal_ms) or ledger.find_run(run_id, nominal_ms)):
                ledger.forget(Interval(nominal_ms, 0, row.plan.timezone, outcome, run_id))
            if outcome == COMPLETED:
                ledger.fresh_ms = ended_ms
    return ledger


def _add_converted(ledger: Ledger, new: Interval) -> None:
    """Add a run from the run index. There, a backfill after a change of the timing had shifted
    intervals. Such a run supersedes the earlier runs of which it covers more than half."""
    if new.kind == TRIGGERED:
        record_run(ledger, new)
        return
    for old in ledger.intervals[ledger.overlapped_by(new)] if new.backfill_id else ():
        shared_ms = min(old.nominal_ms, new.nominal_ms) - max(old.begin_ms, new.begin_ms)
        if 2 * shared_ms > old.nominal_ms - old.begin_ms:
            del ledger.intervals[ledger.position(old.nominal_ms)]
            new.count += old.count
            new.superseded = (*new.superseded, old.run_id)[-SUPERSEDED_MAX:]
    ledger.intervals.insert(ledger.position(new.nominal_ms), new)


def record_run(ledger: Ledger, new: Interval) -> list[Interval]:
    """Record a new run, and return the intervals that it replaces. If it covers only a part of an
    earlier run's interval, the rest stays as a superseded interval."""
    if new.kind == TRIGGERED:
        at = bisect_right(ledger.unplanned, new.nominal_ms, key=by_time)
        ledger.unplanned = (*ledger.unplanned[:at], new, *ledger.unplanned[at:])
        return []
    if not ledger.intervals or ledger.intervals[-1].nominal_ms <= new.start_ms < new.nominal_ms:
        ledger.intervals.append(new)
        return []
    positions = ledger.overlapped_by(new)
    replaced, parts = ledger.intervals[positions], [new]
    for old in replaced:
        rest = old
        if old.run_id:
            ids = (*old.superseded, old.run_id)[-SUPERSEDED_MAX:]
            rest = Interval(
                old.nominal_ms, old.start_ms, old.timezone, reason=SUPERSEDED, superseded=ids
            )
        new.had_failed |= ledger.is_failure(old)
        new.count = max(new.count, old.count + 1)
        new.superseded = tuple(sorted({*new.superseded, *rest.superseded})[-SUPERSEDED_MAX:])
        is_first = not positions.start
        if old.begin_ms < new.begin_ms and (
            is_first or ledger.intervals[positions.start - 1].nominal_ms < new.begin_ms
        ):
            parts[: parts.index(new)] = [replace(rest, nominal_ms=new.begin_ms)]
        if old.nominal_ms > new.nominal_ms:
            parts.append(replace(rest, start_ms=new.nominal_ms))
    ledger.intervals[positions] = parts
    return replaced


def record_lineage(state: State, ledger: Ledger, new: Interval, replaced: list[Interval]) -> None:
    """Complete `record_run` from feature level 14 on."""
    if new.kind == TRIGGERED:
        on_partial_run(state, ledger, new.nominal_ms)
        return
    for old in replaced:
        withdraw_events(state, ledger.schedule_id, old.nominal_ms)
        if old.nominal_ms != new.nominal_ms or old.start_ms != new.start_ms:
            outdate_users(state, (ledger, old))
    if not all(old.is_in_line for old in replaced):
        successes = [old.first_success_ms for old in replaced]
        new.note(
            succeeded_ms=max(successes) if all(successes) else 0,
            is_repair=any(old.needs_repair for old in replaced),
            triggered_ms=max(old.facts.triggered_ms for old in replaced),
        )
    begin_afresh(state, (ledger, new))


def record_missing(state: State, row: ScheduleRow, missing: Iterable[Interval]) -> None:
    """Record these intervals, except where the ledger has an interval already."""
    if (ledger := stored_ledger(state, row)) is not None:
        for each in missing:
            positions = ledger.overlapped_by(each)
            if positions.start == positions.stop:
                ledger.intervals.insert(positions.start, each)
        trim_ledger(state, ledger)


def record_gaps(state: State, row: ScheduleRow, gaps: Iterable[Gap]) -> None:
    missing = (
        Interval(nominal_ms, start_ms, row.plan.timezone, reason=gap.reason, is_range=gap.is_range)
        for gap in gaps
        for start_ms, nominal_ms in pairwise(gap.bounds)
    )
    record_missing(state, row, missing)


def record_skip(ledger: Ledger, first_ms: int, last_ms: int, reason: str) -> None:
    """Record why the waiting intervals between two nominal times will not run."""
    for each in ledger.between(first_ms, last_ms + 1):
        if each.is_in_line:
            each.reason = reason


def record_end(
    state: State, row: ScheduleRow, ledger: Ledger, run_id: int, outcome: int, nominal_ms: int
) -> None:
    now_ms, interval = state.now_ms, ledger.find_run(run_id, nominal_ms)
    if interval is None:
        if ledger.is_superseded(run_id, nominal_ms):
            return
        interval = Interval(nominal_ms, 0, row.plan.timezone, outcome, run_id)
        interval.is_workflow = run_id in state.tables.workflows.by_id
        interval.was_reopened = nominal_ms <= max(ledger.success_ms, row.created_ms)
        ledger.forget(interval)
    interval.state, interval.ended_ms = outcome, now_ms
    if interval.kind != TRIGGERED:
        on_date_ended(state, (ledger, interval))
    if ledger.unsettled and any(each is interval for each in ledger.unsettled):
        ledger.forget(replace(interval))
        ledger.record_trimmed(interval)
    if interval.kind == TRIGGERED:
        on_partial_run(state, ledger, nominal_ms)
    if outcome != COMPLETED:
        return
    is_repair = interval.was_reopened or interval.backfill_id
    if not is_repair or _is_current(row, interval, now_ms):
        ledger.fresh_ms = now_ms
    elif nominal_ms >= row.created_ms:
        ledger.fresh_ms = max(ledger.fresh_ms, nominal_ms)


def _is_current(row: ScheduleRow, interval: Interval, now_ms: int) -> bool:
    """Return whether no later interval has become due."""
    if interval.nominal_ms >= row.accounted_ms and not row.paused:
        return True
    return now_ms - interval.nominal_ms < interval.nominal_ms - interval.begin_ms


def record_reopening(
    state: State, schedule_id: str, run_id: int, nominal_ms: int, logical: LogicalTime | None
) -> None:
    """Count a run that had ended as active again."""
    state.tables.add_run(schedule_id, run_id)
    ledger = state.tables.ledgers.by_id.get(schedule_id)
    interval = ledger.find_run(run_id, nominal_ms) if ledger is not None else None
    if ledger and ledger.keep and interval is None and state.level >= LEVEL_14:
        interval = _recall(state, ledger, run_id, logical or LogicalTime(nominal_ms))
    if ledger and interval and interval.state != RUNNING:
        if state.level >= LEVEL_14:
            _note_reopening(state, ledger, interval)
        interval.had_failed = ledger.is_failure(interval)
        interval.state, interval.ended_ms = RUNNING, 0
        interval.reason, interval.was_reopened = "", True


def _recall(state: State, ledger: Ledger, run_id: int, logical: LogicalTime) -> Interval | None:
    """Give a run whose date has merged into a trimmed range an interval again, and return it."""
    run = Interval(logical.nominal_ms, logical.start_ms, logical.timezone, RUNNING, run_id)
    recorded = ledger.overlapping(run.begin_ms, run.nominal_ms)
    if run.nominal_ms > ledger.forgotten_ms or not all(each.is_trimmed_range for each in recorded):
        return None
    parts = ledger.take_trimmed(run)
    run.count, run.is_workflow = 1, run_id in state.tables.workflows.by_id
    run.note(
        inputs=ledger.assumed_inputs(run),
        stale_by=next((each.facts.stale_by for each in parts if each.facts.stale_by), None),
        is_partial=any(each.facts.is_partial for each in parts),
    )
    ledger.record_trimmed(run)
    recalled = ledger.find_run(run_id, run.nominal_ms)
    if recalled is not None:
        state.tables.ledgers.index_inputs(ledger, recalled)
        has_succeeded = {each.state for each in parts} == {COMPLETED}
        recalled.state = COMPLETED if has_succeeded else FAILED
        recalled.ended_ms = max((each.ended_ms for each in parts), default=0)
    return recalled


def _note_reopening(state: State, ledger: Ledger, interval: Interval) -> None:
    interval.note(
        succeeded_ms=interval.first_success_ms,
        reopened_ms=state.now_ms,
        is_repair=interval.needs_repair,
        is_skipped=False,
    )
    if interval.kind == TRIGGERED:
        on_partial_run(state, ledger, interval.nominal_ms)
    else:
        outdate_users(state, (ledger, interval), "")


# -- which runs may reopen -------------------------------------------------------------------------


def _refusal(state: State, schedule_id: str, run_id: int, nominal_ms: int) -> Rejected | None:
    row = state.tables.schedules.get(schedule_id)
    if row is None or state.level < LEVEL_13:
        return None
    ledger = ledger_of(state, row)
    if ledger.is_superseded(run_id, nominal_ms):
        return Rejected.SUPERSEDED
    interval = ledger.find_date(nominal_ms) if ledger.depends_on_past else None
    if interval is not None and ledger.unfinished_before(interval) is not None:
        return Rejected.PAST_UNFINISHED
    return None


def workflow_refusal(state: State, flow: Workflow) -> Rejected | None:
    """Return why the ledger forbids that this workflow continues now, or None."""
    if flow.is_superseded:
        return Rejected.SUPERSEDED
    if flow.logical is None:
        return None
    return _refusal(state, flow.schedule_id, flow.id, flow.logical.nominal_ms)


def job_refusal(state: State, job: Job) -> Rejected | None:
    """Return why the ledger forbids that this run, or this step of a run, starts again, or None."""
    if job.extra is not None and job.extra.schedule_id:
        return _refusal(state, job.extra.schedule_id, job.id, job.extra.nominal_ms)
    for watcher in state.tables.watched.of(job.id):
        if watcher.kind == WORKFLOWS:
            return workflow_refusal(state, state.tables.workflows.by_id[watcher.id])
    return None
