"""Read-only views of the state for the API.

Times are epoch milliseconds, and 0 means none. These views cover live jobs and dead letters. The
API builds the views of other finished jobs from the node's history.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from msgspec import Struct

from cluster.machine.reducers.dead_letters.retry_and_purge import scan_dead_letters
from cluster.machine.reducers.gates.facts import add_gate_facts, gate_facts
from cluster.machine.reducers.jobs.key_and_date_filter import ALWAYS, END_MS, KeysAndDates
from cluster.machine.reducers.jobs.keys.dead_holders import is_free
from cluster.machine.reducers.jobs.storage.listing import (
    MatchingSpecs,
    has_keys_and_dates,
    job_ids_in_steps,
    list_job_ids,
    running_job_ids,
    still_matching,
)
from cluster.machine.reducers.jobs.view_types import JobFilter, JobView
from cluster.machine.reducers.queues.notification_counts import notifications_in
from cluster.machine.reducers.schedules.views import (
    BackfillView,
    OccurrenceOutcome,
    ScheduleView,
    backfills,
    calendar_days,
    last_successes,
    missed_counts,
    next_schedules,
    schedule,
    schedule_count,
    schedules,
)
from cluster.machine.reducers.tasks.views import declarations
from cluster.machine.reducers.workers.views import (
    WorkerView,
    active_worker_count,
    total_slots,
    worker,
    worker_count,
    workers,
)
from cluster.machine.state import State
from cluster.machine.stored.access.rows import Opening
from cluster.machine.stored.access.tables import Keys
from cluster.machine.stored.audit.tables import Audit
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.dead_letter_rows import DeadJob, Failure
from cluster.machine.stored.limits.rows import Breaker, Limit, LimitSubject
from cluster.machine.stored.limits.tables.circuit_breakers import breaker_of
from cluster.machine.stored.queues.rows import Control, ControlKind
from cluster.machine.stored.tenants.rows import Tenant
from cluster.machine.tables import Job


class QueueView(Struct, gc=False):
    name: str
    scheduled: int
    ready: int
    retrying: int
    running: int


def _live_view(job: Job) -> JobView:
    view = JobView(
        job.id,
        job.spec_row.spec,
        bytes(job.payload),
        job.state,
        job.created_ms,
        job.run_at_ms,
        job.attempt,
        job.failures,
        job.worker_id,
        job.started_ms,
    )
    extra = job.extra
    if extra is not None:
        view.unique_key, view.schedule_id = extra.unique_key, extra.schedule_id
        view.nominal_ms, view.expires_at_ms = extra.nominal_ms, extra.expires_at_ms
        view.deadline_ms = extra.deadline_ms
        if extra.attempts:
            view.attempts = list(extra.attempts)
            # Show the last attempt that has an error. Released attempts have none, and a worker may
            # leave the type empty.
            failed = (a for a in reversed(view.attempts) if a.error_type or a.error_message)
            last_failure = next(failed, None)
            if last_failure is not None:
                view.error_type, view.error_message = (
                    last_failure.error_type,
                    last_failure.error_message,
                )
    return view


def dead_view(dead: DeadJob) -> JobView:
    view = _live_view(dead.job)
    view.finished_ms = dead.finished_ms
    view.error_type, view.error_message = dead.error_type, str(dead.error_message)
    view.log = str(dead.log)
    return view


def job(state: State, job_id: int) -> JobView | None:
    """Return the view of a live job or dead letter, or None for any other id."""
    tables = state.tables
    if (entry := tables.jobs.find(job_id)) is not None:
        view = _live_view(entry.peek(job_id))
    elif job_id in tables.dead:
        view = dead_view(tables.dead[job_id])
    else:
        return None
    add_gate_facts(state, [view])
    return _with_locks(state, view) if tables.lock_queues.by_job else view


def _row_of(state: State, job_id: int) -> Job | None:
    row = state.tables.jobs.get(job_id)
    if row is None and (dead := state.tables.dead.get(job_id)) is not None:
        return dead.job
    return row


def queue_of(state: State, job_id: int) -> str | None:
    """Return the queue of a live job or dead letter, at a fraction of the cost of `job`."""
    row = _row_of(state, job_id)
    return None if row is None else row.spec_row.spec.queue


def task_of(state: State, job_id: int) -> str | None:
    """Return the task of a live job or dead letter, at a fraction of the cost of `job`."""
    row = _row_of(state, job_id)
    return None if row is None else row.spec_row.spec.name


def _with_locks(state: State, view: JobView) -> JobView:
    lock_request = state.tables.lock_queues.get(view.id)
    if lock_request is not None:
        view.locks = lock_request.locks
    return view


def key_holder(state: State, unique_key: str) -> int:
    """Return the id of the job that holds a unique key (in its stored form), or has held it
    last within its TTL, or else 0."""
    record = state.tables.uniques.get(unique_key)
    return 0 if record is None else record.job_id


def key_keeper(state: State, unique_key: str) -> int:
    """Return the `key_holder`, unless its end has freed the key for a new job."""
    record = state.tables.uniques.get(unique_key)
    return 0 if record is None or is_free(state, record) else record.job_id


def was_issued(state: State, job_id: int) -> bool:
    """Return whether the cluster has ever issued this id."""
    return 0 < job_id < state.next_job_id


def jobs(
    state: State,
    job_filter: JobFilter,
    before_id: int,
    limit: int,
    kinds: MatchingSpecs | None = None,
) -> list[JobView]:
    """Return the live jobs with ids below `before_id` (0: from the newest), newest first."""
    ids = list_job_ids(state, job_filter, before_id, limit, kinds, scan_limit=None)
    return [_live_view(state.tables.jobs[job_id]) for job_id in ids or ()]


def jobs_of(state: State, ids: Iterable[int], job_filter: JobFilter) -> list[JobView]:
    """Return the views of the given jobs that are live and match the filter."""
    rows = (row for i in ids if (row := state.tables.jobs.get(i)) is not None)
    return [_live_view(row) for row in rows if job_filter.matches(row.state, row.spec_row.spec)]


def is_history_only(state: State, job_id: int) -> bool:
    """Return whether the job is neither live nor a dead letter, so that only the history may have
    it."""
    return job_id not in state.tables.jobs and job_id not in state.tables.dead


def views_by_id(
    state: State, ids: Iterable[int], job_filter: JobFilter
) -> dict[int, JobView | None]:
    """Map each of these ids that is live or a dead letter to its view, or to None if it does not
    match."""
    views: dict[int, JobView | None] = {}
    for job_id in ids:
        row, dead = state.tables.jobs.get(job_id), state.tables.dead
        if row is None and job_id not in dead:
            continue
        view = _live_view(row) if row is not None else dead_view(dead[job_id])
        view.notes = state.tables.job_notes.of(job_id)
        fits = job_filter.keys_and_dates is None or job_filter.matches_keys_and_dates(
            view, state.tables.job_keys.of(job_id)
        )
        views[job_id] = view if fits and job_filter.fits_now(view) else None
    return views


def dead_jobs(state: State, job_filter: JobFilter, before_id: int, limit: int) -> Iterator[JobView]:
    """Return the dead letters with ids below `before_id` (0: from the newest), newest first. Each
    is read when it is consumed, which must happen before the state changes."""
    dead = state.tables.dead
    matching = (
        job_id
        for job_id in dead.ids_below(before_id)
        if job_filter.matches(lifecycle.FAILED, dead.spec_row_of(job_id).spec)
    )
    return (dead_view(dead[job_id]) for job_id in islice(matching, limit))


def dead_with_keys_and_dates(state: State, ids: Iterable[int], wanted: KeysAndDates) -> list[int]:
    """Return those of these dead letters that match."""
    letters = map(state.tables.dead.__getitem__, ids)
    return [e.job.id for e in letters if has_keys_and_dates(state, wanted, e.job, e.finished_ms)]


def dead_cache_key(state: State) -> tuple[int, ...]:
    """Return a cache key that changes whenever the dead letters do. The totals distinguish a state
    loaded from a snapshot from an earlier state at the same memory address."""
    totals, dead = state.totals, state.tables.dead
    return id(state), dead.changes, totals.failed, totals.revived, len(dead)


def dead_count(state: State) -> int:
    return len(state.tables.dead)


def schedule_runs(
    state: State,
    schedule_id: str,
    nominal_ms: int | None = None,
    before_id: int = 0,
    limit: int | None = None,
) -> list[JobView]:
    """Return a schedule's live runs with ids below `before_id` (0: no bound), newest first,
    optionally for one nominal time. Finished runs are in the node's history."""
    jobs, ids = state.tables.jobs, state.tables.runs.get(schedule_id, ())
    live = (i for i in sorted(ids, reverse=True) if i in jobs)  # skips runs that are stopping
    rows = (jobs[i] for i in live if not before_id or i < before_id)
    matching = (
        row for row in rows if row.extra is not None and nominal_ms in (None, row.extra.nominal_ms)
    )
    return [_live_view(row) for row in islice(matching, limit)]


def live_counts(
    state: State,
    job_filter: JobFilter,
    is_visible: Callable[[str], bool] = lambda queue: True,
    kinds: MatchingSpecs | None = None,
) -> tuple[int, int]:
    """Return the numbers of pending and running jobs that match the filter's queue, task and tag.
    Only queues for which `is_visible` is true are counted."""
    tables = state.tables
    if not job_filter.name and not job_filter.tag:  # the queues' own counters suffice
        names = [job_filter.queue] if job_filter.queue else tables.queues
        rows = [queue(state, name) for name in names if is_visible(name)]
        pending = sum([row.scheduled + row.ready + row.retrying for row in rows])
        return pending, sum([row.running for row in rows])
    spec_rows = [
        row
        for row in (kinds or MatchingSpecs(state, job_filter)).latest(state) or ()
        if is_visible(row.spec.queue)
    ]
    running_jobs = len(running_job_ids(state.tables, spec_rows))
    return sum([row.jobs for row in spec_rows]) - running_jobs, running_jobs


def queues(state: State) -> list[QueueView]:
    return [
        QueueView(q.name, q.scheduled, q.ready, q.retrying, q.running)
        for q in state.tables.queues.values()
    ]


def queue(state: State, name: str) -> QueueView:
    """Return the job counts of a queue, which are zero for an unknown queue."""
    row = state.tables.queues.get(name)
    if row is None:
        return QueueView(name, 0, 0, 0, 0)
    return QueueView(name, row.scheduled, row.ready, row.retrying, row.running)


def control(state: State, kind: ControlKind, name: str) -> Control:
    return state.tables.controls.find(kind, name)


def access_activation(state: State) -> Opening | None:
    """Return the record of when access control was turned on, or None while it is off."""
    return state.tables.access.opening


def keys(state: State) -> Keys:
    return state.tables.keys


def limit(state: State, subject: LimitSubject) -> Limit:
    return state.tables.limits.find(subject)


def adaptive_concurrency(state: State, subject: LimitSubject) -> int | None:
    """Return the current value of the adaptive limit of a task or key value, or None if it has no
    such limit. A key as a whole has no value, because each of its values adapts by itself."""
    limits = state.tables.limits
    declared = limits.declared(subject)
    if not declared.is_adaptive or (subject.kind == "key" and not subject.value):
        return None
    return limits.lowered.get(subject, declared.concurrency)


def breaker(state: State, subject: LimitSubject) -> Breaker | None:
    """Return the circuit breaker of a task or key value, or None if it has no failures and is
    closed."""
    return state.tables.breakers.find(breaker_of(subject))


def has_task(state: State, name: str) -> bool:
    """Return whether a task is known: it has live jobs, a worker, settings or a declaration."""
    tables = state.tables
    return (
        name in tables.task_names
        or name in tables.controls.tasks
        or name in tables.limits.tasks
        or name in declarations(state).tasks
        or tables.workers.totals.serving_count("", name) > 0
    )


def has_breakers(state: State) -> bool:
    """Return whether any circuit breaker is configured or has a row."""
    tables = state.tables
    return (
        tables.limits.breakers > 0 or tables.limits.has_breakers_in_code or len(tables.breakers) > 0
    )


def running_count(state: State, subject: LimitSubject) -> int:
    """Return the number of running jobs with this key value."""
    return state.tables.job_keys.runs(subject)


def tenant(state: State, name: str) -> Tenant:
    return state.tables.tenants.find(name)


def schedule_count_under(state: State, prefix: str) -> int:
    """Return the number of schedules whose id starts with `prefix`."""
    found = state.tables.schedules.irange(prefix, prefix + "\U0010ffff")
    return sum(1 for _ in found)


def tenants(state: State) -> list[Tenant]:
    """Return the tenants that have quotas, by name."""
    return sorted(state.tables.tenants.rows(), key=lambda row: row.name)


def audit(state: State) -> Audit:
    return state.tables.audit


def queue_count(state: State) -> int:
    return len(state.tables.queues)


def pending_in_queue(state: State, name: str) -> int:
    """Return the number of jobs that count against the queue's limit on pending jobs."""
    tables = state.tables
    row = tables.queues.get(name)
    if row is None:
        return 0
    pending = row.scheduled + row.ready + row.retrying
    if row.notification_specs:
        pending -= notifications_in(tables, row).pending
    return pending


def job_count(state: State) -> int:
    """Return the number of live jobs."""
    return len(state.tables.jobs)


def jobs_by_status(state: State) -> dict[str, int]:
    """Return the number of jobs in each status. A replayed or restored job no longer counts as
    ended."""
    totals = state.totals
    pending = running = 0
    for queue in state.tables.queues.values():
        pending += queue.scheduled + queue.ready + queue.retrying
        running += queue.running
    return {
        "pending": pending,
        "running": running,
        "completed": totals.completed,
        "failed": totals.failed - totals.revived,
        "cancelled": totals.cancelled - totals.uncancelled,
        "skipped": totals.skipped - totals.unskipped,
    }


def totals(state: State) -> dict[str, int]:
    row = state.totals
    return {name: getattr(row, name) for name in row.__struct_fields__}
