"""Read-only queries that explain why a job is waiting: dependencies, limits and locks."""

from cluster.machine.reducers.jobs.edit_pending_jobs import job_version
from cluster.machine.reducers.jobs.links.priority_inheritance import PENDING
from cluster.machine.reducers.jobs.view_types import JobView
from cluster.machine.reducers.limits.assignment_checks import (
    LimitCheck,
    exemptions_of,
    job_limit_checks,
    place_holders,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs.tables.limit_keys import subject_costs
from cluster.machine.stored.limits.rows import MS_NS
from cluster.machine.stored.locks.rows import Lock
from cluster.machine.tables import Job


def live_row(state: State, job_id: int) -> Job | None:
    """Return a live job's row, which the caller must not modify."""
    return state.tables.jobs.get(job_id)


def version(state: State, job_id: int) -> int:
    """Return the version of a job, for a conditional change, or 0 if the job cannot be changed."""
    job = state.tables.jobs.get(job_id)
    return job_version(state, job) if job is not None and job.state in PENDING else 0


def blocking_job_ids(state: State, job_id: int) -> tuple[int, ...]:
    """Return the jobs that must complete before this one."""
    return state.tables.dependents.open_dependencies(job_id)


def is_behind_dead_letter(state: State, job_id: int) -> bool:
    """Return whether the job is queued behind a dead letter, which must be retried or purged
    first."""
    return state.tables.dependents.predecessor(job_id) in state.tables.dead


def limits_of(state: State, view: JobView) -> list[LimitCheck]:
    """Return all limits that apply to this job."""
    lane = view.spec.queue, view.spec.name
    checks = job_limit_checks(state.tables, lane, subject_costs(view.keys))
    return exemptions_of(state, view.id).apply(checks) if checks else checks


def has_concurrency_limit(state: State, view: JobView) -> bool:
    """Return whether the job counts against a concurrency limit, so that others may wait for it."""
    return any(demand.limit.concurrency for demand in limits_of(state, view))


def retaining_jobs(state: State, check: LimitCheck) -> list[int]:
    """Return the functions that retain the place for which this check of the kind "retained"
    stands."""
    return place_holders(state.tables, check.limit.subject)


def blocking_limits(state: State, view: JobView, now_ms: int) -> list[LimitCheck]:
    """Return the limits that block this job now."""
    limit_demands = limits_of(state, view)
    return [demand for demand in limit_demands if not demand.headroom(state.tables, now_ms * MS_NS)]


def next_start_ms(state: State, demand: LimitCheck) -> int:
    """Return when a rate limit allows the next start, or 0 if a pause or concurrency limit blocks
    it."""
    limit, subject, running, cost = demand
    if limit.paused_ms or limit.is_full(running):
        return 0
    return -(-limit.opens_ns(state.tables.starts.free_ns(subject, limit.rate), cost) // MS_NS)


def earliest_start_ms(state: State, view: JobView, jobs_ahead: int) -> int:
    """Return the earliest start that rate limits allow for this job, behind `jobs_ahead` similar
    jobs."""
    tables, start_ms = state.tables, 0
    for limit, subject, _, cost in limits_of(state, view):
        if not cost:
            continue
        free_ns = max(tables.starts.free_ns(subject, limit.rate), state.now_ms * MS_NS)
        free_ns += jobs_ahead * cost * limit.rate.interval_ns
        start_ms = max(start_ms, -(-limit.opens_ns(free_ns, cost) // MS_NS))
    return start_ms


def blocking_locks(state: State, job_id: int) -> list[Lock]:
    """Return the locks that the job needs and that have too few free places."""
    tables = state.tables
    return [tables.locks.by_name[name] for name in tables.lock_holders.missing_locks(job_id)]
