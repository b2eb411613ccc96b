"""The table of what workers have declared about the durable functions that they run.

A step journal alone does not show that a job is a durable function: the journal is empty during the
first step, and jobs on external engines have journals too. So from feature level 13 on, each
attempt of a function declares itself before its first call.

Invariant: a job has a declaration only while it has a row in `Functions`.
"""

from collections.abc import Iterator

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.snapshot_record_splitting import DictRows, chunks_by_weight, rows_of_dict
from cluster.machine.stored.durable.commands import Declare
from cluster.machine.stored.durable.rows import Declaration, Function

ROW_BYTES_MAX = 250


class Declarations:
    section = "function_declarations"
    record = list[Declaration]

    def __init__(self) -> None:
        self.by_job: dict[int, Declaration] = {}
        self.diverged: set[int] = set()
        self._last_release = ""

    def __len__(self) -> int:
        return len(self.by_job)

    def records_in_parts(self) -> DictRows:
        return rows_of_dict(self.by_job)

    def records(self) -> Iterator[list[Declaration]]:
        return chunks_by_weight(self.by_job.values(), lambda rows: len(rows) * ROW_BYTES_MAX)

    def load(self, record: list[Declaration]) -> None:
        for row in record:
            row.release = self._shared(row.release)
            self.by_job[row.job_id] = row
            if row.has_diverged:
                self.diverged.add(row.job_id)

    def declare(self, function: Function, move: Declare) -> None:
        """Apply a declaration. Repeating it changes nothing."""
        old, since = self.by_job.get(move.job_id), len(function.records)
        # If a later attempt has made moves, it ran on an older worker, with unknown code.
        if old is not None and old.release == move.release and function.attempt <= old.attempt:
            since = old.release_since
        self.diverged.discard(move.job_id)
        self.by_job[move.job_id] = Declaration(
            move.job_id, move.attempt, move.cleans_up, self._shared(move.release), since
        )

    def _shared(self, release: str) -> str:
        """Return an equal string. Consecutive rows usually have one release, and share its text."""
        if release != self._last_release:
            self._last_release = release
        return self._last_release

    def is_declared(self, job_id: int, attempt: int) -> bool:
        row = self.by_job.get(job_id)
        return row is not None and row.attempt == attempt

    def mark_diverged(self, job_id: int) -> None:
        self.by_job[job_id].has_diverged = True
        self.diverged.add(job_id)

    def restart(self, function: Function) -> None:
        """Note that records were removed. The remaining ones no longer describe one run of the
        code, so they count as saved by another release."""
        if (row := self.by_job.get(function.job_id)) is not None:
            row.release_since = len(function.records)

    def drop(self, job_id: int) -> None:
        self.by_job.pop(job_id, None)
        self.diverged.discard(job_id)

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing, because declarations contain no times."""

    def check(self) -> None:
        diverged = {row.job_id for row in self.by_job.values() if row.has_diverged}
        assert diverged == self.diverged, "the index of diverged functions is wrong"
