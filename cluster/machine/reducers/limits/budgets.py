"""Decides whether a budget lets a job start, and charges the job (feature level 18).

A budget applies to a job's first start, if the job has `costs` for the key and is no undo. That
start is charged the estimate, and reports correct the same period for as long as it lasts.

A declared budget counts the jobs of its application, and an operator's budget counts all jobs.
Both read the same rows, so neither an override nor a deploy resets what has been spent.

A replayed dead letter is checked again only if it has never started. The jobs that an undo calls or
submits are checked as usual. If running releases declare different budgets, all of them hold. If
the table of charged values is full and the tenant has used its share, jobs of further values wait
until a period ends, so that no count is dropped.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from cluster.machine.base.feature_levels import LEVEL_18
from cluster.machine.state import State
from cluster.machine.stored.declared_limits.index import Lane
from cluster.machine.stored.jobs.rows import JobKey
from cluster.machine.stored.jobs.tables.charges import BudgetCharge
from cluster.machine.stored.limits.rows import SCOPE_SEPARATOR, Budget, LimitSubject
from cluster.machine.stored.limits.tables.budgets import Account
from cluster.machine.tables import Job, Tables

BUDGET_SPENT = "BudgetSpent"  # the error type of a job that a budget has failed


class BudgetCheck(NamedTuple):
    """One budget of one key value. `subject` is scoped if code declares the budget. `resets_ms` is
    0 until the leader has opened the period. Without `has_room`, the table is too full to count the
    value."""

    subject: LimitSubject
    budget: Budget
    spent: int
    resets_ms: int
    has_room: bool

    @property
    def left(self) -> int:
        return max(self.budget.units - self.spent, 0)

    @property
    def allows_start(self) -> bool:
        return bool(self.left and self.resets_ms and self.has_room)

    @property
    def fails_jobs(self) -> bool:
        return self.budget.fails and not self.left


def budgets_of(state: State, subject: LimitSubject) -> Iterator[BudgetCheck]:
    """Yield the budgets in force for a key value, whose name may be scoped."""
    tables = state.tables
    name, _, scope = subject.name.partition(SCOPE_SEPARATOR)
    for budget in tables.limits.declared(subject).budgets:
        account = Account(name, subject.value, *budget.calendar)
        units = tables.budget_spending.units_of(account)
        period = tables.budget_periods.by_calendar.get(budget.calendar)
        yield BudgetCheck(
            subject,
            budget,
            spent=units.get(scope, 0) if scope else sum(units.values()),
            resets_ms=0 if period is None else period.end_ms,
            has_room=tables.budget_spending.has_room(state, account),
        )


def _subjects(tables: Tables, lane: Lane, key: JobKey) -> list[LimitSubject]:
    """Return the key value, followed by its scoped form if the lane's application limits it."""
    return [each for each, _ in tables.declared_limits.with_scoped(lane, ((key.subject, 0),))]


def budget_checks(state: State, lane: Lane, keys: Iterable[JobKey]) -> list[BudgetCheck]:
    """Return the budgets that apply to a new job with these keys."""
    return [
        check
        for key in keys
        if key.has_cost
        for subject in _subjects(state.tables, lane, key)
        for check in budgets_of(state, subject)
    ]


def _budgeted_keys(tables: Tables, job_id: int) -> list[JobKey]:
    keys = [key for key in tables.job_keys.of(job_id) if key.has_cost]
    job = tables.jobs.row(job_id) if keys else None  # A job without a row has never started.
    # While a worker reclaims a lost first attempt, only `worker_id` shows that the job has started.
    has_started = job is not None and (job.attempt > 0 or job.worker_id > 0)
    return [] if has_started or tables.job_keys.charges.is_undo(job_id) else keys


def closed_budgets(state: State, lane: Lane, job_id: int) -> list[BudgetCheck]:
    """Return the budgets that do not let a pending job start."""
    if not state.tables.limits.budget_calendars:
        return []
    checks = budget_checks(state, lane, _budgeted_keys(state.tables, job_id))
    return [check for check in checks if not check.allows_start]


def holding(checks: list[BudgetCheck]) -> list[BudgetCheck]:
    """Return the budgets for which a job waits. A job that will fail waits for none."""
    if any(check.fails_jobs for check in checks):
        return []
    return [check for check in checks if not check.allows_start]


def holding_budgets(state: State, lane: Lane, job_id: int) -> list[BudgetCheck]:
    return holding(closed_budgets(state, lane, job_id))


def spent_text(check: BudgetCheck) -> str:
    """The state stores this error message, so it cannot be reworded without a feature level."""
    return f"the budget of {check.budget.text} is spent"


def charge_start(state: State, lane: Lane, job_id: int) -> None:
    """Charge the estimates of a job that is starting. An overridden budget is charged too, so that
    its count is right when the override is removed."""
    tables = state.tables
    for key in _budgeted_keys(tables, job_id):
        subject, *scoped = _subjects(tables, lane, key)
        limits = [tables.limits.declared(subject), *map(tables.limits.as_in_code, scoped)]
        calendars = {budget.calendar for limit in limits for budget in limit.budgets}
        scope = scoped[0].name.partition(SCOPE_SEPARATOR)[2] if scoped else ""
        charged = []
        for calendar in sorted(calendars & tables.budget_periods.by_calendar.keys()):
            account = Account(key.name, key.value, *calendar)
            if tables.budget_spending.has_room(state, account):
                tables.budget_spending.add(account, scope, key.cost)
                charged.append(tables.budget_periods.by_calendar[calendar])
        if charged:
            charge = BudgetCharge(key.value, scope, tuple(charged), key.cost)
            tables.job_keys.charges.put_budget(job_id, key.name, charge)


def correct_charge(state: State, job: Job, key: JobKey, total: int, *, is_durable: bool) -> None:
    """Apply a reported total to the periods that were charged and have not ended. The first report
    replaces the estimate. Each further attempt of a plain job adds its own total."""
    tables = state.tables
    charge = tables.job_keys.charges.budget_of(job.id, key.name)
    if charge is None or charge.value != key.value:
        return
    is_replaced = is_durable or charge.reported_attempt in (0, job.attempt)
    units = total - charge.units if is_replaced else total
    for period in charge.periods:
        account = Account(key.name, key.value, *period.calendar)
        is_current = tables.budget_periods.by_calendar.get(period.calendar) == period
        if is_current and charge.scope in tables.budget_spending.units_of(account):
            tables.budget_spending.add(account, charge.scope, units)
    reported = replace(charge, units=total, reported_attempt=job.attempt)
    tables.job_keys.charges.put_budget(job.id, key.name, reported)
    if units < 0:
        tables.job_keys.freed.append(key.subject)


def exempt_undos(state: State, job_ids: Iterable[int]) -> None:
    """Record that these new jobs are undos, which no budget holds back or counts."""
    job_keys = state.tables.job_keys
    if state.level < LEVEL_18 or not job_keys.jobs:
        return
    for job_id in job_ids:
        if any(key.has_cost for key in job_keys.of(job_id)):
            job_keys.charges.mark_undo(job_id)
