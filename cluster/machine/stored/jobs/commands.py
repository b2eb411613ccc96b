"""The commands that submit, assign, change and cancel jobs, and record their outcomes.

Frequent commands use parallel lists, so that one command handles a thousand jobs. In a submission,
jobs with the same options form a group.

Most requests submit one job. `SubmitEach` stores the options that such jobs share once, and a short
row for each request. A row has the same result as a `SubmitJobs` of its own, followed by the
commands that attach its keys and notes.
"""

from collections.abc import Iterator
from itertools import groupby
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.base.column_validation import check_same_length, check_worker_counts
from cluster.machine.base.schedule_timing_types import Count, Id, Ms
from cluster.machine.stored.durable.rows import REFUSE, Decision
from cluster.machine.stored.jobs.rows import (
    KEYS_MAX,
    ON_CONFLICT_AFTER,
    ON_CONFLICT_CANCEL_PREVIOUS,
    ON_CONFLICT_IN_ORDER,
    ON_CONFLICT_IN_STRICT_ORDER,
    ON_CONFLICT_REPLACE,
    PRIORITY_MAX,
    PRIORITY_MIN,
    STORED_BYTES_MAX,
    Amount,
    JobChanges,
    JobFailure,
    JobGroup,
    JobKey,
    JobSpec,
    KeySet,
    LinkedGroup,
    NoteText,
)
from cluster.machine.stored.limits.rows import Name
from quorate.wire.schedule_logical_time import LogicalTime

# With these policies, a newer submission takes the place of an older one.
SUPERSEDING_POLICIES = frozenset(
    (ON_CONFLICT_REPLACE, ON_CONFLICT_AFTER, ON_CONFLICT_CANCEL_PREVIOUS)
)
IN_ORDER_POLICIES = frozenset(
    (ON_CONFLICT_AFTER, ON_CONFLICT_IN_ORDER, ON_CONFLICT_IN_STRICT_ORDER)
)

# With fewer jobs, a run is not worth handling like a batch. Replicas must agree on this number.
RUN_JOBS_MIN = 8


class StepGroup(JobGroup, array_like=True, frozen=True, gc=False):
    """The jobs of a workflow's step, whose origin the workflow records. It is in no command."""


class MixedGroup(JobGroup, array_like=True, frozen=True, gc=False):
    """A group whose jobs differ in priority. `priorities` has one byte per job, or is empty if all
    jobs have the spec's priority."""

    priorities: bytes = b""

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.priorities:
            check_same_length(self.payloads, self.priorities)
            if not PRIORITY_MIN <= min(self.priorities) <= max(self.priorities) <= PRIORITY_MAX:
                raise ValueError("a submission command is not valid: a priority is out of range")

    def by_priority(self) -> Iterator[JobGroup]:
        """Split the group into consecutive groups with one priority each."""
        index = 0
        for priority, run in groupby(self.priorities):
            count = len(list(run))
            yield JobGroup(
                replace(self.spec, priority=priority),
                self.payloads[index : index + count],
                self.run_at_ms,
                self.expires_at_ms,
                self.deadline_ms,
            )
            index += count


class SubmitJobs(Struct, array_like=True, frozen=True, gc=False, tag=1):
    """Create jobs. A repeated submission with the same `request_key` returns the first result."""

    groups: list[JobGroup]
    request_key: str = ""
    fingerprint: int = 0
    request_ttl_ms: Ms = 0


class SubmitMixed(Struct, array_like=True, frozen=True, gc=False, tag=61):
    """A `SubmitJobs` whose groups may have jobs of several priorities."""

    groups: list[MixedGroup]
    request_key: str = ""
    fingerprint: int = 0
    request_ttl_ms: Ms = 0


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


class FailJobs(Struct, array_like=True, frozen=True, gc=False, tag=4):
    worker_id: int
    failures: list[JobFailure]


class FailByOutage(Struct, array_like=True, frozen=True, gc=False, tag=55):
    """Like `FailJobs`, for failures that count towards a circuit breaker: see
    `reducers.limits.circuit_breakers`. With `is_final`, the jobs fail even if a breaker is open.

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


class SingleJob(Struct, array_like=True, gc=False):
    """The parts of a request for one job that differ from request to request."""

    payload: bytes
    request_key: str = ""
    fingerprint: int = 0
    request_ttl_ms: Ms = 0
    unique_key: str = ""
    keys: Annotated[tuple[JobKey, ...], Meta(max_length=KEYS_MAX)] = ()  # sorted by name
    notes: NoteText = b""

    def submission(self, options: JobGroup) -> SubmitJobs:
        """Return the command that submits this job alone. `attachments` must follow it."""
        unique_keys = [self.unique_key] if self.unique_key else None
        group = replace(options, payloads=[self.payload], unique_keys=unique_keys)
        return SubmitJobs([group], self.request_key, self.fingerprint, self.request_ttl_ms)

    def attachments(self) -> list[KeyJobs | NoteJobs]:
        commands: list[KeyJobs | NoteJobs] = []
        if self.keys:
            commands.append(KeyJobs([KeySet(self.keys)], [1]))
        if self.notes:
            commands.append(NoteJobs([self.notes], [1]))
        return commands


class SubmitEach(Struct, array_like=True, frozen=True, gc=False, tag=33):
    """Submit `jobs[i]` with the options of the empty group `options[places[i]]`. If that creates a
    job, assign it to `worker_ids[i]`. A worker id that is 0 or missing assigns nothing."""

    options: list[JobGroup]
    places: list[Count]
    jobs: list[SingleJob]
    worker_ids: list[int] = []

    def __post_init__(self) -> None:
        if len(self.places) != len(self.jobs) or max(self.places, default=-1) >= len(self.options):
            raise ValueError("the log command is malformed: a job has no options")

    def runs(self) -> Iterator[tuple[JobGroup, list[SingleJob]]]:
        """Yield the runs of consecutive jobs that have the same options."""
        end = 0
        for place, run in groupby(self.places):
            start, end = end, end + len([*run])
            yield self.options[place], self.jobs[start:end]


class SubmitLinked(Struct, array_like=True, frozen=True, gc=False, tag=75):
    """A `SubmitJobs` with linked groups. The whole command is refused if a dependency has ended and
    the leader did not supply its status."""

    groups: list[LinkedGroup]
    request_key: str = ""
    fingerprint: int = 0
    request_ttl_ms: Ms = 0


class DatedGroup(LinkedGroup, array_like=True, frozen=True, gc=False):
    """A group of jobs that belong to a scheduled run. Only `SubmitDated` may carry it, because the
    decoders of other commands would drop its logical time."""

    logical: LogicalTime | None = None


class SubmitDated(Struct, array_like=True, frozen=True, gc=False, tag=266):
    """A `SubmitLinked` whose groups may have a logical time."""

    groups: list[DatedGroup]
    request_key: str = ""
    fingerprint: int = 0
    request_ttl_ms: Ms = 0


class AssignNext(Struct, array_like=True, frozen=True, gc=False, tag=82):
    """Assign up to `count` jobs that became ready in this batch because others ended, if the worker
    serves them. The leader cannot know in advance which jobs those are."""

    worker_id: int
    count: Count


class RetryJobs(Struct, array_like=True, frozen=True, gc=False, tag=7):
    """Replay dead letters with a fresh allowance of retries. `run_at_ms` 0 means now. `keeps` is
    how many of a durable function's first step records to keep; without it a new payload discards
    all of them. `release` is the release that the worker must have ("": any, None: unchanged)."""

    job_ids: list[int]
    run_at_ms: Ms = 0
    changes: JobChanges = JobChanges()
    keeps: Count | None = None
    release: str | None = None
    undo_id: Id = 0


class RetryFunctions(RetryJobs, array_like=True, frozen=True, gc=False, tag=246):
    """A `RetryJobs` that also says how to treat a failed step after which other steps ran. For the
    values, and for the other fields, see `reducers.journals.steps_kept_on_retry`."""

    failed_steps: Count = REFUSE
    new_keys: tuple[Count, ...] | None = None
    keeps_steps: bool = False
    keeps_round: bool = False
    is_forced: bool = False  # See `obstacle_of_keys`.
    # From level 16 on, by job id. A decision replaces the options above, and all rules for them.
    decisions: dict[int, Decision] | None = None


class PurgeDead(Struct, array_like=True, frozen=True, gc=False, tag=8):
    job_ids: list[int]
    undo_id: Id = 0


class KeyJobs(Struct, array_like=True, frozen=True, gc=False, tag=51):
    """Attach keys to the jobs of this batch's latest submission. `places` has one entry per job: a
    1-based index into `sets`, or 0 for no keys."""

    sets: list[KeySet]
    places: list[Count]

    def __post_init__(self) -> None:
        if self.places and max(self.places) > len(self.sets):
            raise ValueError(
                "the log command is malformed: a job refers to a set of limit keys that is not "
                "in the command"
            )


class KeyColumns(Struct, array_like=True, frozen=True, gc=False, tag=57):
    """A compact `KeyJobs` for jobs that all have plain keys with the same `names`. `values` has one
    column per name, with one value per job."""

    names: Annotated[tuple[Name, ...], Meta(min_length=1, max_length=KEYS_MAX)]
    values: list[list[Name]]

    def __post_init__(self) -> None:
        check_same_length(self.names, self.values)
        check_same_length(*self.values)


class MeasureJobs(Struct, array_like=True, frozen=True, gc=False, tag=191):
    """Report the resource use of running attempts. `memory_bytes` is the peak (0: unknown).
    `slotless_ms` is the time without a slot, spent waiting for other jobs or sharing a call with
    them."""

    worker_id: int
    job_ids: list[int]
    attempts: list[int]
    cpu_us: list[Amount]
    memory_bytes: list[Amount]
    slotless_ms: list[Amount]
    killed_children: tuple[int, ...] = ()  # the jobs whose child processes could not finish
    read_public_id: tuple[int, ...] = ()  # the jobs whose attempt has read its public id
    saw_stop: tuple[int, ...] = ()  # the jobs whose function returned after it saw its stop

    def __post_init__(self) -> None:
        used = self.cpu_us, self.memory_bytes, self.slotless_ms
        check_same_length(self.job_ids, self.attempts, *used)


class SaveCheckpoints(Struct, array_like=True, frozen=True, gc=False, tag=41):
    """Save the checkpoints of running attempts. `worker_id` 0 accepts any worker that holds the
    attempt. An empty state deletes the checkpoint. The jobs `with_types` have saved values whose
    types the JSON does not show."""

    worker_id: int
    job_ids: list[int]
    attempts: list[int]
    states: list[Annotated[bytes, Meta(max_length=STORED_BYTES_MAX)]]
    with_types: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        check_same_length(self.job_ids, self.attempts, self.states)


class NoteJobs(Struct, array_like=True, frozen=True, gc=False, tag=147):
    """Attach notes to the jobs of this batch's latest submission. `places` has one entry per job: a
    1-based index into `texts`, or 0 for no notes."""

    texts: list[NoteText]
    places: list[Count]

    def __post_init__(self) -> None:
        if self.places and max(self.places) > len(self.texts):
            raise ValueError(
                "the log command is malformed: a job refers to a description or metadata that is "
                "not in the command"
            )


class NoteStreaming(Struct, array_like=True, frozen=True, gc=False, tag=410):
    """Record that an attempt has sent its first chunk."""

    job_id: int
    attempt: int
