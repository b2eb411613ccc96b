"""What jobs have been charged under their limit keys, from feature level 18 on.

`ctx.used` reports a total, and the rate limiter gets the difference from the charge so far. A plain
job's total covers one attempt. A durable function's total covers all attempts of its run.

Invariant: a job has a row only while it has keys. Without an entry for a key, the job has been
charged its estimate once.

A replayed report changes nothing. A manual retry that repeats completed steps starts the total from
0 without a refund, so steps that the retry keeps are charged again if the total includes them.
"""

from collections.abc import Iterable

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.stored.jobs.rows import JobKey
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.limits.tables.budgets import BudgetPeriod


class BudgetCharge(Struct, array_like=True, frozen=True, gc=False):
    """The budget periods that a job's first start was charged to, under one key. `units` is the
    estimate, or else the total that `reported_attempt` has reported."""

    value: str
    scope: str
    periods: tuple[BudgetPeriod, ...]
    units: int
    reported_attempt: int = 0


class Charge(Struct, array_like=True, frozen=True, gc=False):
    """The units that a job has been charged by the name of each key, as of `attempt`."""

    attempt: int
    units: dict[str, int]
    budgets: dict[str, BudgetCharge] = {}
    is_undo: bool = False  # No budget applies to the job.


NO_CHARGE = Charge(0, {})


class Charges:
    """A part of `JobKeys`, which saves and loads it."""

    def __init__(self) -> None:
        self.by_job: dict[int, Charge] = {}

    def replace_total(self, job: Job, key: JobKey, total: int, *, is_durable: bool) -> int:
        """Store a reported total. Return the units still to charge, which may be negative."""
        row = self.by_job.get(job.id)
        units = row.units if row is not None and (is_durable or row.attempt == job.attempt) else {}
        self._put_units(job, {**units, key.name: total})
        return total - units.get(key.name, key.cost)

    def add(self, job: Job, charged: Iterable[tuple[JobKey, int]]) -> None:
        """Note further units that a durable function has been charged. A report replaces them."""
        row = self.by_job.get(job.id)
        units = {} if row is None else {**row.units}
        for key, more in charged:
            units[key.name] = units.get(key.name, key.cost) + more
        if units:
            self._put_units(job, units)

    def begin_run(self, job_id: int, keys: tuple[JobKey, ...]) -> None:
        """Start a function's totals from zero, because it restarts or repeats completed steps."""
        if keys:
            row = self.by_job.get(job_id, NO_CHARGE)
            budgets = {name: replace(charge, units=0) for name, charge in row.budgets.items()}
            self.by_job[job_id] = replace(row, units={key.name: 0 for key in keys}, budgets=budgets)

    def forget_totals(self, job: Job) -> None:
        """For the test kit: this attempt's totals start anew. The charged budgets stay."""
        self._put_units(job, {})

    def continue_budgets(self, job: Job) -> None:
        """For the test kit: this attempt's report replaces those of the earlier attempts."""
        for name, charge in self.by_job.get(job.id, NO_CHARGE).budgets.items():
            self.put_budget(job.id, name, replace(charge, reported_attempt=job.attempt))

    def _put_units(self, job: Job, units: dict[str, int]) -> None:
        row = self.by_job.get(job.id, NO_CHARGE)
        self.by_job[job.id] = replace(row, attempt=job.attempt, units=units)

    def budget_of(self, job_id: int, name: str) -> BudgetCharge | None:
        return self.by_job.get(job_id, NO_CHARGE).budgets.get(name)

    def put_budget(self, job_id: int, name: str, charge: BudgetCharge) -> None:
        row = self.by_job.get(job_id, NO_CHARGE)
        self.by_job[job_id] = replace(row, budgets={**row.budgets, name: charge})

    def is_undo(self, job_id: int) -> bool:
        return self.by_job.get(job_id, NO_CHARGE).is_undo

    def mark_undo(self, job_id: int) -> None:
        self.by_job[job_id] = replace(NO_CHARGE, is_undo=True)

    def drop(self, job_ids: Iterable[int]) -> None:
        for job_id in job_ids:
            self.by_job.pop(job_id, None)
