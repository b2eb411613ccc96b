"""The commands that assign or change existing jobs, record their outcomes and cancel them.

Frequent commands use parallel lists, so that one command handles a thousand jobs.
"""

from msgspec import Struct

from cluster.machine.base.column_validation import check_same_length, check_worker_counts
from cluster.machine.base.schedule_timing_types import Count, Id, Ms
from cluster.machine.durable.repair_decisions import Decision
from cluster.machine.jobs.description_and_metadata import NoteText
from cluster.machine.jobs.keys.limit_key_table import KeySet
from cluster.machine.limits.table import Name
from cluster.machine.shared_value_types import JobChanges, JobSpec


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
    output_types: list[str | None] | None = None

    def __post_init__(self) -> None:
        check_same_length(self.job_ids, self.attempts, self.outputs, self.logs, self.output_types)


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
    `limits.circuit_breakers`. With `is_final`, the jobs fail even if a breaker is open.

    With `free_retries_ms`, the failures also lower adaptive limits. The list says when each job is
    due again if its failure uses no retry, or has 0 if the failure must count.

    `not_before_ms` says how long each job waits at least if an open breaker postpones it."""

    worker_id: int
    failures: list[JobFailure]
    is_final: bool = False
    free_retries_ms: tuple[Ms, ...] = ()
    not_before_ms: tuple[Ms, ...] = ()

    def __post_init__(self) -> None:
        if self.free_retries_ms:
            check_same_length(self.failures, self.free_retries_ms)
        if self.not_before_ms:
            check_same_length(self.failures, self.not_before_ms)


class ReleaseJobs(Struct, array_like=True, frozen=True, gc=False, tag=5):
    """Return unfinished jobs from a worker to their queue. This does not count as a failure."""

    worker_id: int
    job_ids: list[int]
    attempts: list[int]

    def __post_init__(self) -> None:
        check_same_length(self.job_ids, self.attempts)


class CancelJobs(Struct, array_like=True, frozen=True, gc=False, tag=6):
    """Cancel jobs. `undo_id` is the undo log entry that can restore them (0: none). With
    `only_pending`, jobs that have started in the meantime keep running."""

    job_ids: list[int]
    reason: str = ""
    undo_id: Id = 0
    only_pending: bool = False


class CancelWithoutCleanUp(CancelJobs, array_like=True, frozen=True, gc=False, tag=141):
    """Cancel jobs at once, without resuming their durable functions."""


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
        check_worker_counts(self.worker_ids, self.counts, self.job_ids)


class CompleteMany(Struct, array_like=True, frozen=True, gc=False, tag=27):
    """`CompleteJobs` of several workers: the first `counts[0]` jobs are reported by the first
    worker, and so on. Two workers may name the same job."""

    worker_ids: list[int]
    counts: list[Count]
    job_ids: list[int]
    attempts: list[int]
    outputs: list[bytes | None] | None = None
    logs: list[str | None] | None = None
    output_types: list[str | None] | None = None

    def __post_init__(self) -> None:
        check_worker_counts(self.worker_ids, self.counts, self.job_ids)
        check_same_length(self.job_ids, self.attempts, self.outputs, self.logs, self.output_types)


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


# -- change commands -------------------------------------------------------------------------------
# The commands that modify existing jobs: change, correct the cost, hold and redefine.


class ChangeJob(Struct, array_like=True, frozen=True, gc=False, tag=52):
    """Change a pending job. None leaves a field unchanged. `drops_keys` removes its keys, and empty
    `notes` remove its notes. A nonzero `expected_version` must equal `changing.version_of`."""

    job_id: int
    changes: JobChanges = JobChanges()
    run_at_ms: Ms | None = None
    keys: KeySet | None = None
    drops_keys: bool = False
    expected_version: Count = 0
    notes: NoteText | None = None
    decision: Decision | None = None  # From level 16 on, it repairs a stopped function.


class CorrectCost(Struct, array_like=True, frozen=True, gc=False, tag=56):
    """Report a running job's actual cost under a key's rate limit. `worker_id` 0 accepts any
    worker."""

    worker_id: int
    job_id: int
    attempt: int
    key: Name
    cost: Count


class Remade(Struct, array_like=True, frozen=True, gc=False):
    """The new definition of one job in `RemakeJobs`. `spec` indexes the command's specs. Without
    `payload` or `notes` the job keeps its own. `before` is the expected `changing.version_of`.
    `unique_key` is the new stored key if the task name changes. `is_held` means that only
    `HoldJobs` delays the job."""

    job_id: int
    before: Count
    spec: Count
    payload: bytes | None = None
    keys: KeySet | None = None
    unique_key: str = ""
    is_held: bool = False
    notes: NoteText | None = None


class HoldJobs(Struct, array_like=True, frozen=True, gc=False, tag=156):
    """Keep ready jobs from starting while they are migrated to another template version.

    `HoldJobs(ids, until_ms=T)` delays them until T. `HoldJobs(ids, until_ms=0, held_ms=T)` releases
    those that are still delayed until T."""

    job_ids: list[int]
    until_ms: Ms
    held_ms: Ms = 0


class RemakeJobs(Struct, array_like=True, frozen=True, gc=False, tag=155):
    """Give pending jobs or dead letters a new definition, keeping their ids. Dead letters are
    replayed."""

    jobs: list[Remade]
    specs: list[JobSpec]

    def __post_init__(self) -> None:
        if self.jobs and max(job.spec for job in self.jobs) >= len(self.specs):
            raise ValueError(
                "the log command is malformed: a job refers to a job definition that is not in "
                "the command"
            )

    @property
    def job_ids(self) -> list[int]:
        return [job.job_id for job in self.jobs]
