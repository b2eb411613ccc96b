"""Converts the jobs that one commit assigned to a worker into their wire format.

Jobs with the same spec are sent as columns under one header. Jobs with a deadline, a logical time,
a checkpoint, saved steps or locks, and small groups, are sent as individual rows. Payloads and
checkpoints may be on disk, so jobs that are large together are kept as `UnreadAssignment`s and read
in parts.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import compress
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from cluster.actors.dispatch.result_consumers import ResultUse
from cluster.machine.reducers.jobs.ending.retry_limit import retry_limit_of_spec
from cluster.machine.stored.jobs.rows import JobSpec
from cluster.utils.scratch_files import read_all
from quorate.wire.contracts import FitCheck
from quorate.wire.frames.from_node import Assignment, HomogeneousJobs
from quorate.wire.parsing.encoded_attributes import is_cache_key

if TYPE_CHECKING:
    from cluster.actors.payloads.tenant_key_cache import DataKeys
    from cluster.machine.base.cold_values import ColdBytes
    from cluster.machine.stored.durable.tables.functions import Functions
    from cluster.machine.stored.jobs.storage.running_jobs import StartedJobs
    from cluster.machine.stored.jobs.tables.checkpoints import Checkpoints
    from cluster.machine.tables import Job, SpecRow

HOMOGENEOUS_MIN = 4  # Smaller groups are not worth a header.
PART_BYTES_MAX = 256 << 10  # The payloads that are read at a time for one worker.
# Smaller payloads are read together, because columns are faster. An assignment has at most 1,000.
LARGE_PAYLOAD_BYTES = 4_000

# Returns how the worker checks a job's arguments. The job may be None for a first attempt.

_payload_of = attrgetter("payload")


class UnreadAssignment(Struct, gc=False):
    """An assignment whose values may still be on disk. It does not change with the state."""

    job_id: int
    attempt: int
    row: Assignment  # without the payload and the checkpoint
    payload: ColdBytes
    checkpoint: ColdBytes
    data_keys: DataKeys | None

    @property
    def size(self) -> int:
        return len(self.payload) + len(self.checkpoint)

    def read(self) -> Assignment:
        row = replace(self.row, payload=bytes(self.payload), checkpoint=bytes(self.checkpoint))
        return _as_sent(row, self.data_keys)


def in_parts(jobs: Iterable[UnreadAssignment], bytes_max: int) -> Iterator[list[UnreadAssignment]]:
    """Split jobs, in order, into parts of at most `bytes_max`, or of a single job."""
    part: list[UnreadAssignment] = []
    size = 0
    for job in jobs:
        job_bytes = job.size
        if part and size + job_bytes > bytes_max:
            yield part
            part, size = [], 0
        part.append(job)
        size += job_bytes
    if part:
        yield part


class FitChecks(NamedTuple):
    """Tells a worker how to check the arguments and the results of its jobs."""

    arguments: Callable[[JobSpec, Job | None], FitCheck | None]
    uses: Callable[[Sequence[int]], dict[int, ResultUse]]  # See `ResultConsumers.uses`.

    def of_job(self, job: Job) -> FitCheck | None:
        fit = self.arguments(job.spec_row.spec, job)
        use = self.uses((job.id,)).get(job.id)
        return fit if use is None else use.added_to(fit)


def _checked(
    jobs: HomogeneousJobs, spec: JobSpec, checks: FitChecks | None
) -> list[HomogeneousJobs]:
    """Add the check to a group. Split the group if its results have different uses."""
    if checks is None:
        return [jobs]
    plain = replace(jobs, fit=checks.arguments(spec, None))
    if not (uses := checks.uses(jobs.job_ids)):
        return [plain]
    groups: dict[ResultUse, set[int]] = {}
    for job_id in jobs.job_ids:
        groups.setdefault(uses.get(job_id, ResultUse.NOTHING), set()).add(job_id)
    return [
        _only(replace(jobs, fit=use.added_to(plain.fit)), groups[use]) for use in sorted(groups)
    ]


def _only(jobs: HomogeneousJobs, job_ids: set[int]) -> HomogeneousJobs:
    kept = [job_id in job_ids for job_id in jobs.job_ids]
    return replace(
        jobs,
        job_ids=[*compress(jobs.job_ids, kept)],
        attempts=[*compress(jobs.attempts, kept)],
        payloads=[*compress(jobs.payloads, kept)],
        failures=jobs.failures and [*compress(jobs.failures, kept)],
    )


class AssignedJobs:
    """Converts jobs that were just assigned to a worker into the form in which they are sent. The
    jobs are live rows of the state, so convert them before the next entry is applied.
    """

    def __init__(
        self,
        jobs: Sequence[Job],
        checkpoints: Checkpoints | None = None,
        data_keys: DataKeys | None = None,
        functions: Functions | None = None,
        *,
        have_extras: bool = True,
        checks: FitChecks | None = None,
        with_locks: Mapping[int, object] = {},
        without_retries: str = "",
        hides_types: bool = False,
    ) -> None:
        """Pass `data_keys` to decrypt payloads for the worker. `have_extras=False` promises that no
        job has a `JobTiming`. The keys of `with_locks` are the ids of the jobs that have locks.
        `without_retries` is the result of `tasks_without_retries` for the worker. With
        `hides_types`, the jobs of events are sent without their types."""
        self._hides_types = hides_types
        self._without_retries = without_retries
        self._with_locks = with_locks
        self._jobs = jobs
        self._checks = checks
        self._functions = functions or None  # None if the table is empty, as it usually is.
        self._have_extras = have_extras
        self._data_keys = data_keys
        self._checkpoints: Checkpoints | None = None  # None if the table is empty, as is usual.
        self.payload_bytes = sum(map(len, map(_payload_of, jobs)))  # with the checkpoints
        if checkpoints:
            self._checkpoints, states = checkpoints, checkpoints.states
            self.payload_bytes += sum([len(states[job.id]) for job in jobs if job.id in states])

    def has_large_payloads(self) -> bool:
        return self.payload_bytes > LARGE_PAYLOAD_BYTES * self._count()

    def _count(self) -> int:
        return len(self._jobs)

    def rows(self) -> list[Assignment]:
        return [self._row(job) for job in self._jobs]

    def unread(self) -> list[UnreadAssignment]:
        """Return the jobs without reading their payloads and checkpoints."""
        return [*map(self._unread, self._jobs)]

    def columns(self) -> tuple[list[HomogeneousJobs], list[Assignment]]:
        """Return columns for the groups of jobs with the same spec, and rows for all other jobs."""
        jobs: Sequence[Job] = self._jobs
        special: list[Job] = []
        if len(jobs) < HOMOGENEOUS_MIN or self._hides_types:
            return [], self.rows()
        if self._may_need_own_rows():
            special = [job for job in jobs if self._needs_own_row(job)]
            jobs = [job for job in jobs if not self._needs_own_row(job)]
        homogeneous, ungrouped = _by_spec(jobs)
        checks, without_retries = self._checks, self._without_retries
        rows = [_row(job, checks, without_retries, bytes(job.payload)) for job in ungrouped]
        columns = [
            part
            for spec_row, jobs in homogeneous
            for part in _checked(_columns(spec_row, jobs, without_retries), spec_row.spec, checks)
        ]
        if self._data_keys is not None:
            rows = [replace(row, payload=self._decrypt(row.payload, row.queue)) for row in rows]
            columns = [
                replace(each, payloads=[self._decrypt(text, each.queue) for text in each.payloads])
                for each in columns
            ]
        return columns, [*map(self._row, special), *rows]

    def _may_need_own_rows(self) -> bool:
        """Return whether any job may have data, such as a checkpoint or saved steps, that prevents
        sending it in columns. This is one check for the whole batch.
        """
        if self._have_extras:
            return True
        if self._checks is not None and max([job.attempt for job in self._jobs]) > 1:
            return True
        saved: list[Mapping[int, object]] = [self._with_locks] if self._with_locks else []
        if self._checkpoints is not None:
            saved.append(self._checkpoints.states)
        if self._functions is not None:
            saved.append(self._functions.by_job)
        ids = {job.id for job in self._jobs} if saved else set[int]()
        return any(not each.keys().isdisjoint(ids) for each in saved)

    def _needs_own_row(self, job: Job) -> bool:
        if self._checks is not None and job.attempt > job.failures + 1:
            return True  # A version may have refused its arguments.
        if job.id in self._with_locks:
            return True
        return _has_own_times(job) or bool(self._checkpoint(job)) or self._has_steps(job)

    def _has_steps(self, job: Job) -> bool:
        return self._functions is not None and self._functions.find(job.id) is not None

    def _checkpoint(self, job: Job) -> ColdBytes:
        return self._checkpoints.find(job.id) if self._checkpoints is not None else b""

    def _row(self, job: Job) -> Assignment:
        checkpoint = b"" if self._checkpoints is None else bytes(self._checkpoint(job))
        row = _row(
            job,
            self._checks,
            self._without_retries,
            bytes(job.payload),
            checkpoint,
            has_steps=self._has_steps(job),
        )
        row = self._completed(job, row)
        if self._data_keys is None and row.logical is None:
            return row
        return _as_sent(row, self._data_keys)

    def _unread(self, job: Job) -> UnreadAssignment:
        row = _row(job, self._checks, self._without_retries, b"", has_steps=self._has_steps(job))
        row = self._completed(job, row)
        checkpoint = self._checkpoint(job)
        return UnreadAssignment(job.id, job.attempt, row, job.payload, checkpoint, self._data_keys)

    def _completed(self, job: Job, row: Assignment) -> Assignment:
        if self._hides_types:
            row = replace(row, payload_types="")
        if job.id in self._with_locks:
            row = replace(row, has_locks=True)
        if row.deadline_ms:
            row = replace(row, overtime_ms=max(job.spec_row.spec.timeout_ms - row.timeout_ms, 0))
        return row

    def _decrypt(self, text: bytes, queue: str) -> bytes:
        assert self._data_keys is not None
        return self._data_keys.decrypt_for_worker(text, queue)


class AssignedColumns(AssignedJobs):
    """Converts newly assigned jobs that are already stored as columns, and avoids building rows."""

    def __init__(
        self, started: StartedJobs, checks: FitChecks | None = None, without_retries: str = ""
    ) -> None:
        super().__init__([], checks=checks, without_retries=without_retries)
        self._started = started
        self.payload_bytes = started.payload_bytes()

    def _count(self) -> int:
        return self._started.count()

    def _as_rows(self, jobs: Sequence[Job]) -> AssignedJobs:
        return AssignedJobs(
            jobs, have_extras=False, checks=self._checks, without_retries=self._without_retries
        )

    def unread(self) -> list[UnreadAssignment]:
        return self._as_rows(self._started.rows()).unread()

    def rows(self) -> list[Assignment]:
        return self._as_rows(self._started.rows()).rows()

    def columns(self) -> tuple[list[HomogeneousJobs], list[Assignment]]:
        groups, ungrouped = self._started.columns(HOMOGENEOUS_MIN)
        homogeneous = []
        for spec_row, ids, attempts, payloads in groups:
            spec = spec_row.spec
            max_retries = retry_limit_of_spec(spec, self._without_retries)
            header = spec.name, spec.queue, spec.timeout_ms, max_retries
            jobs = HomogeneousJobs(
                *header,
                ids,
                attempts,
                payloads,
                payload_types=spec.payload_types,
                progress_timeout_ms=spec.progress_timeout_ms,
            )
            homogeneous += _checked(jobs, spec, self._checks)
        return homogeneous, self._as_rows(ungrouped).rows() if ungrouped else []


def _by_spec(jobs: Sequence[Job]) -> tuple[list[tuple[SpecRow, list[Job]]], Sequence[Job]]:
    """Return the large groups of jobs with the same spec, and the remaining jobs."""
    groups: dict[int, list[Job]] = {}
    spec_row = None
    for job in jobs:
        if job.spec_row is not spec_row:
            spec_row = job.spec_row
            same_spec = groups.setdefault(id(spec_row), [])
        same_spec.append(job)
    homogeneous = [
        (group[0].spec_row, group) for group in groups.values() if len(group) >= HOMOGENEOUS_MIN
    ]
    if not homogeneous:
        return [], jobs
    if len(homogeneous) == len(groups):
        return homogeneous, []
    return homogeneous, [job for job in jobs if len(groups[id(job.spec_row)]) < HOMOGENEOUS_MIN]


def _has_own_times(job: Job) -> bool:
    extra = job.extra
    return extra is not None and (extra.deadline_ms != 0 or extra.logical is not None)


def _columns(spec_row: SpecRow, jobs: Sequence[Job], without_retries: str) -> HomogeneousJobs:
    spec, failures = spec_row.spec, [job.failures for job in jobs]
    return HomogeneousJobs(
        spec.name,
        spec.queue,
        spec.timeout_ms,
        retry_limit_of_spec(spec, without_retries),
        [job.id for job in jobs],
        [job.attempt for job in jobs],
        read_all([job.payload for job in jobs]),
        failures if any(failures) else None,
        payload_types=spec.payload_types,
        progress_timeout_ms=spec.progress_timeout_ms,
    )


def _as_sent(row: Assignment, data_keys: DataKeys | None) -> Assignment:
    """Decrypt an assignment, and fill its logical time into its payload."""
    if data_keys is not None:
        row = replace(row, payload=data_keys.decrypt_for_worker(row.payload, row.queue))
        if row.checkpoint:
            row = replace(row, checkpoint=data_keys.decrypt_for_worker(row.checkpoint, row.queue))
    if row.logical is not None:
        row = replace(row, payload=row.logical.filled(row.payload))
    return row


def _row(
    job: Job,
    checks: FitChecks | None,
    without_retries: str,
    payload: bytes,
    checkpoint: bytes = b"",
    *,
    has_steps: bool = False,
) -> Assignment:
    """Build one job's assignment. The timeout is capped at the time left until the job's deadline,
    so that the worker needs no wall clock."""
    spec, timeout_ms = job.spec_row.spec, job.spec_row.spec.timeout_ms
    extra = job.extra
    deadline_ms, logical = (0, None) if extra is None else (extra.deadline_ms, extra.logical)
    if deadline_ms:
        left_ms = max(deadline_ms - job.started_ms, 1)
        timeout_ms = min(timeout_ms or left_ms, left_ms)
    return Assignment(
        job.id,
        job.attempt,
        spec.name,
        spec.queue,
        payload,
        timeout_ms,
        deadline_ms,
        job.failures,
        retry_limit_of_spec(spec, without_retries) if without_retries else spec.max_retries,
        checkpoint,
        has_steps,
        logical,
        None if checks is None else checks.of_job(job),
        hides_logical_time=logical is not None and _is_cached_for_all_dates(job),
        payload_types=spec.payload_types,
        progress_timeout_ms=spec.progress_timeout_ms,
    )


def _is_cached_for_all_dates(job: Job) -> bool:
    """Return whether the runs of other dates may get the result of a job with a logical time."""
    assert job.extra is not None and job.extra.logical is not None
    key = job.extra.unique_key
    return is_cache_key(key) and job.extra.logical.run_date.isoformat() not in key
