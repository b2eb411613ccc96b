"""Tells a job that only waits from one that has work in progress.

A job waits for an event, a message, an answer, `RetryLater`, an open breaker, a long sleep, a fix
of its code, or a called job that waits. Such a wait may never end. An attempt, a backoff, a short
sleep and a called job that works are work, which ends by itself. A job that does both is working.
"""

from cluster.machine.reducers.limits.circuit_breakers import has_open_breaker
from cluster.machine.state import State
from cluster.machine.stored.durable.rows import POSTPONED_MARK, SLEPT, TRIED, Function, Record
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.tables import Job
from quorate.wire.contracts import ARGUMENTS_DO_NOT_FIT

LONG_SLEEP_MS = 3_600_000
CLOCK_TOLERANCE_MS = 5_000  # between the end of a sleep and the due time that its worker computes


def idle_tree(state: State, job_id: int, since_ms: int) -> list[Job]:
    """Return this job and the jobs that it calls at any depth, or nothing if one of them is
    working. Short sleeps since `since_ms` add up, because a loop can poll for ever.

    Only its worker knows whether a running function is also running a step. Such a function
    counts as waiting if its journal shows only waits.
    """
    job_ids = [job_id]
    seen = {job_id}
    jobs = []
    for each in job_ids:
        job = state.tables.jobs.get(each)
        called_ids = None if job is None else _awaited_calls(state, job, since_ms)
        if job is None or called_ids is None:
            return []
        jobs.append(job)
        job_ids += [i for i in called_ids if i not in seen]
        seen.update(called_ids)
    return jobs


def _awaited_calls(state: State, job: Job, since_ms: int) -> list[int] | None:
    """Return the called jobs that a job waits for, or None if the job itself is working."""
    functions = state.tables.functions
    function = functions.find(job.id)
    if function is not None and function.only_cleans_up():
        return None
    is_running = job.state == lifecycle.RUNNING
    waits = () if function is None else function.waits
    called_ids = [wait.awaited_job for wait in waits if wait.awaited_job]
    if not is_running and job.id in functions.declarations.diverged:
        return called_ids
    if function is None or not (is_running or functions.is_suspended(job.id, job.attempt)):
        return None if is_running or not _is_held_back(state, job) else []
    timed = [each for each in function.records if each.at_ms > state.now_ms]
    tries = [each for each in timed if each.kind == TRIED]
    backs_off = any(each.event_number != POSTPONED_MARK for each in tries)
    is_due = job.state == lifecycle.READY
    if (backs_off or is_due) and has_open_breaker(state.tables, job):
        return called_ids
    has_work = function.only_listens or functions.is_woken(job.id, function.left_ms)
    if backs_off or (is_due and has_work):
        return None
    sleeps = [each for each in timed if each.kind == SLEPT]
    if not all(_is_long(function, each, since_ms) for each in sleeps):
        return None
    last = next((each for each in reversed(function.records) if not each.is_note), None)
    is_polling = last is not None and last.kind == TRIED and last.event_number == POSTPONED_MARK
    # No record says that the code has cancelled a timed wait, as it does with the loser of a race.
    is_paused = any(each is last or _is_due_with(job, each) for each in (*sleeps, *tries))
    return called_ids if function.waits or is_polling or is_paused else None


def _is_held_back(state: State, job: Job) -> bool:
    """Return whether a pending job is postponed, has a long delay, or stands at an open breaker."""
    if has_open_breaker(state.tables, job):
        return True
    if job.state == lifecycle.SCHEDULED and not job.attempt:
        return state.now_ms + LONG_SLEEP_MS < job.run_at_ms < lifecycle.BLOCKED_DUE_MS
    if job.extra is None or not job.extra.attempts:
        return False
    *_, last = job.extra.attempts
    is_postponed = last.number == job.attempt and last.outcome == "postponed"
    return is_postponed and last.error_type in ("", ARGUMENTS_DO_NOT_FIT)  # not by an outage


def _is_long(function: Function, sleep: Record, since_ms: int) -> bool:
    if sleep.took_ms > LONG_SLEEP_MS:
        return True
    if sleep.at_ms - since_ms <= LONG_SLEEP_MS:
        return False
    sleeps = (each for each in function.records if each.kind == SLEPT)
    slept_ms = sum(each.took_ms for each in sleeps if since_ms < each.at_ms <= sleep.at_ms)
    return slept_ms > LONG_SLEEP_MS


def _is_due_with(job: Job, record: Record) -> bool:
    """Return whether a suspended function stays away until the time of this record."""
    return job.state == lifecycle.RETRYING and job.run_at_ms >= record.at_ms - CLOCK_TOLERANCE_MS
