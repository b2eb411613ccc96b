"""The reducers for attempts that end without success: failed, deferred or released by the worker.

A report for any attempt other than the running one is refused.
"""

import json
from itertools import takewhile

import msgspec

from cluster.machine.base.command_results import NONE_REFUSED, Result, Settled
from cluster.machine.base.feature_levels import (
    LEVEL_13,
    LEVEL_14,
    LEVEL_15,
    LEVEL_16,
    LEVEL_18,
    LEVEL_19,
)
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.commands import FailByOutage, FailJobs, JobFailure, PostponeJobs, ReleaseJobs
from cluster.machine.effects import Effects, Finished, note_returning
from cluster.machine.feature_level_support import LEVEL_5, LEVEL_7, LEVEL_10
from cluster.machine.reducers.jobs.cost_totals import (
    charge_failed_attempt,
    record_dropped_attempt,
    record_suspension,
    record_unreported_time,
)
from cluster.machine.reducers.jobs.create_cancel_expire import extra_of, move_expiry
from cluster.machine.reducers.jobs.ending.cancel_while_running import record_stopped
from cluster.machine.reducers.jobs.ending.retry_limit import (
    record_retry_limit,
    retry_limit,
    tasks_without_retries,
)
from cluster.machine.reducers.jobs.finishing import (
    finish_as_dead_letter,
    finish_job,
    release_worker,
)
from cluster.machine.reducers.jobs.keys.release_pins import pin_release
from cluster.machine.reducers.journals.clean_up import is_resumed_for_clean_up, note_cancelled_waits
from cluster.machine.reducers.journals.steps_kept_on_retry import (
    has_begun,
    is_lasting,
    may_owe_undos,
)
from cluster.machine.reducers.limits import adaptive_concurrency, circuit_breakers
from cluster.machine.reducers.locks.retention import Retention, retain_locks
from cluster.machine.reducers.registry import reduces
from cluster.machine.reducers.workflows.late_waits import impose_missed_deadline
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import (
    COMPLETED,
    ENDING_MARK,
    LASTING_MARK,
    RANDOM_MARK,
    TIME_MARK,
)
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import Attempt, text_length
from cluster.machine.stored.jobs.storage.rows import JobExtra
from cluster.machine.stored.jobs.tables.cost_totals import WASTED_OUTCOMES
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.time.replicated_timers import EXPIRE
from cluster.machine.tables import Job
from quorate.wire.contracts import ARGUMENTS_DO_NOT_FIT
from quorate.wire.durable import REPLAY_DIVERGED, UNDOS_ONLY_AFTER
from quorate.wire.frames import ONCE_LABEL

ATTEMPTS_KEPT_MAX = 50
LOG_CHARACTERS_KEPT_MAX = 65_536  # per job, over all attempts
ATTEMPTS_PER_YIELD = 500  # attempts between yields
LOSSES_MAX = 20  # lost attempts that are excused, because the job itself may be crashing workers
DEADLINE_TEXT = "total_timeout_seconds passed"
CLEANED_UP_TEXT = (
    f"{DEADLINE_TEXT}, and the clean-up steps of the function have run. A retry would only repeat "
    "this error, so submit the job again or retry it from a step"
)

RELEASE = lifecycle.transitions("release")
RETRY = lifecycle.transitions("retry")
CANCEL = lifecycle.transitions("cancel")
DUE_NOW = lifecycle.transitions("due")


@reduces(FailJobs)
def fail_jobs(state: State, command: FailJobs, effects: Effects) -> Yielding[Result]:
    refused: list[int] = []
    for start in range(0, len(command.failures), ATTEMPTS_PER_YIELD):
        if start:
            yield
        for failure in command.failures[start : start + ATTEMPTS_PER_YIELD]:
            job = _running_job(state, failure.job_id, failure.attempt, command.worker_id, refused)
            if job is not None:
                fail_attempt(state, job, failure, effects)
    return Settled(refused) if refused else NONE_REFUSED


@reduces(FailByOutage)
def fail_by_outage(state: State, command: FailByOutage, effects: Effects) -> Yielding[Result]:
    """Record outage failures. If a circuit breaker is open, or the attempt ran above an adaptive
    limit, the job is deferred and uses no retry."""
    refused: list[int] = []
    for count, failure in enumerate(command.failures, 1):
        if count % ATTEMPTS_PER_YIELD == 0:
            yield
        job = _running_job(state, failure.job_id, failure.attempt, command.worker_id, refused)
        if job is None:
            continue
        is_open = circuit_breakers.fail_by_outage(state, job)
        if command.free_retries_ms:
            adaptive_concurrency.record_outage(state, job)
        free_retry_ms = command.free_retries_ms[count - 1] if command.free_retries_ms else 0
        if is_open and not command.is_final and not starts_only_once(state, job):
            run_at_ms = circuit_breakers.deferred_until_ms(state, job)
            if command.not_before_ms:
                run_at_ms = max(run_at_ms, command.not_before_ms[count - 1])
        elif free_retry_ms and _has_free_retry(state, job):
            run_at_ms = max(free_retry_ms, state.now_ms)
        else:
            fail_attempt(state, job, failure, effects)
            continue
        error = failure.error_type, failure.error_message, failure.log
        record_attempt(state, job, "postponed", *error)
        _end_without_failure(state, job, run_at_ms, effects)
    return Settled(refused) if refused else NONE_REFUSED


def _has_free_retry(state: State, job: Job) -> bool:
    tables = state.tables
    if is_stopping(job) or not adaptive_concurrency.ran_above_limit(tables, job):
        return False
    return adaptive_concurrency.free_retries_left(tables, job, ATTEMPTS_KEPT_MAX) > 0


def _running_job(
    state: State, job_id: int, attempt: int, worker_id: int, refused: list[int]
) -> Job | None:
    """Return the job if this attempt is running on this worker. Otherwise add it to `refused`."""
    job = state.tables.jobs.row(job_id)
    if (
        job is not None
        and job.state == lifecycle.RUNNING
        and job.attempt == attempt
        and (not worker_id or job.worker_id == worker_id)
    ):
        return job
    refused.append(job_id)
    record_stopped(state, job_id, attempt, worker_id)
    return None


def fail_attempt(state: State, job: Job, failure: JobFailure, effects: Effects) -> None:
    """Handle a failed attempt. The job is retried at the time that the leader chose. It becomes a
    dead letter if there is no such time or its deadline comes first. A job that was asked to stop
    is cancelled."""
    if failure.outcome == "released" and state.level >= LEVEL_16:
        release_attempt(state, job, effects, failure.log)
        return
    is_excused = failure.outcome == "lost" and (
        made_progress(state, job) or (not failure.error_type and state.level >= LEVEL_7)
    )
    extra = record_attempt(
        state, job, failure.outcome, failure.error_type, failure.error_message, failure.log
    )
    if is_excused and not starts_only_once(state, job):
        _end_without_failure(state, job, state.now_ms, effects, keeps_place=True)
        return
    is_refusal = failure.outcome == "postponed" and failure.error_type == ARGUMENTS_DO_NOT_FIT
    if is_refusal and state.level >= LEVEL_15:
        _end_without_failure(state, job, max(failure.retry_at_ms, state.now_ms), effects)
        return
    declarations = state.tables.functions.declarations
    if (
        failure.error_type == REPLAY_DIVERGED
        and declarations.is_declared(job.id, job.attempt)
        and failure.retry_at_ms
    ):
        # A dead letter would undo the function's calls and close its waits.
        declarations.mark_diverged(job.id)
        run_at_ms = max(failure.retry_at_ms, state.now_ms)
        _end_without_failure(state, job, run_at_ms, effects, latest_ms=state.now_ms)
        return
    record_retry_limit(state, job, tasks_without_retries(state, job.worker_id))
    release_worker(state, job)
    if extra.stop_by_ms:
        _cancel_stopping_job(state, job, failure.error_message, failure.log, effects)
        return
    if (
        failure.error_type == "cancelled"
        and (reason := cancellation_reason(state, job)) is not None
    ):
        _end_cleaned_up(state, job, reason, failure.log, effects)
        return
    # A function that raised an error has already run its `finally` blocks.
    if extra.deadline_ms and failure.outcome != "failed":
        is_late = extra.deadline_ms <= max(failure.retry_at_ms, state.now_ms)
        is_deadline = is_late or failure.error_message == DEADLINE_TEXT
        if is_deadline and clean_up_after_deadline(state, job):
            _requeue(state, job, state.now_ms, effects)
            return
    if failure.outcome != "failed" and _has_met_deadline(state, job):
        _requeue(state, job, state.now_ms, effects)
        return
    if failure.outcome == "timeout" and failure.retry_at_ms and _has_saved_step(state, job):
        _requeue(state, job, state.now_ms, effects)
        return
    job.failures += 1
    retry_at_ms = failure.retry_at_ms and max(failure.retry_at_ms, state.now_ms)
    if not retry_at_ms or 0 < extra.deadline_ms <= retry_at_ms:
        if _clean_up_in_next_attempt(state, job, failure):
            _requeue(state, job, state.now_ms, effects)
            return
        finished = Finished(
            job=job,
            finished_ms=state.now_ms,
            output=None,
            error_type=failure.error_type,
            error_message=failure.error_message,
            log=failure.log,
        )
        finish_as_dead_letter(state, job, finished, effects)
        return
    state.totals.retries += 1
    effects.jobs_retrying += 1
    _requeue(state, job, retry_at_ms, effects)


def was_cut_short(outcome: str, error_type: str) -> bool:
    """Return whether a worker may have had to end such an attempt before its clean-up."""
    return outcome == "timeout" or error_type == "ProcessCrashed"


def _clean_up_in_next_attempt(state: State, job: Job, failure: JobFailure) -> bool:
    """Handle a last attempt that may have been lost, killed or abandoned before its clean-up. If
    one more attempt must run it, cancel the function and return True. The replay itself may crash
    or hang, so one further attempt only runs the undos; see `UNDOS_ONLY_AFTER`."""
    if failure.outcome == "lost":
        return (
            not failure.retry_at_ms
            and not _has_only_values_without_retries(state, job)
            and clean_up_before(state, job, failure.error_type, failure.error_message)
        )
    is_cut_short = was_cut_short(failure.outcome, failure.error_type)
    row = state.tables.functions.find(job.id) if is_cut_short else None
    if state.level < LEVEL_19 or row is None or not may_owe_undos(row):
        return False
    if (cancellation := row.cancellation()) is not None:
        has_attempt_left = job.failures <= job.spec_row.spec.max_retries + UNDOS_ONLY_AFTER
        return has_attempt_left or cancellation.attempt == job.attempt
    return clean_up_before(state, job, failure.error_type, failure.error_message)


def _has_met_deadline(state: State, job: Job) -> bool:
    """Return whether the total timeout has cancelled the function during this attempt. If that
    attempt is lost or times out, the next one cleans up."""
    row = state.tables.functions.find(job.id) if state.level >= LEVEL_18 else None
    record = None if row is None else row.cancellation()
    return record is not None and record.event_number > 0 and record.attempt == job.attempt


def _has_saved_step(state: State, job: Job) -> bool:
    """Return whether this attempt of a durable function has completed a step. Its timeout then uses
    no retry. Jobs on external engines save steps too, but do not declare themselves."""
    table = state.tables.functions
    if state.level < LEVEL_14 or not table.declarations.is_declared(job.id, job.attempt):
        return False
    own = takewhile(
        lambda each: each.attempt == job.attempt, reversed(table.by_job[job.id].records)
    )
    marks = ENDING_MARK, LASTING_MARK
    return any(each.kind == COMPLETED and each.event_number not in marks for each in own)


def clean_up_before(state: State, job: Job, error_type: str, message: str) -> bool:
    """Handle a permanent failure that no worker has seen. If the job's function cleans up, cancel
    the function and return True. The caller then lets the job run, and it fails afterwards."""
    table = state.tables.functions
    row = table.find(job.id) if state.level >= LEVEL_14 else None
    if (
        row is None
        or not row.records
        or row.cancellation()
        or not is_resumed_for_clean_up(state, job)
    ):
        return False
    note_cancelled_waits(state, job.id)
    record = row.new_cancellation(message, state.now_ms, job.attempt)
    table.add(row, msgspec.structs.replace(record, event=error_type))
    return True


def cancellation_reason(state: State, job: Job) -> str | None:
    """Return the cancellation reason if the job's function is running its clean-up steps, or
    None."""
    row = state.tables.functions.find(job.id)
    record = None if row is None else row.cancellation()
    return None if record is None else msgspec.json.decode(bytes(record.value), type=str)


def clean_up_after_deadline(state: State, job: Job) -> bool:
    """Handle the total timeout of a job. If its function cleans up, cancel the function, remove the
    deadline and return True. The caller then lets the job run."""
    table, extra = state.tables.functions, job.extra
    row = table.find(job.id)
    if (
        row is None
        or extra is None
        or not extra.deadline_ms
        or not is_resumed_for_clean_up(state, job)
    ):
        return False
    if row.cancellation() is None:
        note_cancelled_waits(state, job.id)
        record = row.new_cancellation(DEADLINE_TEXT, state.now_ms, job.attempt)
        timeout_ms = max(extra.deadline_ms - job.created_ms, 1)
        table.add(row, msgspec.structs.replace(record, event_number=timeout_ms))
    if extra.deadline_timer is not None:
        state.timers.drop(extra.deadline_timer)
    extra.deadline_ms, extra.deadline_timer = 0, None
    return True


def _end_cleaned_up(state: State, job: Job, reason: str, log: str, effects: Effects) -> None:
    """End a job after its clean-up steps, with the outcome that it would have had without them."""
    row = state.tables.functions.by_job[job.id]
    record, text = row.cancellation(), CLEANED_UP_TEXT
    if record is not None and record.event:
        if record is row.records[-1]:  # No clean-up step has run, so a retry can continue.
            state.tables.functions.put_records(row, row.records[:-1])
        finish_as_dead_letter(
            state,
            job,
            Finished(
                job=job,
                finished_ms=state.now_ms,
                output=None,
                error_type=record.event,
                error_message=reason,
                log=log,
            ),
            effects,
        )
        return
    if record is None or not record.event_number:
        _cancel_stopping_job(state, job, reason or "cancelled", log, effects)
        return
    extra_of(job).deadline_ms = job.created_ms + record.event_number
    if state.level >= LEVEL_13 and record is row.records[-1] and not _had_last_timeout(job):
        # No clean-up step has run, so a retry can continue the function.
        state.tables.functions.put_records(row, row.records[:-1])
        text = DEADLINE_TEXT
    finish_as_dead_letter(
        state,
        job,
        Finished(
            job=job,
            finished_ms=state.now_ms,
            output=None,
            error_type="deadline",
            error_message=text,
            log=log,
        ),
        effects,
    )


def _had_last_timeout(job: Job) -> bool:
    """Return whether an attempt may have timed out with no retry left. Its worker then runs the
    clean-up steps without waiting for a cancellation record."""
    has_timed_out = any(each.outcome == "timeout" for each in extra_of(job).attempts or ())
    return has_timed_out and job.failures >= job.spec_row.spec.max_retries


def starts_only_once(state: State, job: Job) -> bool:
    """Return whether a running job has no retries, and `on_shutdown="fail"` on its worker. Nothing
    excuses the failure of such an attempt, unless it only runs clean-up steps."""
    spec = job.spec_row.spec
    if retry_limit(state, job) or state.level < LEVEL_16:
        return False
    worker = state.tables.workers.get(job.worker_id)
    if worker is None or not (tasks := worker.spec.labels.get(ONCE_LABEL)):
        return False
    return json.dumps(spec.name) in tasks and cancellation_reason(state, job) is None


def made_progress(state: State, job: Job) -> bool:
    """Return whether the attempt saved a new step or checkpoint. A lost worker then does not count
    as a failure, because a job that runs for hours may lose many workers."""
    has_moved = state.tables.functions.was_advanced_by(job.id, job.attempt)
    has_moved = has_moved and not _has_only_values_without_retries(state, job)
    # Saved arguments are no progress: the next attempt would repeat all of the work.
    if has_moved and (state.level < LEVEL_16 or has_begun(state, job.id)):
        return True  # this terminates, because the number of steps is limited
    return state.tables.checkpoints.was_advanced_by(job.id, job.attempt) and may_be_lost_again(job)


def _has_only_values_without_retries(state: State, job: Job) -> bool:
    """Return whether a job with `max_retries=0` has saved nothing but values such as `ctx.now()`.
    A replay, even for clean-up, would repeat all of its work."""
    row = state.tables.functions.find(job.id) if state.level >= LEVEL_18 else None
    if row is None or row.waits or row.times_away or state.tables.callers.find(job.id) is not None:
        return False
    if retry_limit(state, job):
        return False
    saved = {(each.kind, each.event_number) for each in row.records if not is_lasting(each)}
    return bool(saved) and saved <= {(COMPLETED, RANDOM_MARK), (COMPLETED, TIME_MARK)}


def may_be_lost_again(job: Job) -> bool:
    """Return whether the job has had fewer than LOSSES_MAX lost attempts."""
    attempts = job.extra.attempts if job.extra is not None else None
    return sum(attempt.outcome == "lost" for attempt in attempts or ()) < LOSSES_MAX


def _requeue(
    state: State,
    job: Job,
    run_at_ms: int,
    effects: Effects,
    *,
    keeps_place: bool = False,
    retention: Retention = Retention.EVERYTHING,
) -> None:
    """Requeue the job, either as ready or to be retried at `run_at_ms`. With `keeps_place`, a ready
    job keeps its old due time, by which its queue is ordered."""
    if job.id in state.tables.functions.by_job:
        retain_locks(state, job, retention)
    if state.tables.loose_ends.outlasting:
        state.jobs_waiting.append(job.id)
    old_due_ms, job = job.run_at_ms, _requeued_row(state, job, run_at_ms)
    if run_at_ms <= state.now_ms:
        if keeps_place and state.level >= LEVEL_14:
            job.run_at_ms = min(old_due_ms, run_at_ms)
            note_returning(effects, (job.id,))
        state.make_ready(job, RELEASE[job.state], effects)
        return
    state.tables.count(job, job.state, -1)
    job.state = RETRY[job.state]
    state.tables.count(job, job.state, +1)
    job.timer = state.timers.add_due(run_at_ms, job.id)


def suspend_attempt(
    state: State,
    job: Job,
    run_at_ms: int,
    effects: Effects,
    *,
    retention: Retention,
    slotless_ms: int = 0,
) -> None:
    """Suspend a durable function until `run_at_ms`, ending its attempt without a failure. An
    earlier deadline is handled by its own timer."""
    record_suspension(state, job, slotless_ms)
    if state.tables.workers.rates:
        charge_failed_attempt(state, job)
    _end_without_failure(
        state, job, run_at_ms, effects, latest_ms=state.now_ms, retention=retention
    )


def restart_attempt(state: State, job: Job, effects: Effects) -> None:
    """End a running attempt without a failure, so that the next one replays the journal."""
    effects.jobs_stopped.append((job.worker_id, job.id, job.attempt))
    suspend_attempt(state, job, state.now_ms, effects, retention=Retention.EVERYTHING)


def make_due_now(state: State, job: Job, effects: Effects) -> None:
    """Make a suspended or retrying job ready before its due time."""
    state.timers.release(job)
    move_expiry(state, job, state.now_ms - job.run_at_ms)
    job.run_at_ms = state.now_ms
    state.make_ready(job, DUE_NOW[job.state], effects)


@reduces(PostponeJobs)
def postpone_jobs(state: State, command: PostponeJobs, effects: Effects) -> Result:
    refused: list[int] = []
    for postponement in command.jobs:
        job = _running_job(
            state, postponement.job_id, postponement.attempt, command.worker_id, refused
        )
        if job is not None:
            record_attempt(state, job, "postponed", "", postponement.reason, postponement.log)
            run_at_ms = max(postponement.run_at_ms, state.now_ms)
            _end_without_failure(state, job, run_at_ms, effects, retention=Retention.NOTHING)
    return Settled(refused) if refused else NONE_REFUSED


def _requeued_row(state: State, job: Job, run_at_ms: int) -> Job:
    """Return a new row for a requeued job and restart its queue timeout, which is the distance
    between the start of its last wait and its expiry. Below level 5 it does not expire."""
    job, extra = state.replace_with_copy(job), job.extra
    row = state.tables.functions.by_job.get(job.id)
    has_journal = row is not None and (row.attempt or row.records or state.level < LEVEL_13)
    if has_journal and state.level >= LEVEL_10:
        pin_release(state.tables.job_keys, job.id, "")  # any release may resume it
    expires_at_ms = extra.expires_at_ms if extra is not None else 0
    timeout_ms = expires_at_ms and expires_at_ms - _wait_began_ms(state, job)
    job.run_at_ms = run_at_ms
    if extra is not None and timeout_ms > 0 and state.level >= LEVEL_5:
        extra.expires_at_ms = run_at_ms + timeout_ms
        extra.expire_timer = state.timers.add(extra.expires_at_ms, EXPIRE, [job.id])
    return job


def _wait_began_ms(state: State, job: Job) -> int:
    """Return when the job began to wait for its latest attempt. That is later than its due time if
    it has kept its place."""
    previous = _previous_attempt(job) if state.level >= LEVEL_14 else None
    return job.run_at_ms if previous is None else max(job.run_at_ms, previous.ended_ms)


def _previous_attempt(job: Job) -> Attempt | None:
    """Return the record of the attempt before the job's latest one, if it has one."""
    attempts = job.extra.attempts if job.extra is not None else None
    return next((each for each in reversed(attempts or ()) if each.number == job.attempt - 1), None)


def _is_past_deadline(job: Job, at_ms: int) -> bool:
    return job.extra is not None and 0 < job.extra.deadline_ms <= at_ms


def is_stopping(job: Job) -> bool:
    """Return whether a running job was asked to stop."""
    return job.extra is not None and job.extra.stop_by_ms > 0


def _cancel_stopping_job(state: State, job: Job, message: str, log: str, effects: Effects) -> None:
    """Cancel a job that was asked to stop, whatever outcome its worker reported."""
    state.totals.cancelled += 1
    is_run = job.extra is not None and bool(job.extra.schedule_id)
    is_call = not is_run and bool(state.tables.callers.callers_of(job.id))
    default_message = (
        "stopped, as asked" if is_call else "stopped for a newer occurrence of its schedule"
    )
    text = message or default_message
    finished = Finished(
        job=job,
        finished_ms=state.now_ms,
        output=None,
        error_type="cancelled",
        error_message=text,
        log=log,
    )
    finish_job(state, job, CANCEL[job.state], finished, effects)


def record_attempt(
    state: State, job: Job, outcome: str, error_type: str, error_message: str, log: str
) -> JobExtra:
    """Add an ended attempt to the job's history and charge its cost. Old attempts are dropped."""
    if outcome == "lost":
        record_unreported_time(state, job)
    if state.tables.workers.rates:
        is_wasted = outcome in WASTED_OUTCOMES or bool(error_type)
        charge_failed_attempt(state, job, is_wasted=is_wasted)
    if outcome == "postponed":
        impose_missed_deadline(state, job)
    extra = extra_of(job)
    if extra.attempts and not isinstance(extra.attempts, list):  # They return from disk.
        state.tables.warm.size += text_length(extra.attempts)
    attempts = extra.attempts = [*(extra.attempts or ())]
    attempts.append(
        Attempt(
            number=job.attempt,
            worker_id=job.worker_id,
            started_ms=job.started_ms,
            ended_ms=state.now_ms,
            outcome=outcome,
            error_type=error_type,
            error_message=error_message,
            log=log,
        )
    )
    if len(attempts) > ATTEMPTS_KEPT_MAX:
        record_dropped_attempt(state, job, attempts.pop(1))  # the first attempt is always kept
    if log:
        _bound_logs(attempts)
    return extra


def _bound_logs(attempts: list[Attempt]) -> None:
    """Clear the logs of older attempts beyond the size limit, because every node keeps them."""
    room = LOG_CHARACTERS_KEPT_MAX
    for position in range(len(attempts) - 1, -1, -1):
        attempt = attempts[position]
        room -= len(attempt.log)
        if room < 0 and attempt.log and position < len(attempts) - 1:
            attempts[position] = msgspec.structs.replace(attempt, log="")


@reduces(ReleaseJobs)
def release_jobs(state: State, command: ReleaseJobs, effects: Effects) -> Yielding[Result]:
    refused: list[int] = []
    for count, (job_id, attempt) in enumerate(
        zip(command.job_ids, command.attempts, strict=True), 1
    ):
        if count % ATTEMPTS_PER_YIELD == 0:
            yield
        job = _running_job(state, job_id, attempt, command.worker_id, refused)
        if job is not None:
            release_attempt(state, job, effects)
    return Settled(refused) if refused else NONE_REFUSED


def release_attempt(state: State, job: Job, effects: Effects, log: str = "") -> None:
    """Release a running job back to its queue without counting a failure."""
    record_attempt(state, job, "released", "", "", log)
    _end_without_failure(state, job, state.now_ms, effects, keeps_place=not _is_refused(state, job))


def _is_refused(state: State, job: Job) -> bool:
    """Return whether a worker that still takes jobs has released the previous attempt too. At the
    front of its queue, such a job would come straight back and hold up all others."""
    previous = _previous_attempt(job)
    if previous is None or previous.outcome != "released":
        return False
    worker = state.tables.workers.get(previous.worker_id)
    return worker is not None and not worker.draining


def _end_without_failure(
    state: State,
    job: Job,
    run_at_ms: int,
    effects: Effects,
    *,
    latest_ms: int = 0,
    keeps_place: bool = False,
    retention: Retention = Retention.EVERYTHING,
) -> None:
    """End an attempt without a failure and requeue the job, unless it was asked to stop or is past
    its deadline. The deadline is compared with `latest_ms`, or else with `run_at_ms`."""
    state.tables.job_keys.freed.append(LimitSubject("queue", job.spec_row.spec.queue))
    release_worker(state, job)
    if is_stopping(job):
        _cancel_stopping_job(state, job, "", "", effects)
        return
    if _is_past_deadline(job, latest_ms or run_at_ms):
        if not clean_up_after_deadline(state, job):
            finish_as_dead_letter(
                state, job, Finished(job, state.now_ms, None, "deadline", DEADLINE_TEXT), effects
            )
            return
        run_at_ms = state.now_ms
    _requeue(state, job, run_at_ms, effects, keeps_place=keeps_place, retention=retention)
