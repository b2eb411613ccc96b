"""The table of the worker time, cost and resource use that a job's earlier attempts have had."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.feature_levels import LEVEL_19
from cluster.machine.base.snapshot_record_splitting import DictRows, rows_of_dict
from cluster.machine.stored.jobs.attempt_cost import Use, correction_ms
from cluster.machine.stored.jobs.rows import SpentByJob
from cluster.machine.stored.jobs.storage.rows import Job

USES_KEPT_MAX = 50  # the latest attempts of each job
WASTED_OUTCOMES = (
    "failed",
    "timeout",
    "lost",
    "released",
)  # outcomes after which the work is repeated


class Spending(dict[int, SpentByJob]):
    """The table of costs by job id, including dead letters. It is a dict so that `len` is fast."""

    section = "spending"
    row = SpentByJob

    def records_in_parts(self) -> DictRows:
        return rows_of_dict(self)

    def rows(self) -> Iterator[SpentByJob]:
        return iter(self.values())

    def load(self, rows: Iterable[SpentByJob]) -> None:
        self.update((row.id, row) for row in rows)

    def of(self, job_id: int) -> SpentByJob:
        return self.get(job_id) or SpentByJob(job_id)

    def use_of(self, job: Job) -> Use:
        """Return what is recorded about the job's latest attempt."""
        uses = self[job.id].uses if job.id in self else ()
        return uses[-1] if uses and uses[-1].attempt == job.attempt else Use(job.attempt)

    def put_use(self, job_id: int, use: Use, level: int) -> None:
        """Record an attempt's resource use, replacing an earlier report for the same attempt. From
        level 19 on, it takes over the times of the uses that are dropped."""
        if (row := self.get(job_id)) is None:
            self[job_id] = SpentByJob(job_id, uses=(use,))
            return
        other_uses = [each for each in row.uses if each.attempt != use.attempt]
        kept = other_uses[1 - USES_KEPT_MAX :]
        if level >= LEVEL_19:
            kept = [each for each in kept if not each.has_only_times]
            dropped_ms = correction_ms(other_uses) - correction_ms(kept)
            use = replace(use, unlisted_ms=use.unlisted_ms + dropped_ms)
        self[job_id] = replace(row, uses=(*kept, use))

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing, because costs have no timestamps."""

    def check(self) -> None:
        """Do nothing. `invariants` checks that each row belongs to an existing job."""
