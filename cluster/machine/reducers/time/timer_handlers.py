"""The handlers of due timers. They run at the start of every batch, on every node."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from cluster.machine.base.feature_levels import LEVEL_13, LEVEL_14, LEVEL_18
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.effects import Effects
from cluster.machine.reducers.alerts.checkins import on_due_timer
from cluster.machine.reducers.attempts.failed_attempts import (
    DEADLINE_TEXT,
    clean_up_after_deadline,
    clean_up_before,
)
from cluster.machine.reducers.broker import records
from cluster.machine.reducers.durable import event_retention as retention
from cluster.machine.reducers.durable.cleanup_on_cancel import is_cleaning_up, wake_for_clean_up
from cluster.machine.reducers.durable.outlasting_jobs import check_loose_end
from cluster.machine.reducers.durable.wakeups import drop_expired_events
from cluster.machine.reducers.jobs.create_cancel_expire import fail_pending_job
from cluster.machine.reducers.jobs.keys.unique_and_idempotency_keys import expire_keys
from cluster.machine.reducers.jobs.storage import bulk_fast_paths
from cluster.machine.reducers.jobs.storage.create_delay_discard import DUE_HANDLERS
from cluster.machine.reducers.journals.clean_up import is_resumed_for_clean_up
from cluster.machine.reducers.limits import adaptive_concurrency, budget_periods
from cluster.machine.reducers.locks import grants
from cluster.machine.reducers.locks.lingering import check_lingering_lock
from cluster.machine.reducers.mailboxes import retention as mailboxes
from cluster.machine.reducers.schedules.overlap import advance_due_backfills, cancel_overdue_runs
from cluster.machine.reducers.workflows.event_delivery import expire_wait
from cluster.machine.reducers.workflows.expected_events import expire_event
from cluster.machine.state import State
from cluster.machine.stored.alerts.tables import TIMER_PREFIX as CHECKIN
from cluster.machine.stored.broker import tables as broker_tables
from cluster.machine.stored.durable.tables.event_backlogs import BACKLOG_PREFIX as BACKLOG
from cluster.machine.stored.durable.tables.functions import PAST_EVENT_PREFIX as PAST_EVENT
from cluster.machine.stored.durable.tables.loose_ends import TIMER_PREFIX as LOOSE_END
from cluster.machine.stored.hooks.tables import PREFIX as EVENT
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.limits.tables import budgets, lowered_limits
from cluster.machine.stored.locks.tables.locks import PREFIX as LOCK
from cluster.machine.stored.locks.tables.shared_locks import TIMER_PREFIX as SHARED_LOCK
from cluster.machine.stored.mailboxes.tables import PREFIX as MAILBOX
from cluster.machine.stored.time.replicated_timers import (
    BACKFILL,
    DEADLINE,
    EXPIRE,
    KEYS,
    OVERDUE,
    SCHEDULE,
    STOP,
)
from cluster.machine.stored.undo.tables import PREFIX as UNDO
from cluster.machine.stored.workflows.tables.workflows import WAIT_TIMER_PREFIX
from cluster.machine.tables import Job

EXPIRED_TEXT = "nobody started it before expires_at"
EXPIRED = lifecycle.transitions("expire")
KEYS_PER_YIELD = 100  # keys between yields; each may start a workflow step


def fire(
    state: State, due_ms: int, kind: int, members: list[Any], effects: Effects
) -> Yielding[None] | None:
    """Fire the timers of one kind and due time. Returns a generator if the handler works in steps.
    Members that no longer wait for the timer are skipped."""
    return _TIMER_HANDLERS[kind](state, due_ms, members, effects)


def _keys_due(state: State, due_ms: int, members: list[Any], effects: Effects) -> Yielding[None]:
    for count, prefixed_key in enumerate(expire_keys(state, due_ms), 1):
        if count % KEYS_PER_YIELD == 0:
            yield
        steps = EXPIRY_HANDLERS[prefixed_key[:2]](state, prefixed_key[2:], due_ms, effects)
        if steps is not None:
            yield from steps


def _undo_expired(state: State, undo_id: str, due_ms: int, effects: Effects) -> None:
    state.tables.undo_log.drop(int(undo_id))


# The expiry handler of each table, by the prefix of the table's timer keys.
EXPIRY_HANDLERS: dict[str, Callable[[State, str, int, Effects], Yielding[None] | None]] = {
    LOCK: grants.expire,
    broker_tables.TIMER_PREFIX: records.expire,
    EVENT: expire_event,
    WAIT_TIMER_PREFIX: expire_wait,
    CHECKIN: on_due_timer,
    PAST_EVENT: drop_expired_events,
    BACKLOG: retention.expire_events,
    MAILBOX: mailboxes.expire,
    UNDO: _undo_expired,
    LOOSE_END: check_loose_end,
    SHARED_LOCK: check_lingering_lock,
    lowered_limits.TIMER_PREFIX: adaptive_concurrency.recover,
    budgets.TIMER_PREFIX: budget_periods.end_period,
}


def _schedules_due(state: State, due_ms: int, members: list[str], effects: Effects) -> None:
    for schedule_id in members:
        row = state.tables.schedules.get(schedule_id)
        if row is not None and row.next_fire_ms == due_ms and row.timer is not None:
            row.timer = None
            state.due_schedules[schedule_id] = None
            effects.schedules_due.append((schedule_id, due_ms))


def _jobs_overdue(state: State, due_ms: int, members: list[int], effects: Effects) -> None:
    """Report attempts that have exceeded their timeout. The leader decides what happens to them."""
    for job_id in members:
        job = state.tables.jobs.row(job_id)
        if (
            job is not None
            and job.state == lifecycle.RUNNING
            and job.timer is not None
            and job.timer.due_ms == due_ms
        ):
            job.timer = None
            effects.jobs_overdue.append((job.id, job.attempt))


def _job_expired(state: State, job: Job, due_ms: int, effects: Effects) -> None:
    if job.extra is None or job.extra.expires_at_ms != due_ms:
        return
    was_waiting, job.extra.expire_timer = job.extra.expire_timer is not None, None
    if state.level >= LEVEL_13 and was_waiting and is_cleaning_up(state, job.id):
        job.extra.expires_at_ms = 0  # Its clean-up waits for a worker without a limit.
    elif job.state in EXPIRED and was_waiting:
        is_stopped = (
            state.level >= LEVEL_14 and job.id in state.tables.functions.declarations.diverged
        )
        if is_stopped or clean_up_before(state, job, "expired", EXPIRED_TEXT):
            job.extra.expires_at_ms = 0  # It waits for a worker that can run it, or clean up.
            if not is_stopped:
                wake_for_clean_up(state, job, effects)
        else:
            fail_pending_job(state, job, "expired", EXPIRED_TEXT, effects)


def _job_past_deadline(state: State, job: Job, due_ms: int, effects: Effects) -> None:
    if job.extra is None or job.extra.deadline_ms != due_ms:
        return
    if job.extra.deadline_timer is None:
        return  # listed twice: by its own timer and by one that it shared before
    job.extra.deadline_timer = None
    if job.state in EXPIRED:
        if not clean_up_after_deadline(state, job):
            fail_pending_job(state, job, "deadline", DEADLINE_TEXT, effects)
        else:
            wake_for_clean_up(state, job, effects)
    elif job.state == lifecycle.RUNNING and _acts_on_cancellation(state, job):
        clean_up_after_deadline(state, job)  # No further step begins.
        effects.functions_woken.append((job.worker_id, job.id, job.attempt))
    elif job.state == lifecycle.RUNNING:
        # A running job without a timer counts as overdue, so a new leader finds it too.
        state.timers.release(job)
        effects.jobs_overdue.append((job.id, job.attempt))


def _acts_on_cancellation(state: State, job: Job) -> bool:
    """Return whether a running job is a durable function that cleans up. Its worker stops it at the
    deadline, but first lets a running step that has an undo finish."""
    functions = state.tables.functions
    is_declared = functions.declarations.is_declared(job.id, job.attempt)
    return state.level >= LEVEL_18 and is_declared and is_resumed_for_clean_up(state, job)


class TimeLimit(NamedTuple):
    """A kind of time limit of jobs, with the error of a waiting job that reaches it."""

    timer_field: str  # of `JobExtra`
    error_type: str
    message: str
    on_reached: Callable[[State, Job, int, Effects], None]


EXPIRY = TimeLimit("expire_timer", "expired", EXPIRED_TEXT, _job_expired)
TOTAL_TIMEOUT = TimeLimit("deadline_timer", "deadline", DEADLINE_TEXT, _job_past_deadline)


def _limit_due(
    limit: TimeLimit, state: State, due_ms: int, members: list[int], effects: Effects
) -> None:
    _reach_limit(state, limit, due_ms, members, effects)


@bulk_fast_paths.expire.with_fallback
def _reach_limit(
    state: State, limit: TimeLimit, due_ms: int, job_ids: list[int], effects: Effects
) -> int:
    """Handle the time limit of those jobs that are live, and return their number."""
    jobs = [*filter(None, state.mutable_jobs(job_ids))]
    for job in jobs:
        limit.on_reached(state, job, due_ms, effects)
    return len(jobs)


_TIMER_HANDLERS: dict[int, Callable[[State, int, list[Any], Effects], Yielding[None] | None]] = {
    **DUE_HANDLERS,
    OVERDUE: _jobs_overdue,
    EXPIRE: partial(_limit_due, EXPIRY),
    DEADLINE: partial(_limit_due, TOTAL_TIMEOUT),
    SCHEDULE: _schedules_due,
    KEYS: _keys_due,
    BACKFILL: advance_due_backfills,
    STOP: cancel_overdue_runs,
}
