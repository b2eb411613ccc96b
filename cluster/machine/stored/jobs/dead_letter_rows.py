"""Dead letters (jobs that failed for good), and their encoding.

A dead letter keeps its id and side data. A job is never both live and a dead letter.
`tables.dead_letters` holds them, and `views.dead_jobs` presents them as ordinary failed jobs.
"""

from collections.abc import Iterator, Sequence

from msgspec import Struct
from msgspec.structs import replace

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.cold_values import ColdBytes, ColdText
from cluster.machine.stored.jobs.clock_correction import set_extra_back
from cluster.machine.stored.jobs.rows import Checkpoint, JobSpec
from cluster.machine.stored.jobs.storage.rows import Job, QueueRow, SpecRow, copy_row
from cluster.machine.stored.jobs.storage.snapshot_columns import (
    JobColumns,
    column_values,
    decode_job_extra,
    decode_job_rows,
    estimated_bytes,
    expand_job_columns,
    expand_runs,
    job_columns,
    row_at,
)


class DeadJob(Struct, gc=False):
    """A dead letter: the job's final row and its last error."""

    job: Job
    finished_ms: int
    error_type: str
    error_message: ColdText
    log: ColdText = ""
    checkpoint: Checkpoint | None = None  # See `move_checkpoint_to_letter`.

    @property
    def spec_row(self) -> SpecRow:
        return self.job.spec_row

    # As a `LetterSource`, it holds only itself.
    def letter(self, job_id: int, offset: int) -> DeadJob:
        return self

    def spec_row_at(self, offset: int) -> SpecRow:
        return self.job.spec_row

    def failure(self, job_id: int, offset: int) -> Failure:
        message = str(self.error_message)
        return Failure(job_id, self.spec_row.spec, self.error_type, message, self.finished_ms)


class DeadColumns(Struct, array_like=True, gc=False):
    """A group of dead letters in a snapshot. It includes their specs, because the table of specs
    covers only live jobs."""

    specs: list[JobSpec]
    jobs: JobColumns
    finished_ms: list[int]
    error_types: list[str]
    error_messages: list[ColdText]
    logs: list[ColdText]
    checkpoints: tuple[Checkpoint, ...] = ()  # Undo pages and imports have their own fields.


def dead_letter_bytes(letters: Sequence[DeadJob]) -> int:
    texts = sum(len(letter.log) + len(letter.error_message) for letter in letters)
    checkpoints = sum([len(each.checkpoint.state) for each in letters if each.checkpoint])
    return texts + checkpoints + estimated_bytes([letter.job for letter in letters])


def decode_dead_letters(columns: DeadColumns) -> Iterator[DeadJob]:
    """Decode dead letters from a snapshot. They get private queue rows, because they count in no
    queue."""
    queues: dict[str, QueueRow] = {}
    spec_rows = [
        SpecRow(spec, queues.setdefault(spec.queue, QueueRow(spec.queue)), (spec.queue, spec.name))
        for spec in columns.specs
    ]
    count = len(columns.jobs.ids)
    rows = decode_job_rows(
        columns.jobs, [row_at(spec_rows, n) for n in column_values(columns.jobs.specs, count)]
    )
    for position, extra in zip(columns.jobs.extra_at, columns.jobs.extras, strict=True):
        row_at(rows, position).extra = decode_job_extra(extra)
    return map(
        DeadJob,
        rows,
        columns.finished_ms,
        columns.error_types,
        columns.error_messages,
        columns.logs,
    )


def encode_dead_letters(letters: Sequence[DeadJob]) -> DeadColumns:
    """Encode dead letters as columns for a snapshot."""
    jobs = [letter.job for letter in letters]
    spec_by_row = {id(job.spec_row): job.spec_row.spec for job in jobs}  # hashing a spec is slow
    specs = {spec: n for n, spec in enumerate(dict.fromkeys(spec_by_row.values()))}
    spec_indexes = {row_id: specs[spec] for row_id, spec in spec_by_row.items()}
    return DeadColumns(
        specs=list(specs),
        jobs=job_columns(jobs, [spec_indexes[id(job.spec_row)] for job in jobs]),
        finished_ms=[letter.finished_ms for letter in letters],
        error_types=[letter.error_type for letter in letters],
        error_messages=[letter.error_message for letter in letters],
        logs=[letter.log for letter in letters],
    )


def expand_dead_columns(
    representatives: DeadColumns, counts: list[int], ids: list[int], payloads: list[ColdBytes]
) -> DeadColumns:
    """Build the columns of many dead letters from a few representative ones. Entry i of
    `representatives` stands for `counts[i]` jobs, which differ only in id and payload."""
    jobs = expand_job_columns(representatives.jobs, counts, ids, payloads)
    return DeadColumns(
        specs=representatives.specs,
        jobs=jobs,
        finished_ms=expand_runs(representatives.finished_ms, counts),
        error_types=expand_runs(representatives.error_types, counts),
        error_messages=expand_runs(representatives.error_messages, counts),
        logs=expand_runs(representatives.logs, counts),
    )


def set_letter_back(letter: DeadJob, shift: ClockCorrection) -> DeadJob:
    """Return a copy with corrected timestamps. The history may still be reading the original
    row."""
    job = copy_row(letter.job)
    job.created_ms, job.started_ms = (
        shift.correct_past(job.created_ms),
        shift.correct_past(job.started_ms),
    )
    job.run_at_ms = shift.correct_past(job.run_at_ms)
    if job.extra is not None:
        extra = job.extra = replace(job.extra)
        set_extra_back(extra, letter.job.created_ms, letter.job.created_ms, shift)
    return replace(letter, job=job, finished_ms=shift.correct_past(letter.finished_ms))


class Failure(Struct, frozen=True, gc=False):
    """The few fields of a dead letter that are needed to group failures."""

    id: int
    spec: JobSpec
    error_type: str
    error_message: str
    finished_ms: int
