"""Creates and assigns the jobs of many requests in one command.

Most requests submit one job. `SubmitEach` stores the options that such jobs share once, and a short
row for each request. A row has the same result as a `SubmitJobs` of its own, followed by the
commands that attach its keys and notes.
"""

from collections.abc import Iterator
from itertools import groupby
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.jobs.description_and_metadata import NoteJobs, NoteText
from cluster.machine.jobs.keys.limit_key_table import KEYS_MAX, JobKey, KeyJobs, KeySet
from cluster.machine.jobs.storage.submit_commands import JobGroup, SubmitJobs

# With fewer jobs, a run is not worth handling like a batch. Replicas must agree on this number.
RUN_JOBS_MIN = 8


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
