"""The rules of adaptive concurrency limits: additive increase and multiplicative decrease (AIMD).

The first outage error lowers a limit to 70 % of its declared number, because one stray error says
little about the service's capacity. A further error lowers it to 70 % of the running jobs. Attempts
that ran above the lowered limit suffer from the same overload, so their errors lower it no further.

Each success at the limit adds 1/limit, and each minute without an outage error undoes one decrease,
until the declared number is reached. An error during that recovery doubles the pause before the
next one, because each refused try costs a waiting job a free retry. A success during a recovery
resets that pause. The leader decides which errors indicate an outage.

Replay depends on the constants here, so changing one needs a new feature level.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import takewhile

from msgspec import json
from msgspec.structs import replace

from cluster.machine.base.command_results import DONE, Rejected, Result
from cluster.machine.base.schedule_timing_types import key_bucket
from cluster.machine.effects import Effects
from cluster.machine.reducers.limits import circuit_breakers
from cluster.machine.reducers.limits.assignment_checks import (
    LimitCheck,
    job_limit_checks,
    limit_checks,
)
from cluster.machine.reducers.registry import reduces
from cluster.machine.state import State
from cluster.machine.stored.durable import rows as durable_rows
from cluster.machine.stored.durable.rows import Function, Record
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.limits.commands import LowerLimits
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.limits.tables.limits import is_scoped
from cluster.machine.stored.limits.tables.lowered_limits import ONE_JOB, RECOVERY_MS, LoweredLimit
from cluster.machine.tables import Job, Tables

KEPT_PERCENT = 70
PAUSE_MAX_MS = 3_600_000
FREE_RETRIES_MAX = 20  # for one job, including the tries of its steps

Lane = tuple[str, str]


def adaptive_limits(tables: Tables, job: Job) -> list[LimitCheck]:
    """Return the adaptive limits that this job counts against."""
    checks = job_limit_checks(tables, job.spec_row.lane, tables.job_keys.asks(job.id))
    return [check for check in checks if check.limit.is_adaptive]


def _ran_above(tables: Tables, job: Job, subject: LimitSubject) -> bool:
    row = tables.lowered_limits.find(subject)
    if row is None:
        return False
    return job.started_ms <= row.lowered_ms and row.running > row.concurrency


def ran_above_limit(tables: Tables, job: Job) -> bool:
    """Return whether the job's attempt ran among more jobs than one of its limits now allows."""
    return any(_ran_above(tables, job, check.subject) for check in adaptive_limits(tables, job))


def limits_to_lower(tables: Tables, job: Job) -> list[LimitCheck]:
    """Return the limits that have not yet reacted to an overload during the job's attempt."""
    checks = adaptive_limits(tables, job)
    return [check for check in checks if not _ran_above(tables, job, check.subject)]


def record_outage(state: State, job: Job) -> None:
    """Lower the adaptive limits of a running job that has met an outage error."""
    table = state.tables.lowered_limits
    note_freed = state.tables.job_keys.freed.append
    for limit, subject, running, _ in limits_to_lower(state.tables, job):
        jobs = limit.concurrency
        pause_ms = RECOVERY_MS
        if (old := table.find(subject)) is not None:
            jobs = min(running, jobs)
            pause_ms = min(old.first_pause_ms * (2 if old.is_recovering else 1), PAUSE_MAX_MS)
            table.drop(subject)  # The rows stay in the order of their last outage errors.
        elif limit.concurrency == 1 or not table.make_room(state, subject, note_freed):
            continue
        row = LoweredLimit(
            kind="key" if subject.kind == "key" else "task",
            name=subject.name,
            value=subject.value,
            millionths=max(jobs * ONE_JOB * KEPT_PERCENT // 100, ONE_JOB),
            running=running,
            lowered_ms=state.now_ms,
            quiet_since_ms=state.now_ms,
            first_pause_ms=pause_ms,
        )
        table.put(row)
        state.timers.expire_key(*row.timer)


def recover(state: State, key: str, due_ms: int, effects: Effects) -> None:
    """Raise a limit that has had no outage error for a while. Successes alone may never raise it,
    because the task may be idle, or long jobs may hold all its places."""
    subject = json.decode(key, type=LimitSubject)
    row = state.tables.lowered_limits.find(subject)
    if row is None or key_bucket(row.timer[1]) != due_ms:
        return
    millionths = max(row.millionths * 100 // KEPT_PERCENT, row.millionths + ONE_JOB)
    if _running(state.tables, subject) >= row.concurrency:
        # The service may be full too, so keep the row, which remembers the pause.
        declared = state.tables.limits.declared(subject).concurrency
        millionths = min(millionths, declared * ONE_JOB - 1)
    row = replace(row, quiet_since_ms=state.now_ms)
    _store_raised(state.tables, row, millionths)
    if subject in state.tables.limits.lowered:
        state.timers.expire_key(*row.timer)
    state.tables.job_keys.freed.append(subject)


def _running(tables: Tables, subject: LimitSubject) -> int:
    if is_scoped(subject.name):
        return tables.declared_limits.runs(subject)
    if subject.kind == "key":
        return tables.job_keys.runs(subject)
    if subject.owner:
        return tables.tenants_running[subject.name]
    task = tables.task_names.get(subject.name)
    return 0 if task is None else task.running


@reduces(LowerLimits)
def lower_limits(state: State, command: LowerLimits, effects: Effects) -> Result:
    job = state.tables.jobs.row(command.job_id)
    if job is None or job.state != lifecycle.RUNNING or job.attempt != command.attempt:
        return Rejected.STALE_ATTEMPT
    record_outage(state, job)
    if command.counts_for_breakers:
        circuit_breakers.fail_by_outage(state, job)
    return DONE


def free_retries_left(tables: Tables, job: Job, attempts_kept_max: int) -> int:
    """Return how many more outage errors of this job may use no retry. The job's attempts and steps
    record the earlier ones. A job whose list of attempts is full gets none, because that list may
    have dropped some."""
    attempts = (job.extra.attempts if job.extra is not None else None) or ()
    if len(attempts) >= attempts_kept_max:
        return 0
    used = sum(each.outcome == "postponed" and bool(each.error_type) for each in attempts)
    if (function := tables.functions.find(job.id)) is not None:
        used += sum(map(is_free_try, function.records))
    return max(FREE_RETRIES_MAX - used, 0)


def is_free_try(record: Record) -> bool:
    """Return whether this is a failed try of a step that has used no retry."""
    return record.kind == durable_rows.TRIED and record.event_number == durable_rows.FREE_TRY_MARK


def record_successes(
    state: State, lane_counts: Iterable[tuple[Lane, int]], keyed_jobs: Iterable[Job]
) -> None:
    """Raise the lowered limits of successful jobs, which must still count as running.
    `lane_counts` covers all of these jobs, and `keyed_jobs` at least those with keys."""
    tables = state.tables
    lowered = tables.limits.lowered
    successes = Counter[LimitSubject]()
    running: dict[LimitSubject, int] = {}
    for lane, count in lane_counts:
        for check in limit_checks(tables, lane):
            if check.subject in lowered:
                successes[check.subject] += count
                running[check.subject] = check.running
    for job in keyed_jobs:
        for subject, _ in tables.declared_limits.asks_of(job):
            if subject in lowered:
                successes[subject] += 1
                running[subject] = tables.job_keys.runs(subject)
    for subject, count in successes.items():
        _raise_limit(tables, subject, successes=count, running=running[subject])


def _raise_limit(tables: Tables, subject: LimitSubject, *, successes: int, running: int) -> None:
    row = tables.lowered_limits.find(subject)
    assert row is not None
    if row.is_recovering and row.first_pause_ms > RECOVERY_MS:
        row = replace(row, first_pause_ms=RECOVERY_MS)
        tables.lowered_limits.put(row)
    # Jobs end before others take their places, so more than half counts as "at the limit".
    if 2 * running <= row.concurrency:
        return
    millionths = row.millionths
    for _ in range(successes):
        concurrency = millionths // ONE_JOB
        millionths += -(-ONE_JOB // concurrency)  # Rounded up, so that a full round adds one.
    _store_raised(tables, row, millionths)


def _store_raised(tables: Tables, row: LoweredLimit, millionths: int) -> None:
    if millionths >= tables.limits.declared(row.subject).concurrency * ONE_JOB:
        tables.lowered_limits.drop(row.subject)
    else:
        tables.lowered_limits.put(replace(row, millionths=millionths))


def record_suspension(state: State, job: Job, function: Function) -> None:
    """Count the suspension of a durable function as a success, if the attempt's last step has
    completed. A function that waits for days would otherwise only ever lower its limits."""
    own = takewhile(lambda each: each.attempt == job.attempt, reversed(function.records))
    for record in own:
        if record.kind in (durable_rows.TRIED, durable_rows.FAILED):
            return
        is_note = record.event_number in durable_rows.NOTE_MARKS
        if record.kind == durable_rows.COMPLETED and not is_note:
            record_successes(state, [(job.spec_row.lane, 1)], [job])
            return
