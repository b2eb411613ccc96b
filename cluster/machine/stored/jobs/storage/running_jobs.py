"""Running jobs as the worker table and the dispatcher see them, without a row for each job."""

from collections import deque
from collections.abc import Sequence
from itertools import repeat

from msgspec import Struct

from cluster.machine.stored.jobs.lifecycle import RUNNING
from cluster.machine.stored.jobs.storage.rows import Job, SpecRow
from cluster.machine.stored.jobs.storage.slices import Slice
from cluster.timerwheel import Timer

# The spec of some jobs, and their ids, attempt numbers and payloads.
Columns = tuple[SpecRow, list[int], list[int], list[bytes]]
SpecRuns = list[tuple[SpecRow, Timer | None, int]]  # (spec, timer, count) of neighbouring jobs
# The outcome of a completion: the jobs that may have side data, their ids, the runs of all
# completed jobs, and the indexes of the refused reports.
CompletionSummary = tuple[list[Job], set[int], SpecRuns, list[int]]


class RunningJobs(Struct, kw_only=True, gc=False):
    """The jobs that run on one worker. Code outside this package uses only `running`.

    `attempts` maps jobs to their attempt numbers. `slices` holds jobs that started later, by first
    job id, and is merged into `attempts` when `running` is read."""

    attempts: dict[int, int] = {}
    slices: dict[int, Slice] = {}

    @property
    def running(self) -> dict[int, int]:
        """The attempt number of each running job, in the order of assignment."""
        if self.slices:
            slices, self.slices = self.slices, {}
            for job_slice in slices.values():
                self.attempts.update(dict.fromkeys(job_slice.ids_after, job_slice.template.attempt))
        return self.attempts

    def end(self, job_slice: Slice, ids: Sequence[int], *, is_closed: bool) -> None:
        """Remove finished jobs of a slice. If the slice is closed, they are its first remaining
        jobs."""
        if job_slice.template.id not in self.slices:
            deque(map(self.attempts.pop, ids, repeat(None)), maxlen=0)
        elif not is_closed:
            deque(map(self.running.pop, ids, repeat(None)), maxlen=0)
        elif len(ids) == job_slice.left:
            del self.slices[job_slice.template.id]


class StartedJobs(Struct, gc=False):
    """Jobs that have just started on one worker. None has failures, a deadline, a logical time, a
    checkpoint or saved steps. Read them before the next entry is applied."""

    slices: Sequence[Slice]

    def count(self) -> int:
        return sum([len(job_slice.ids) for job_slice in self.slices])

    def payload_bytes(self) -> int:
        """Return the total length of the payloads, without reading them."""
        return sum([len(job_slice.payloads) for job_slice in self.slices])

    def rows(self) -> list[Job]:
        """Build a temporary row for each job."""
        return [job for job_slice in self.slices for job in job_slice.rows(job_slice.ids, RUNNING)]

    def samples(self) -> list[Job]:
        """Return at least one row for each spec, without building rows. Read only their specs."""
        return [job_slice.template for job_slice in self.slices]

    def columns(self, jobs_min: int) -> tuple[list[Columns], list[Job]]:
        """Return columns for each spec that has at least `jobs_min` jobs, and rows for the rest."""
        by_spec: dict[int, list[Slice]] = {}
        for job_slice in self.slices:
            by_spec.setdefault(id(job_slice.template.spec_row), []).append(job_slice)
        large_groups = {
            spec_id: group
            for spec_id, group in by_spec.items()
            if sum([len(s.ids) for s in group]) >= jobs_min
        }
        ungrouped = [
            job_slice
            for job_slice in self.slices
            if id(job_slice.template.spec_row) not in large_groups
        ]
        return [*map(_columns, large_groups.values())], StartedJobs(
            ungrouped
        ).rows() if ungrouped else []


def _columns(same_spec: Sequence[Slice]) -> Columns:
    job_ids, attempts, payloads = list[int](), list[int](), list[bytes]()
    for job_slice in same_spec:
        job_ids += job_slice.ids
        attempts += repeat(job_slice.template.attempt, len(job_slice.ids))
        payloads += job_slice.read_payloads()
    return same_spec[0].template.spec_row, job_ids, attempts, payloads
