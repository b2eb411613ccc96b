"""Counts a step of a running durable function against the job's rate limits (feature level 18).

The worker decides which steps need a token. Taking one is no progress, and leaves no record.
"""

from cluster.machine.base.command_results import Rejected
from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.reducers.limits.assignment_checks import (
    LimitCheck,
    job_limit_checks,
    without_breakers,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.rows import JobKey
from cluster.machine.stored.limits.rows import MS_NS
from cluster.machine.tables import Job


def _counted_keys(state: State, job: Job) -> list[JobKey]:
    """Return the keys under which a step counts. A job's `costs` already cover its steps."""
    return [key for key in state.tables.job_keys.of(job.id) if not key.has_cost]


def step_rates(state: State, job: Job) -> list[LimitCheck]:
    """Return the rate limits under which a step of this job takes a token."""
    tables = state.tables
    if state.level < LEVEL_18 or not (tables.limits.by_subject or tables.limits.in_code):
        return []
    asks = tuple([(key.subject, 1) for key in _counted_keys(state, job)])
    checks = job_limit_checks(tables, job.spec_row.lane, asks)
    rates = [each for each in without_breakers(checks) if each.limit.rate.count]
    row = tables.functions.find(job.id) if rates else None
    return [] if row is not None and row.cancellation() is not None else rates


def token_due_ns(state: State, check: LimitCheck) -> int:
    """Return when this rate has its next token."""
    return check.limit.opens_ns(state.tables.starts.free_ns(check.subject, check.limit.rate))


def take_token(state: State, job_id: int, attempt: int) -> Rejected | int:
    """Take a token under all of the job's rates and return 0, or take none."""
    tables = state.tables
    now_ns = state.now_ms * MS_NS
    job = tables.jobs.row(job_id)
    if job is None or job.state != lifecycle.RUNNING or job.attempt != attempt:
        return Rejected.STALE_ATTEMPT
    rates = step_rates(state, job)
    if any(token_due_ns(state, check) > now_ns for check in rates):
        return Rejected.NOT_READY
    for check in rates:
        if tables.starts.record(check.subject, check.limit.rate, 1, now_ns):
            tables.job_keys.freed.append(check.subject)
    if any(check.subject.kind == "key" for check in rates):
        tables.job_keys.charges.add(job, [(key, 1) for key in _counted_keys(state, job)])
    return 0
