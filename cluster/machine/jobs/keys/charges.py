"""What jobs have been charged under their limit keys, from feature level 18 on.

`ctx.used` reports a total, and the rate limiter gets the difference from the charge so far. A plain
job's total covers one attempt. A durable function's total covers all attempts of its run.

Invariant: a job has a row only while it has keys. Without an entry for a key, the job has been
charged its estimate once.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from msgspec import Struct

if TYPE_CHECKING:
    from cluster.machine.jobs.keys.limit_key_table import JobKey
    from cluster.machine.jobs.storage.rows import Job


class Charge(Struct, array_like=True, frozen=True, gc=False):
    """The units that a job has been charged by the name of each key, as of `attempt`."""

    attempt: int
    units: dict[str, int]


class Charges:
    """A part of `JobKeys`, which saves and loads it."""

    def __init__(self) -> None:
        self.by_job: dict[int, Charge] = {}

    def replace_total(self, job: Job, key: JobKey, total: int, *, is_durable: bool) -> int:
        """Store a reported total. Return the units still to charge, which may be negative."""
        row = self.by_job.get(job.id)
        units = row.units if row is not None and (is_durable or row.attempt == job.attempt) else {}
        self.by_job[job.id] = Charge(job.attempt, {**units, key.name: total})
        return total - units.get(key.name, key.cost)

    def add(self, job: Job, charged: Iterable[tuple[JobKey, int]]) -> None:
        """Note further units that a durable function has been charged. A report replaces them."""
        row = self.by_job.get(job.id)
        units = {} if row is None else {**row.units}
        for key, more in charged:
            units[key.name] = units.get(key.name, key.cost) + more
        if units:
            self.by_job[job.id] = Charge(job.attempt, units)

    def begin_run(self, job: Job, keys: tuple[JobKey, ...]) -> None:
        """Start the totals of a restarted function (continue-as-new) from zero."""
        if keys:
            self.by_job[job.id] = Charge(job.attempt, {key.name: 0 for key in keys})

    def drop(self, job_ids: Iterable[int]) -> None:
        for job_id in job_ids:
            self.by_job.pop(job_id, None)
