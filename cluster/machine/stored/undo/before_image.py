"""Before-images of jobs and schedules, with their side-table data, for undoing a bulk operation.

The history has most of this too. But it lacks a job's dependencies, callbacks and progress, which
leave the state with the job.
"""

from collections.abc import Collection, Iterable
from itertools import takewhile
from operator import not_
from zlib import crc32

import msgspec
from msgspec import Struct

from cluster.machine.stored.durable.rows import Caller, Declaration, Function
from cluster.machine.stored.jobs.dead_letter_rows import (
    DeadColumns,
    DeadJob,
    decode_dead_letters,
    encode_dead_letters,
)
from cluster.machine.stored.jobs.rows import Checkpoint, JobSpec, Needs, SpentByJob
from cluster.machine.stored.jobs.storage.rows import Job
from cluster.machine.stored.jobs.tables.links import Callbacks, Dependents
from cluster.machine.stored.schedules.rows import Ledger, Omissions, ScheduledWorkflow
from cluster.machine.stored.schedules.snapshot_format import ScheduleEntry
from cluster.machine.stored.schedules.tables.runs_by_occurrence import ScheduleRuns
from cluster.machine.stored.schedules.tables.side_tables import ScheduleLinks
from cluster.machine.stored.stable_encoding import encode_stable

SKIPPED = "dependency"
_decode_specs = msgspec.msgpack.Decoder(list[JobSpec]).decode


class BeforeImage(Struct, array_like=True, gc=False):
    """The before-image of some jobs, which are stored in the format of dead letters.

    * `letters`: the jobs. For jobs that were live, `finished_ms` is when the image was taken.
    * `steps`: the workflow id and step index of each job that was a step.
    * `callers`: the functions whose completed calls are compensated on cancellation.
    * `marks`: the checksums of replayed jobs; see `job_checksum`.
    * `spent`: the budget spending of dead letters, from level 11 on.
    * `called`: the jobs that a function's call created, from level 11 on.
    * `failed_calls`: from level 15 on, the calls between dead letters of which one is in the image.
    * `declarations`: from level 15 on, those of `functions`, which name the code that ran them.
    """

    letters: DeadColumns
    needs: dict[int, Needs] = {}
    waits: list[Dependents] = []
    callbacks: list[Callbacks] = []
    steps: dict[int, tuple[int, int]] = {}
    checkpoints: list[Checkpoint] = []
    functions: list[Function] = []
    callers: list[Caller] = []
    marks: dict[int, int] = {}
    spent: dict[int, SpentByJob] = {}
    called: list[int] = []
    failed_calls: list[Caller] = []
    declarations: list[Declaration] = []

    @property
    def has_more(self) -> bool:
        """Whether these formerly live jobs had any side-table data other than keys."""
        return any(each.locks or each.notes for each in self.needs.values()) or bool(
            self.waits
            or self.callbacks
            or self.steps
            or self.checkpoints
            or self.functions
            or self.callers
            or self.called
        )

    def jobs(self) -> list[DeadJob]:
        return list(decode_dead_letters(self.letters))

    def encoded(self) -> bytes:
        """Encode the image. Empty fields from `spent` on are omitted, as in earlier releases."""
        fields = msgspec.structs.astuple(self)
        empty = [*takewhile(not_, (self.declarations, self.failed_calls, self.called, self.spent))]
        return encode_stable(fields[: len(fields) - len(empty)])

    def only(self, job_ids: Collection[int]) -> BeforeImage:
        """Return a copy that lists only these jobs."""
        letters = [letter for letter in self.jobs() if letter.job.id in job_ids]
        return msgspec.structs.replace(self, letters=encode_dead_letters(letters))

    def described_ids(self) -> set[int]:
        """Return the ids of the listed jobs, and of those whose side data `only` has left here."""
        ids = {*self.letters.jobs.ids, *self.needs}
        ids.update(each.job_id for each in self.checkpoints)
        ids.update(each.job_id for each in self.functions)
        return ids

    def reduced_to(self, kept_ids: set[int]) -> BeforeImage:
        """Return a copy that holds nothing of any other jobs."""
        letters = [letter for letter in self.jobs() if letter.job.id in kept_ids]

        def covers_any(row: Dependents | Callbacks) -> bool:
            return not kept_ids.isdisjoint(range(row.first, row.first + row.count))

        return BeforeImage(
            encode_dead_letters(letters),
            needs={i: each for i, each in self.needs.items() if i in kept_ids},
            waits=[row for row in self.waits if covers_any(row)],
            callbacks=[row for row in self.callbacks if covers_any(row)],
            steps={i: each for i, each in self.steps.items() if i in kept_ids},
            checkpoints=[each for each in self.checkpoints if each.job_id in kept_ids],
            functions=[each for each in self.functions if each.job_id in kept_ids],
            callers=[each for each in self.callers if each.job_id in kept_ids],
            marks={i: each for i, each in self.marks.items() if i in kept_ids},
            spent={i: each for i, each in self.spent.items() if i in kept_ids},
            called=[i for i in self.called if i in kept_ids],
            failed_calls=[
                each
                for each in self.failed_calls
                if not kept_ids.isdisjoint({each.job_id, *each.calls})
            ],
            declarations=[each for each in self.declarations if each.job_id in kept_ids],
        )


decode_before_image = msgspec.msgpack.Decoder(BeforeImage).decode


class _Jobs(Struct, array_like=True, gc=False):
    ids: list[int]


class _Letters(Struct, array_like=True, gc=False):
    specs: msgspec.Raw
    jobs: _Jobs


class _BeforeImageHead(Struct, array_like=True, gc=False):
    """The first field of `BeforeImage`, for decoding only the job ids and specs."""

    letters: _Letters


_decode_head = msgspec.msgpack.Decoder(_BeforeImageHead).decode


def ids_in(data: bytes) -> list[int]:
    """Return the job ids in an encoded `BeforeImage` without decoding the jobs."""
    return _decode_head(data).letters.jobs.ids


def queues_in(data: bytes) -> set[str]:
    """Return the queues of the jobs in an encoded `BeforeImage`. This is much cheaper than decoding
    it."""
    return {spec.queue for spec in _decode_specs(_decode_head(data).letters.specs)}


def as_dead_letters(jobs: Iterable[Job], now_ms: int, error_type: str) -> list[DeadJob]:
    """Wrap live jobs as dead letters, the format in which a before-image stores jobs. `error_type`
    is SKIPPED, or "" for a cancellation."""
    return [DeadJob(job, now_ms, error_type, "") for job in jobs]


def job_checksum(job: Job) -> int:
    """Return a checksum of a job's spec and payload, to detect later changes."""
    return crc32(encode_stable(job.spec_row.spec), crc32(bytes(job.payload)))


def interrupted_calls(row: Function) -> dict[bytes, int]:
    """Return the running tasks with an undo that a function in a before-image was waiting for."""
    awaited = {wait.awaited_job for wait in row.waits if wait.awaited_job}
    seeds = (row.call_seeds or {}).items()
    return {name: each.undoable_job for name, each in seeds if each.undoable_job in awaited}


class ScheduleBeforeImage(Struct, array_like=True, gc=False):
    entry: ScheduleEntry
    links: ScheduleLinks
    omissions: Omissions | None = None
    workflow: ScheduledWorkflow | None = None
    runs: ScheduleRuns | None = None
    ledger: Ledger | None = None
