"""The table of where the steps have failed that suspended functions will retry, from level 18 on.

Invariant: a job has a row here only while it has a row in `Functions`.
"""

from collections.abc import Iterator

from msgspec import Struct

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.snapshot_record_splitting import DictRows, chunks_by_weight, rows_of_dict
from cluster.machine.stored.durable.commands import Leave
from cluster.machine.stored.durable.rows import FailedTries

ROW_BYTES_MAX = 200


class FailedStep(Struct, array_like=True, frozen=True, gc=False):
    """It applies until the function resumes from the suspension of `attempt`."""

    job_id: int
    attempt: int
    tries: FailedTries


class FailedSteps:
    section = "failed_steps"
    record = list[FailedStep]

    def __init__(self) -> None:
        self.by_job: dict[int, FailedStep] = {}

    def __len__(self) -> int:
        return len(self.by_job)

    def records_in_parts(self) -> DictRows:
        return rows_of_dict(self.by_job)

    def records(self) -> Iterator[list[FailedStep]]:
        return chunks_by_weight(self.by_job.values(), lambda rows: len(rows) * ROW_BYTES_MAX)

    def load(self, record: list[FailedStep]) -> None:
        for row in record:
            self.by_job[row.job_id] = row

    def note_suspension(self, move: Leave) -> None:
        if move.failed_tries is None:
            self.by_job.pop(move.job_id, None)
        else:
            self.by_job[move.job_id] = FailedStep(move.job_id, move.attempt, move.failed_tries)

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing, because the rows contain no times."""

    def check(self) -> None:
        for job_id, row in self.by_job.items():
            assert row.job_id == job_id, f"the failed step of job {job_id} has a wrong id"
