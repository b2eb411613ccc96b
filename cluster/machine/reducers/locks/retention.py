"""The rule by which a lock belongs to a job, and not only to one of its attempts.

A replay continues with the results of earlier steps. If another job had the lock in between, those
results may be out of date, and an update is lost. So a durable function that has completed a step
or call under its locks *retains* them while it is pending:

* After a failure, a timeout or a shutdown, and while a step waits for a retry or a token, it
  retains its locks, its semaphores and its places in concurrency limits of 1. While it is stalled,
  other jobs may use the place of its task or queue: see `place_holders`.
* From level 19 on, it retains its locks through calls, sleeps and questions, and also through a
  first call. It gives up semaphores and places, which its children may need.
* It retains nothing while it waits for an event or a message, whose sender may need the lock. The
  same goes for `RetryLater`, `BeginAgain`, the backoff of an undo, and a dead letter. A listener in
  the background of a call, sleep or question does not count.
* While a function that it has called waits for an event or a message, it retains its locks only
  until somebody else asks for one.

`locks.cycles` keeps retained locks from causing a deadlock between functions.
`locks.lingering` keeps a lock for the calls and undos of a function that has ended.

In its first call, before any step or call has completed, a function gives up its locks if a called
job names one of them. A function that retains anything resumes before new jobs, and its calls get
the priority of the most urgent job that waits for its locks.

A cancellation or a `total_timeout` frees the locks only after the function's clean-up.
"""

from enum import Enum, auto

from cluster.machine.base.feature_levels import LEVEL_18, LEVEL_19
from cluster.machine.reducers.limits.assignment_checks import job_limit_checks
from cluster.machine.reducers.locks.grants import take_for_job
from cluster.machine.state import State
from cluster.machine.stored.durable.commands import Leave
from cluster.machine.stored.durable.rows import ENDED, TRIED, Function
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.locks.tables.lock_holders import LockHolder
from cluster.machine.tables import Job, Tables

LATE_MS = 5_000  # by which a worker may ask for a later resumption than a step's next try


class Retention(Enum):
    """The most that a function retains when an attempt ends."""

    NOTHING = auto()
    LOCKS = auto()
    EVERYTHING = auto()


def retention_of(state: State, row: Function, move: Leave) -> Retention:
    """Return what a function retains during this suspension."""
    if move.retains_locks:  # The retries of an undo last a day, which would hold up other jobs.
        return Retention.NOTHING if row.only_cleans_up() else Retention.EVERYTHING
    if state.level < LEVEL_19 or row.job_id not in state.tables.lock_queues.by_job:
        return Retention.NOTHING
    if awaits_sender(row) or _has_postponed_step(state, row, move):
        return Retention.NOTHING
    return Retention.LOCKS


def awaits_sender(row: Function) -> bool:
    """Return whether a function waits for an event or a message, and not only in the background."""
    return not row.only_listens and any(wait.events for wait in row.waits)


def _has_postponed_step(state: State, row: Function, move: Leave) -> bool:
    """A step's next try that the function waits for, and that is no backoff, is a `RetryLater`."""
    after_ms = max(state.now_ms, move.run_at_ms - LATE_MS)
    return any(each.kind == TRIED and each.at_ms > after_ms for each in row.records)


def retain_locks(state: State, job: Job, retention: Retention) -> None:
    """Record what a function retains whose attempt is ending."""
    if state.level < LEVEL_18:
        return
    tables = state.tables
    holders = tables.lock_holders
    old = holders.by_job.get(job.id)
    first_attempt = _first_attempt(tables, job) if state.level >= LEVEL_19 else 0
    if retention is Retention.EVERYTHING and (old is not None or has_exclusive_step(tables, job)):
        holders.put(LockHolder(job.id, _limits_of_one(tables, job), first_attempt))
    elif retention is Retention.LOCKS and (locks := _locks_to_keep(tables, job)):
        holders.put(LockHolder(job.id, (), first_attempt, locks))
    else:
        holders.drop(job.id)


def holder_to_recover(state: State, job: Job) -> LockHolder | None:
    """Return what a job of a lost primary retains, or would retain after the loss of its worker."""
    if state.level < LEVEL_19 or job.id not in state.tables.lock_queues.by_job:
        return None
    holder = state.tables.lock_holders.by_job.get(job.id)
    if holder is None and job.state == lifecycle.RUNNING and has_exclusive_step(state.tables, job):
        return LockHolder(job.id, (), job.attempt)
    return holder


def retain_again(state: State, holder: LockHolder) -> None:
    """Give a recovered function its locks back, unless another owner has taken one of them."""
    tables = state.tables
    turn = tables.lock_queues.get(holder.job_id)
    if turn is None or not {*holder.only_locks} <= {*turn.locks}:
        return
    wants = {name: turn.wants[name] for name in holder.only_locks or turn.locks}
    if all(tables.locks.has_room(name, places) for name, places in wants.items()):
        for name, places in wants.items():
            take_for_job(state, name, holder.job_id, places)
        tables.lock_holders.put(holder)


def _locks_to_keep(tables: Tables, job: Job) -> tuple[str, ...]:
    if not (has_exclusive_step(tables, job) or tables.callers.open_calls(job.id)):
        return ()
    names = tables.lock_queues.by_job[job.id].wants
    return tuple(name for name in names if tables.locks.by_name[name].size == 1)


def has_exclusive_step(tables: Tables, job: Job) -> bool:
    """Return whether the job has completed a step or call since it got a lock, a semaphore or the
    place of a concurrency limit of 1."""
    row = tables.functions.find(job.id)
    if row is None or not (job.id in tables.lock_queues.by_job or _limits_of_one(tables, job)):
        return False
    attempts = range(_first_attempt(tables, job), job.attempt + 1)
    while_held = (each for each in reversed(row.records) if each.attempt in attempts)
    return any(each.has_effect or each.kind == ENDED for each in while_held)


def _first_attempt(tables: Tables, job: Job) -> int:
    holder = tables.lock_holders.by_job.get(job.id)
    return job.attempt if holder is None else holder.first_attempt


def _limits_of_one(tables: Tables, job: Job) -> tuple[LimitSubject, ...]:
    """An adaptive limit that is lowered to 1 does not count, because no code can rely on it."""
    checks = job_limit_checks(tables, job.spec_row.lane, tables.job_keys.asks(job.id))
    return tuple(
        check.subject
        for check in checks
        if check.limit.concurrency == 1
        and not check.is_temporary
        and check.subject not in tables.limits.lowered
    )
