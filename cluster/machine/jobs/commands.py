"""What becomes of jobs once they are there: assignments, results, cancellations.

Hot commands are columnar: one command books a thousand jobs.
"""

from __future__ import annotations

from msgspec import Struct

from cluster.machine.base.columns import same_length, shared_out
from cluster.plan import Count, Id, Ms


class AssignJobs(Struct, array_like=True, frozen=True, gc=False, tag=2):
    """Give ready jobs to a worker; each gets its next attempt number."""

    worker_id: int
    job_ids: list[int]


class CompleteJobs(Struct, array_like=True, frozen=True, gc=False, tag=3):
    """Book successes. `worker_id` 0 accepts whoever holds the attempt."""

    worker_id: int
    job_ids: list[int]
    attempts: list[int]
    outputs: list[bytes | None] | None = None
    logs: list[str | None] | None = None

    def __post_init__(self) -> None:
        same_length(self.job_ids, self.attempts, self.outputs, self.logs)


class JobFailure(Struct, array_like=True, frozen=True, gc=False):
    """One failed attempt and the decision: `retry_at_ms` > 0 retries then, 0 is final."""

    job_id: int
    attempt: int
    error_type: str
    error_message: str
    retry_at_ms: Ms
    log: str = ""
    outcome: str = "failed"


class FailJobs(Struct, array_like=True, frozen=True, gc=False, tag=4):
    worker_id: int
    failures: list[JobFailure]


class FailByOutage(Struct, array_like=True, frozen=True, gc=False, tag=55):
    """As `FailJobs`, for failures that mean that what the jobs call is down: see `breakers`."""

    worker_id: int
    failures: list[JobFailure]


class ReleaseJobs(Struct, array_like=True, frozen=True, gc=False, tag=5):
    """A worker hands jobs back unfinished; no attempt is consumed."""

    worker_id: int
    job_ids: list[int]
    attempts: list[int]

    def __post_init__(self) -> None:
        same_length(self.job_ids, self.attempts)


class CancelJobs(Struct, array_like=True, frozen=True, gc=False, tag=6):
    """`undo_id`: the entry by which this can be taken back, 0: none. `only_pending`: jobs that have
    begun since somebody chose them go on."""

    job_ids: list[int]
    reason: str = ""
    undo_id: Id = 0
    only_pending: bool = False


class AssignNew(Struct, array_like=True, frozen=True, gc=False, tag=25):
    """Give a worker the first `count` jobs of the last submission of this batch, as their ids are
    not known before it is applied. The next such command goes on behind them."""

    worker_id: int
    count: Count


class AssignSubmitted(Struct, array_like=True, frozen=True, gc=False, tag=32):
    """Assigns the jobs of several earlier submissions in the same log entry to one worker.

    Each offset names a submission: 1 is the command directly before this one. A submission that
    created no job, such as a repeated request, is skipped."""

    worker_id: int
    offsets: list[Count]


class AssignRun(Struct, array_like=True, frozen=True, gc=False, tag=60):
    """Give a worker the run that the schedule began in this batch, whose id nobody knows before it
    is there."""

    worker_id: int
    schedule_id: str


class AssignMany(Struct, array_like=True, frozen=True, gc=False, tag=26):
    """`AssignJobs` for several workers: the first `counts[0]` jobs are the first one's, and so on.
    All jobs of a worker that takes none are refused."""

    worker_ids: list[int]
    counts: list[Count]
    job_ids: list[int]

    def __post_init__(self) -> None:
        shared_out(self.worker_ids, self.counts, self.job_ids)


class CompleteMany(Struct, array_like=True, frozen=True, gc=False, tag=27):
    """`CompleteJobs` of several workers: the first `counts[0]` jobs are reported by the first
    worker, and so on. Two workers may name the same job."""

    worker_ids: list[int]
    counts: list[Count]
    job_ids: list[int]
    attempts: list[int]
    outputs: list[bytes | None] | None = None
    logs: list[str | None] | None = None

    def __post_init__(self) -> None:
        shared_out(self.worker_ids, self.counts, self.job_ids)
        same_length(self.job_ids, self.attempts, self.outputs, self.logs)


class JobPostponement(Struct, array_like=True, frozen=True, gc=False):
    """One attempt that wants the job to run again at `run_at_ms`."""

    job_id: int
    attempt: int
    run_at_ms: Ms
    reason: str = ""
    log: str = ""


class PostponeJobs(Struct, array_like=True, frozen=True, gc=False, tag=40):
    """End attempts because it is too early for their jobs. None of these ends is a failure."""

    worker_id: int
    jobs: list[JobPostponement]


class ExpireOfRelease(Struct, array_like=True, frozen=True, gc=False, tag=171):
    """End jobs that have waited for a worker of this release for too long; `message` says so."""

    release: str
    job_ids: list[int]
    message: str
