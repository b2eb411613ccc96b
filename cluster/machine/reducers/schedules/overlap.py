"""The six overlap policies, which decide whether an occurrence starts while earlier runs are
active.

A run is active from its launch until its job or workflow has ended, retries included. The policy is
applied when an occurrence is *offered*. Waiting occurrences are checked again inside the command
that ends a run, so the decision depends only on the state and no crash can come between.

Late occurrences, and backfills without a rate, are never offered. They wait until there is room:
when no run is active or, under `allow_all`, when fewer than CATCHUP_RUNS_MAX are. A backfill with
`max_parallel` is outside the policy: it counts only its own runs, and no other run counts them.
"""

from collections.abc import Callable, Container, Sequence
from typing import Any

from msgspec import Struct

from cluster.machine.base.command_results import DONE
from cluster.machine.base.yielding_generators import run_to_end
from cluster.machine.commands import JobChanges
from cluster.machine.effects import Effects
from cluster.machine.reducers.attempts.failed_attempts import cancellation_reason
from cluster.machine.reducers.durable.cleanup_on_cancel import begin_clean_up, has_clean_up
from cluster.machine.reducers.jobs.create_cancel_expire import cancel_one, extra_of
from cluster.machine.reducers.jobs.ending.cancel_while_running import release_schedule_run
from cluster.machine.reducers.ledgers.lineage import awaits_running_dates, protects_dates
from cluster.machine.reducers.ledgers.updates import ledger_of, stored_ledger
from cluster.machine.reducers.schedules.depends_on_past import next_turn
from cluster.machine.reducers.schedules.launching import (
    MAX_EXECUTIONS,
    UNCHANGED,
    drop_planned,
    launch,
)
from cluster.machine.reducers.schedules.recent_history import record_event
from cluster.machine.reducers.schedules.run_outcome_tracking import (
    created_ms_of,
    on_run_ended,
    overlapping_runs,
    overlaps_only_manual_runs,
    run_nominal_ms,
)
from cluster.machine.reducers.workflows.advancing import start_rerun
from cluster.machine.reducers.workflows.submit_pause_cancel_retry import cancel_workflow
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.schedules.rows import (
    Backfill,
    ManualRun,
    ScheduleRow,
    Waiting,
    new_waiting,
)
from cluster.machine.stored.time.replicated_timers import BACKFILL, STOP
from cluster.machine.stored.workflows.commands import CancelWorkflow

CATCHUP_RUNS_MAX = 10
LATE_MAX = 1_000
BUFFERED_MAX = 1_000
STOP_GRACE_MS = 30_000  # time for a worker to report a run that was asked to stop
REPLACED_TEXT = "a newer occurrence of its schedule took its place"

# These policies skip or stop runs, so an on-time occurrence goes before late ones.
NON_QUEUEING_POLICIES = frozenset(("skip", "cancel_other", "terminate_other"))


class Offer(Struct):
    """A due occurrence of a schedule, on which the schedule's overlap policy has to decide.

    The policy carries out its decision by calling a method of the offer. `launch` starts the run,
    `wait` appends the occurrence to `line`, the queue of waiting occurrences, and `skip` records
    that the occurrence does not run.
    """

    row: ScheduleRow
    kind: str
    nominal_ms: int
    line: Any  # of nominal times, or of manual runs
    changes: JobChanges = UNCHANGED
    backfill: Backfill | None = None

    def launch(self, state: State, effects: Effects) -> int:
        row, backfill = self.row, self.backfill
        return launch(state, row, self.nominal_ms, effects, self.kind, self.changes, backfill)

    def wait(self, state: State, effects: Effects) -> int:
        manual = self.kind == "triggered"
        self.line.append(ManualRun(self.nominal_ms, self.changes) if manual else self.nominal_ms)
        record_event(state, self.row, effects, "buffered", nominal_ms=self.nominal_ms)
        return 0

    def skip(self, state: State, effects: Effects, reason: str, nominal_ms: int = 0) -> int:
        nominal_ms = nominal_ms or self.nominal_ms
        if self.backfill is not None:
            self.backfill.count_skip(nominal_ms, reason)
        record_event(state, self.row, effects, "skipped", nominal_ms=nominal_ms, reason=reason)
        return 0


def _skip(state: State, offer: Offer, effects: Effects) -> int:
    return offer.skip(state, effects, "overlap")


def _buffer_one(state: State, offer: Offer, effects: Effects) -> int:
    if offer.line:
        return offer.skip(state, effects, "buffer_full")
    return offer.wait(state, effects)


def _buffer_all(state: State, offer: Offer, effects: Effects) -> int:
    if len(offer.line) >= BUFFERED_MAX:
        return offer.skip(state, effects, "buffer_full")
    return offer.wait(state, effects)


def _cancel_other(state: State, offer: Offer, effects: Effects) -> int:
    """Ask the active runs to stop, and keep only the newest occurrence waiting for them."""
    for older in offer.line:
        nominal_ms = older.nominal_ms if isinstance(older, ManualRun) else older
        offer.skip(state, effects, "replaced", nominal_ms)
    del offer.line[:]
    _stop_others(state, offer, effects, _ask_to_stop, "asked")
    if not overlapping_runs(state, offer.row):
        return offer.launch(state, effects)  # No worker was executing the other runs.
    return offer.wait(state, effects)


def _terminate_other(state: State, offer: Offer, effects: Effects) -> int:
    _stop_others(state, offer, effects, _terminate, "terminated")
    return offer.launch(state, effects)


def _allow_all(state: State, offer: Offer, effects: Effects) -> int:
    return offer.launch(state, effects)


POLICIES: dict[str, Callable[[State, Offer, Effects], int]] = {
    "skip": _skip,
    "buffer_one": _buffer_one,
    "buffer_all": _buffer_all,
    "cancel_other": _cancel_other,
    "terminate_other": _terminate_other,
    "allow_all": _allow_all,
}


# -- stopping ------------------------------------------------------------------------------------


def _stop_others(
    state: State,
    offer: Offer,
    effects: Effects,
    stop: Callable[[State, int, Effects], bool],
    reason: str,
) -> None:
    """Stop the other runs, with one event for all, so that a thousand runs do not push out other
    events."""
    runs = sorted(overlapping_runs(state, offer.row))
    stopped = [run_id for run_id in runs if _stop_run(state, run_id, stop, effects)]
    if stopped:
        record_event(
            state,
            offer.row,
            effects,
            "cancelled_other",
            nominal_ms=offer.nominal_ms,
            count=len(stopped),
            reason=reason,
            job_id=stopped[0],
        )
    _record_ends(state)


def _stop_run(
    state: State, run_id: int, stop: Callable[[State, int, Effects], bool], effects: Effects
) -> bool:
    """Stop a run, and return False if it is already stopping. A workflow is cancelled, so it stays
    active until its completed steps are undone."""
    if run_id in state.tables.workflows.by_id:
        return cancel_run(state, run_id, REPLACED_TEXT, effects)
    return (_clean_up if _has_clean_up(state, run_id) else stop)(state, run_id, effects)


def cancel_run(state: State, run_id: int, reason: str, effects: Effects) -> bool:
    """Cancel a run as a client would. Return False if it is already stopping."""
    workflow = state.tables.workflows.by_id.get(run_id)
    if workflow is not None:
        command = CancelWorkflow(run_id, reason)
        return (
            workflow.cancelled is None
            and run_to_end(cancel_workflow(state, command, effects)) is DONE
        )
    job = state.mutable_job(run_id)
    if job is not None and not begin_clean_up(state, job, reason, effects):
        cancel_one(state, job, reason, effects)
    return job is not None


def _has_clean_up(state: State, job_id: int) -> bool:
    return job_id in state.tables.jobs and has_clean_up(state, job_id)


def _clean_up(state: State, job_id: int, effects: Effects) -> bool:
    """Start the clean-up of a durable function's run. No later occurrence cuts the clean-up short.
    Return False if the run was already cancelled."""
    job = state.mutable_job(job_id)
    if job is None or cancellation_reason(state, job) is not None:
        return False
    return begin_clean_up(state, job, REPLACED_TEXT, effects)


def _terminate(state: State, job_id: int, effects: Effects) -> bool:
    """Cancel a run at once. It keeps its resources until its attempt ends, but the schedule does
    not wait for that."""
    job = state.mutable_job(job_id)
    if job is not None:
        cancel_one(state, job, REPLACED_TEXT, effects)
    if job_id in state.tables.stopping.by_job:
        release_schedule_run(state, job_id)
    return job is not None


def _ask_to_stop(state: State, job_id: int, effects: Effects) -> bool:
    """Ask a run to stop. Return False if it was asked or cancelled before.

    A run that is not executing ends at once. Any other ends when its worker reports, or after the
    grace period.
    """
    job = state.tables.jobs.get(job_id)
    if job is None:
        return False  # It is already cancelled.
    if job.state != lifecycle.RUNNING:
        return _terminate(state, job_id, effects)
    extra = extra_of(job)
    if extra.stop_by_ms:
        return False
    extra.stop_by_ms = state.now_ms + STOP_GRACE_MS
    extra.stop_timer = state.timers.add(extra.stop_by_ms, STOP, [job_id])
    effects.jobs_stopping.append((job.worker_id, job_id, job.attempt))
    return True


def cancel_overdue_runs(
    state: State, due_ms: int, job_ids: Sequence[int], effects: Effects
) -> None:
    """Cancel the runs that were asked to stop and whose grace period has ended. This is a timer
    handler."""
    for job_id in job_ids:
        job = state.tables.jobs.row(job_id)
        if job is None or job.extra is None or job.extra.stop_by_ms != due_ms:
            continue
        job.extra.stop_timer = None
        _terminate(state, job_id, effects)


# -- offering ------------------------------------------------------------------------------------


def ensure_waiting(row: ScheduleRow) -> Waiting:
    if row.waiting is None:
        row.waiting = new_waiting()
    return row.waiting


def offer_planned(state: State, row: ScheduleRow, nominal_ms: int, effects: Effects) -> int:
    """Apply the overlap policy to an on-time occurrence. Return the new job's id, or 0."""
    if row.ended == MAX_EXECUTIONS:
        record_event(state, row, effects, "skipped", nominal_ms=nominal_ms, reason=MAX_EXECUTIONS)
        return 0
    if row.id in state.tables.run_index.by_id and state.tables.ledgers.depends_on_past(row.id):
        return _offer_in_order(state, row, nominal_ms, effects)
    if row.overlap == "allow_all" or not overlapping_runs(state, row):
        return launch(state, row, nominal_ms, effects, "launched")
    queue = ensure_waiting(row).buffer
    policy = _buffer_all if _is_spared(state, row) else POLICIES[row.overlap]
    return policy(state, Offer(row, "launched", nominal_ms, queue), effects)


def _is_spared(state: State, row: ScheduleRow) -> bool:
    """Return whether a planned run waits, although its overlap policy might drop it. It does not
    start beside a triggered run, which may write the same date."""
    may_drop = row.overlap in ("skip", "buffer_one")
    return may_drop and protects_dates(state, row.id) and overlaps_only_manual_runs(state, row)


def _offer_in_order(state: State, row: ScheduleRow, nominal_ms: int, effects: Effects) -> int:
    queue = ensure_waiting(row).buffer
    queue.append(nominal_ms)
    turn = next_turn(state, row)
    offer = Offer(row, "launched", queue.pop(), queue)
    if turn is not None and turn.queue is queue and not queue:
        return offer.launch(state, effects)
    return _buffer_all(state, offer, effects)


def offer_manual(
    state: State, row: ScheduleRow, changes: JobChanges, overlap: str, effects: Effects
) -> int:
    if overlap == "allow_all" or not overlapping_runs(state, row):
        return launch(state, row, state.now_ms, effects, "triggered", changes)
    queue = ensure_waiting(row).manual
    offer = Offer(row, "triggered", state.now_ms, queue, changes)
    return POLICIES[overlap](state, offer, effects)


def queue_catchup(state: State, row: ScheduleRow, late: Sequence[int], effects: Effects) -> None:
    """Queue late occurrences for catch-up, oldest first. Beyond LATE_MAX the oldest are dropped."""
    queue = ensure_waiting(row).late
    queue.extend(late)
    record_event(
        state, row, effects, "catchup", nominal_ms=late[0], last_ms=late[-1], count=len(late)
    )
    if row.ended == MAX_EXECUTIONS:
        drop_planned(state, row, MAX_EXECUTIONS, effects)
    excess = len(queue) - LATE_MAX
    if excess > 0:
        record_event(
            state,
            row,
            effects,
            "skipped",
            nominal_ms=queue[0],
            last_ms=queue[excess - 1],
            count=excess,
            reason="backlog_full",
        )
        del queue[:excess]


# -- when there is room --------------------------------------------------------------------------


def settle_ended_runs(state: State, effects: Effects) -> None:
    """Record the runs that ended in this command, then start the occurrences that waited."""
    while state.runs_ended or state.schedules_freed:
        _record_ends(state)
        freed, state.schedules_freed = state.schedules_freed, {}
        for schedule_id in freed:
            row = state.tables.schedules.get(schedule_id)
            if row is not None:
                release(state, row, effects)


def _record_ends(state: State) -> None:
    ended, state.runs_ended = state.runs_ended, []
    for job in ended:
        extra = job.extra
        assert extra is not None
        on_run_ended(state, extra.schedule_id, job.id, job.state, extra.nominal_ms)


def release(state: State, row: ScheduleRow, effects: Effects) -> None:
    """Start waiting runs while there is room: manual runs, then planned occurrences, then
    backfills. A pause holds back only the planned occurrences."""
    is_ordered = state.tables.ledgers.depends_on_past(row.id)
    waiting = ensure_waiting(row) if is_ordered else row.waiting
    if waiting is None:
        return
    while waiting.manual and not overlapping_runs(state, row):
        manual = waiting.manual.pop(0)
        launch(state, row, manual.nominal_ms, effects, "triggered", manual.changes)
    (_release_in_order if is_ordered else _release_by_policy)(state, row, waiting, effects)
    if not (waiting.late or waiting.buffer or waiting.manual or waiting.backfills):
        row.waiting = None


def _release_by_policy(state: State, row: ScheduleRow, waiting: Waiting, effects: Effects) -> None:
    while not row.paused and (waiting.late or waiting.buffer) and has_room(state, row, row.overlap):
        queue, kind = _next_queue(row, waiting)
        launch(state, row, queue.pop(0), effects, kind)
    for backfill in waiting.backfills.values():
        _start_backfill_runs(state, row, backfill, effects)


def _release_in_order(state: State, row: ScheduleRow, waiting: Waiting, effects: Effects) -> None:
    while (turn := next_turn(state, row)) is not None:
        if turn.rerun is not None:
            run_to_end(start_rerun(state, turn.rerun, effects))
            continue
        offer = Offer(row, turn.kind, turn.nominal_ms, turn.queue, backfill=turn.backfill)
        offer.line.remove(turn.nominal_ms)
        if reason := _skip_reason(state, offer, ()):
            offer.skip(state, effects, reason)
        else:
            offer.launch(state, effects)
    for backfill in waiting.backfills.values():
        finish_if_done(state, row, backfill, effects)


def has_room(state: State, row: ScheduleRow, overlap: str) -> bool:
    runs = overlapping_runs(state, row)
    return not runs or (overlap == "allow_all" and len(runs) < CATCHUP_RUNS_MAX)


def backfill_has_room(state: State, row: ScheduleRow, backfill: Backfill) -> bool:
    runs = backfill.runs
    if runs is not None and runs.max_parallel:
        return len(runs.active) < runs.max_parallel
    return has_room(state, row, backfill.overlap)


def _next_queue(row: ScheduleRow, waiting: Waiting) -> tuple[Any, str]:
    """Choose whether a schedule launches a buffered or a late occurrence next. Return that queue
    and the kind of launch. The earlier nominal time wins, except that an occurrence that replaced
    other runs does not wait behind late ones."""
    late, buffer = waiting.late, waiting.buffer
    if buffer and (not late or row.overlap in NON_QUEUEING_POLICIES or buffer[0] < late[0]):
        return buffer, "launched"
    return late, "late"


def _start_backfill_runs(
    state: State, row: ScheduleRow, backfill: Backfill, effects: Effects
) -> None:
    if backfill.finished_ms:
        return
    queue = backfill.buffer if backfill.per_minute else backfill.waiting
    if queue and backfill_has_room(state, row, backfill):
        runs = state.tables.runs.get(row.id, ()) if backfill.max_parallel else ()
        active = {run_nominal_ms(state, each) for each in runs}
        # A deleted schedule with this id may have left runs. They do not run the current
        # definition, so the backfill waits for them and then runs their dates too.
        blocked = {
            run_nominal_ms(state, r) for r in runs if created_ms_of(state, r) < row.created_ms
        }
        if awaits_running_dates(state, backfill):
            blocked = active
        while (position := next_backfill_position(state, row, backfill, blocked)) is not None:
            offer = Offer(row, "backfilled", queue.pop(position), queue, backfill=backfill)
            if reason := _skip_reason(state, offer, active):
                offer.skip(state, effects, reason)
            else:
                offer.launch(state, effects)
    finish_if_done(state, row, backfill, effects)


def next_backfill_position(
    state: State, row: ScheduleRow, backfill: Backfill, blocked: Container[int]
) -> int | None:
    """Return the position of the occurrence that a backfill may start now, or None. The `blocked`
    occurrences cannot start yet, but count against the backfill's `max_parallel`."""
    queue, runs = backfill.buffer if backfill.per_minute else backfill.waiting, backfill.runs
    if not queue or not backfill_has_room(state, row, backfill):
        return None
    if runs is None or not runs.max_parallel:
        return 0
    capacity = min(runs.max_parallel - len(runs.active), len(queue))
    return next((position for position in range(capacity) if queue[position] not in blocked), None)


def _skip_reason(state: State, offer: Offer, active: Container[int]) -> str:
    """Return why a backfill skips this occurrence, or an empty string. The leader leaves out the
    occurrences that have succeeded, but more may succeed while the backfill waits. A success
    that has become stale since does not count."""
    runs = offer.backfill.runs if offer.backfill is not None else None
    if offer.nominal_ms in active:
        return "already_running"
    if runs is not None and runs.skip_succeeded:
        ledger, at_ms = stored_ledger(state, offer.row), offer.nominal_ms
        if ledger and (date := ledger.find(at_ms)) and date.is_stale:
            return ""
        latest = ledger.find(at_ms) if ledger else state.tables.run_index.find(offer.row.id, at_ms)
        start_ms = runs.starts.get(offer.nominal_ms)  # An earlier plan may have had another.
        if latest and latest.state == lifecycle.COMPLETED and latest.start_ms == start_ms:
            return "already_succeeded"
    return ""


def assured_times(state: State, schedule_id: str) -> set[int]:
    """Return the nominal times that wait for a new run, except where a backfill may skip them."""
    row = state.tables.schedules.get(schedule_id)
    if row is None or row.waiting is None:
        return set()
    ledger, times = ledger_of(state, row), {*row.waiting.late, *row.waiting.buffer}
    dates = (*ledger.unsettled, *ledger.intervals)
    running = {each.nominal_ms for each in dates if each.state == lifecycle.RUNNING}
    succeeding = {
        each.nominal_ms
        for each in dates
        if each.state in (lifecycle.RUNNING, lifecycle.COMPLETED) and not each.is_stale
    }
    for backfill in row.waiting.backfills.values():
        queued = {*backfill.waiting, *backfill.buffer}
        if backfill.runs is not None and backfill.runs.skip_succeeded:
            queued -= succeeding
        if not (ledger.depends_on_past or awaits_running_dates(state, backfill)):
            queued -= running
        is_offered = backfill.per_minute and not (backfill.max_parallel or ledger.depends_on_past)
        if not is_offered or backfill.overlap in ("buffer_all", "allow_all"):
            times |= queued
    return times


# -- backfills with a rate -----------------------------------------------------------------------


def advance_backfill(state: State, row: ScheduleRow, backfill: Backfill, effects: Effects) -> None:
    """Pass the next occurrence of a rate-limited backfill to the overlap policy, and set the timer
    for the following one. The interval is measured from now, so that a stalled cluster causes no
    burst."""
    backfill.timer, backfill.next_ms = None, 0
    nominal_ms = backfill.waiting.pop(0)
    offer = Offer(row, "backfilled", nominal_ms, backfill.buffer, backfill=backfill)
    if backfill.max_parallel or state.tables.ledgers.depends_on_past(row.id):
        backfill.buffer.append(nominal_ms)
        state.schedules_freed[row.id] = None
    elif reason := _skip_reason(state, offer, ()):
        offer.skip(state, effects, reason)
    elif overlapping_runs(state, row):
        POLICIES[backfill.overlap](state, offer, effects)
    else:
        offer.launch(state, effects)
    if backfill.waiting:
        backfill.next_ms = state.now_ms + max(60_000 // backfill.per_minute, 1)
        backfill.timer = state.timers.add(backfill.next_ms, BACKFILL, [row.id])
    finish_if_done(state, row, backfill, effects)


def advance_due_backfills(
    state: State, due_ms: int, schedule_ids: Sequence[str], effects: Effects
) -> None:
    """Advance each rate-limited backfill that is due by one occurrence. A schedule with two due
    backfills is listed twice. This is a timer handler."""
    for schedule_id in dict.fromkeys(schedule_ids):
        row = state.tables.schedules.get(schedule_id)
        if row is None or row.waiting is None:
            continue
        for backfill in list(row.waiting.backfills.values()):
            if backfill.next_ms == due_ms:
                advance_backfill(state, row, backfill, effects)


def finish_if_done(state: State, row: ScheduleRow, backfill: Backfill, effects: Effects) -> None:
    """Finish a backfill that has nothing left to start. With `max_parallel`, its runs must also
    have ended."""
    if backfill.waiting or backfill.buffer or backfill.finished_ms:
        return
    runs = backfill.runs
    if runs is not None:
        runs.starts = {}
    if runs is None or not (runs.max_parallel and runs.active):
        backfill.finished_ms = state.now_ms
        record_event(
            state, row, effects, "backfill_finished", count=backfill.launched, reason=backfill.note
        )
