"""The commands that assign existing jobs, record their outcomes and cancel them.

Frequent commands use parallel lists, so that one command handles a thousand jobs.
"""

from __future__ import annotations

from msgspec import Struct

from cluster.machine.base.column_validation import same_length, shared_out
from cluster.schedule_timing_types import Count, Id, Ms


class AssignJobs(Struct, array_like=True, frozen=True, gc=False, tag=2):
    """Give ready jobs to a worker; each gets its next attempt number."""

    worker_id: int
    job_ids: list[int]


class CompleteJobs(Struct, array_like=True, frozen=True, gc=False, tag=3):
    """Record successful attempts. `worker_id` 0 accepts any worker that holds the attempt."""

    worker_id: int
    job_ids: list[int]
    attempts: list[int]
    outputs: list[bytes | None] | None = None
    logs: list[str | None] | None = None

    def __post_init__(self) -> None:
        same_length(self.job_ids, self.attempts, self.outputs, self.logs)


class JobFailure(Struct, array_like=True, frozen=True, gc=False):
    """A failed attempt with the leader's decision: retry at `retry_at_ms`, or fail for good if it
    is 0."""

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
    """Like `FailJobs`, for failures that count towards a circuit breaker: see
    `limits.circuit_breakers`."""

    worker_id: int
    failures: list[JobFailure]


class ReleaseJobs(Struct, array_like=True, frozen=True, gc=False, tag=5):
    """Return unfinished jobs from a worker to their queue. This does not count as a failure."""

    worker_id: int
    job_ids: list[int]
    attempts: list[int]

    def __post_init__(self) -> None:
        same_length(self.job_ids, self.attempts)


class CancelJobs(Struct, array_like=True, frozen=True, gc=False, tag=6):
    """Cancel jobs. `undo_id` is the undo log entry that can restore them (0: none). With
    `only_pending`, jobs that have started in the meantime keep running."""

    job_ids: list[int]
    reason: str = ""
    undo_id: Id = 0
    only_pending: bool = False


class AssignNew(Struct, array_like=True, frozen=True, gc=False, tag=25):
    """Assign the next `count` jobs of this batch's latest submission to a worker. Their ids are
    unknown until the batch is applied. A following `AssignNew` continues after them."""

    worker_id: int
    count: Count


class AssignSubmitted(Struct, array_like=True, frozen=True, gc=False, tag=32):
    """Assigns the jobs of several earlier submissions in the same log entry to one worker.

    Each offset names a submission: 1 is the command directly before this one. A submission that
    created no job, such as a repeated request, is skipped."""

    worker_id: int
    offsets: list[Count]


class AssignRun(Struct, array_like=True, frozen=True, gc=False, tag=60):
    """Assign the run that a schedule launched in this batch, whose id the leader does not know
    yet."""

    worker_id: int
    schedule_id: str


class AssignMany(Struct, array_like=True, frozen=True, gc=False, tag=26):
    """Like `AssignJobs` for several workers: the first `counts[0]` jobs go to the first worker, and
    so on. All jobs for an unknown or draining worker are refused."""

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
    """An attempt's request to run its job again at `run_at_ms`."""

    job_id: int
    attempt: int
    run_at_ms: Ms
    reason: str = ""
    log: str = ""


class PostponeJobs(Struct, array_like=True, frozen=True, gc=False, tag=40):
    """End attempts and defer their jobs to a later time. This does not count as a failure."""

    worker_id: int
    jobs: list[JobPostponement]


class ExpireOfRelease(Struct, array_like=True, frozen=True, gc=False, tag=171):
    """Fail jobs that have waited too long for a worker of this release, with `message` as the
    error."""

    release: str
    job_ids: list[int]
    message: str
