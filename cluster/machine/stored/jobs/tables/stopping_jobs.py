"""The table of cancelled jobs whose attempts are still running and still hold their resources.

The API and the history already show such a job as cancelled. See `cancel_while_running`.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import starmap
from typing import TYPE_CHECKING

from msgspec import Struct

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.snapshot_record_splitting import DictRecords, chunks_by_weight
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.dead_letter_rows import (
    DeadColumns,
    DeadJob,
    dead_letter_bytes,
    decode_dead_letters,
    encode_dead_letters,
    set_letter_back,
)

if TYPE_CHECKING:
    from cluster.machine.tables import Tables


class Stopping(Struct, gc=False):
    """A cancelled job whose attempt has not stopped yet. `letter` has its final row and the reason.
    `workflow_id` is the cancelled workflow that was already notified (0: none). `schedule_id` is
    the schedule whose next run waits for it."""

    letter: DeadJob
    workflow_id: int = 0
    schedule_id: str = ""


class StoppingColumns(Struct, array_like=True, gc=False):
    """A group of stopping jobs in a snapshot."""

    letters: DeadColumns
    workflow_ids: list[int]
    schedule_ids: list[str]


class StoppingJobs:
    """The table of stopping jobs, indexed by job, unique key, worker and workflow."""

    section = "stopping"
    record = StoppingColumns

    def __init__(self) -> None:
        self.by_job: dict[int, Stopping] = {}
        self._by_key: dict[str, set[int]] = {}  # job ids by unique key
        self._by_worker: dict[int, dict[int, None]] = {}
        self._by_workflow: Counter[int] = Counter()

    def __len__(self) -> int:
        return len(self.by_job)

    def add(self, row: Stopping) -> None:
        job = row.letter.job
        self.by_job[job.id] = row
        self._by_worker.setdefault(job.worker_id, {})[job.id] = None
        if job.extra is not None and job.extra.unique_key:
            self._by_key.setdefault(job.extra.unique_key, set()).add(job.id)
        if row.workflow_id:
            self._by_workflow[row.workflow_id] += 1

    def drop(self, row: Stopping) -> None:
        job = row.letter.job
        del self.by_job[job.id]
        if job.extra is not None and (key := job.extra.unique_key):
            self._by_key[key].remove(job.id)
            if not self._by_key[key]:
                del self._by_key[key]
        worker_jobs = self._by_worker[job.worker_id]
        del worker_jobs[job.id]
        if not worker_jobs:
            del self._by_worker[job.worker_id]
        if row.workflow_id:
            self._by_workflow[row.workflow_id] -= 1
            if not self._by_workflow[row.workflow_id]:
                del self._by_workflow[row.workflow_id]

    def has_any_key(self, keys: list[str]) -> bool:
        return not self._by_key.keys().isdisjoint(keys)

    def last_of_key(self, key: str, before: int) -> int:
        """Return the newest stopping job with this unique key and an id below `before`, or 0."""
        return max((i for i in self._by_key.get(key, ()) if i < before), default=0)

    def attempts_on_worker(self, worker_id: int) -> dict[int, int]:
        """Return the attempts that this worker is stopping: `{job id: attempt}`."""
        ids = self._by_worker.get(worker_id, ())
        return {job_id: self.by_job[job_id].letter.job.attempt for job_id in ids}

    def has_workflow(self, workflow_id: int) -> bool:
        """Return whether any job of this cancelled workflow is still stopping."""
        return workflow_id in self._by_workflow

    def workflow_ids(self) -> list[int]:
        return sorted(self._by_workflow)

    def records_in_parts(self) -> DictRecords:
        return DictRecords([self.by_job], self._records_of)

    def records(self) -> Iterator[StoppingColumns]:
        return self._records_of(self.by_job)

    @staticmethod
    def _records_of(by_job: dict[int, Stopping]) -> Iterator[StoppingColumns]:
        for rows in chunks_by_weight(by_job.values(), _weight):
            letters = encode_dead_letters([row.letter for row in rows])
            workflow_ids = [row.workflow_id for row in rows]
            yield StoppingColumns(letters, workflow_ids, [row.schedule_id for row in rows])

    def load(self, columns: StoppingColumns) -> None:
        letters = decode_dead_letters(columns.letters)
        rows = zip(letters, columns.workflow_ids, columns.schedule_ids, strict=True)
        for row in starmap(Stopping, rows):
            self.add(row)

    def count(self, tables: Tables) -> None:
        """Count these jobs as running after loading a snapshot. Raises ValueError if one is live or
        has no worker."""
        for job_id, row in self.by_job.items():
            job = row.letter.job
            if job.worker_id not in tables.workers or job_id in tables.jobs:
                raise ValueError(
                    f"the snapshot is inconsistent: job {job_id} is recorded as stopping, but it "
                    "has no worker or is also among the pending and running jobs"
                )
            job.spec_row = tables.intern_spec(job.spec_row.spec)
            job.spec_row.jobs += 1
            tables.count(job, lifecycle.RUNNING, +1)
            if (keys := tables.job_keys.jobs.get(job_id)) is not None:
                tables.job_keys.begin_attempt(keys, job.worker_id)
            if row.schedule_id:
                tables.add_run(row.schedule_id, job_id)

    def set_back(self, shift: ClockCorrection) -> None:
        for row in self.by_job.values():
            if row.letter.finished_ms > shift.to_ms:
                row.letter = set_letter_back(row.letter, shift)

    def check(self) -> None:
        jobs = [row.letter.job for row in self.by_job.values()]
        indexed = {(worker_id, i) for worker_id, ids in self._by_worker.items() for i in ids}
        assert indexed == {(job.worker_id, job.id) for job in jobs}, "wrong index by worker"
        assert all(job.state == lifecycle.CANCELLED for job in jobs), "a job is not cancelled"
        by_workflow = Counter(row.workflow_id for row in self.by_job.values() if row.workflow_id)
        assert by_workflow == self._by_workflow, "the index by workflow is wrong"


def _weight(rows: Sequence[Stopping]) -> int:
    return dead_letter_bytes([row.letter for row in rows])
