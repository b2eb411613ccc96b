"""The commands and values for submitting jobs with dependencies, callbacks or locks."""

from typing import Annotated

from msgspec import Meta, Struct

from cluster.machine.base.schedule_timing_types import Count, Ms
from cluster.machine.jobs.description_and_metadata import NoteText
from cluster.machine.jobs.keys.limit_key_table import KeySet
from cluster.machine.jobs.storage.submit_commands import JobGroup
from cluster.machine.shared_value_types import JobSpec
from quorate.wire.parsing import size_limits as limits
from quorate.wire.schedule_logical_time import LogicalTime

LOCKS_MAX = limits.LOCKS_MAX  # the total of lock places that one job may take


class Dependency(Struct, array_like=True, frozen=True, gc=False):
    """A job that must complete first. The state does not keep finished jobs, so for those the
    leader supplies `status` from its history, and in `reason` why the job did not complete."""

    job_id: int
    status: str = ""
    reason: str = ""


class Needs(Struct, array_like=True, frozen=True, gc=False):
    """The optional side data of a job: locks for each attempt, limit keys and notes."""

    locks: Annotated[tuple[str, ...], Meta(max_length=LOCKS_MAX)] = ()
    keys: KeySet | None = None
    notes: NoteText = b""


class Callback(Struct, array_like=True, frozen=True, gc=False):
    """A job to create when another job ends. Its payload is a JSON object: `opening` is the text
    before the field `job`, which has the other job's outcome. A callback may have callbacks of its
    own."""

    spec: JobSpec
    opening: bytes = b"{"
    queue_timeout_ms: Ms = 0
    total_timeout_ms: Ms = 0
    on_success: Callback | None = None
    on_failure: Callback | None = None
    needs: Needs | None = None


class LinkedGroup(JobGroup, array_like=True, frozen=True, gc=False):
    """A job group with dependencies, callbacks or locks. `queue_timeout_ms` counts from when the
    jobs become due after their dependencies."""

    depends_on: Annotated[tuple[Dependency, ...], Meta(max_length=limits.DEPENDENCIES_MAX)] = ()
    queue_timeout_ms: Ms = 0
    on_success: Callback | None = None
    on_failure: Callback | None = None
    locks: Annotated[tuple[str, ...], Meta(max_length=LOCKS_MAX)] = ()  # for each attempt

    @property
    def waits(self) -> bool:
        return self.run_at_ms > 0 or bool(self.depends_on or self.locks)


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
