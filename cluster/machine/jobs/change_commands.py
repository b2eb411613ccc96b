"""The commands that modify existing jobs: change, correct the cost, hold and redefine."""

from __future__ import annotations

from msgspec import Struct

from cluster.machine.jobs.description_and_metadata import NoteText
from cluster.machine.jobs.keys.limit_key_table import KeySet
from cluster.machine.limits.table import Name
from cluster.machine.shared_value_types import JobChanges, JobSpec
from cluster.schedule_timing_types import Count, Ms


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
    """Delay ready jobs until `until_ms`, because they are about to be redefined. To release them
    again, send that time as `held_ms`: jobs that still wait for it then get the new `until_ms`."""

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
