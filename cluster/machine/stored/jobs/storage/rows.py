"""The in-memory rows of jobs, and the spec, queue and task rows that they share.

Rows are msgspec structs that the cyclic garbage collector does not track, because it must not walk
millions of them. No row is part of a reference cycle: rows point to a `SpecRow` and a `Timer`, and
timers hold job ids instead of rows.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from operator import attrgetter
from typing import TYPE_CHECKING, ClassVar

from msgspec import Struct, field
from msgspec.structs import replace

from cluster.machine.base.cold_values import ColdBytes
from cluster.machine.stored.jobs.lifecycle import READY
from cluster.machine.stored.jobs.rows import Attempt, JobSpec
from cluster.timerwheel import Timer
from quorate.wire.schedule_logical_time import LogicalTime


class QueueRow(Struct, gc=False):
    """The live job counts of one queue. `specs` is the number of specs in use that name it.
    `suspended` has the ids of the suspended functions among the `retrying` jobs.
    `notification_specs` has the specs in use that belong to alert notifications."""

    name: str
    scheduled: int = 0
    ready: int = 0
    retrying: int = 0
    running: int = 0
    specs: int = 0
    suspended: set[int] = set()
    notification_specs: frozenset[JobSpec] = frozenset()


class TaskRow(Struct, gc=False):
    """The counts of one task across all queues: its running jobs, specs in use and ready jobs."""

    name: str
    running: int = 0
    specs: int = 0
    ready: int = 0


_NO_TASK = TaskRow("")


class SpecRow(Struct, gc=False):
    """An interned `JobSpec`. `jobs` counts the live jobs that use it, and at zero it is removed.
    `task` is a placeholder in the specs of dead letters that were loaded from a snapshot."""

    spec: JobSpec
    queue: QueueRow
    lane: tuple[str, str]  # (queue, name): what a worker must offer
    jobs: int = 0
    task: TaskRow = field(default_factory=lambda: _NO_TASK)


class JobTiming(Struct, frozen=True, gc=False):
    """The schedule and time limits of a job. Times are epoch ms, 0 means none."""

    schedule_id: str = ""
    nominal_ms: int = 0
    expires_at_ms: int = 0
    deadline_ms: int = 0
    expire_timer: Timer | None = None
    deadline_timer: Timer | None = None
    stop_by_ms: int = 0  # it was asked to stop, and is ended at this time even without a report
    stop_timer: Timer | None = None
    logical: LogicalTime | None = None  # of the scheduled run that the job belongs to


NO_TIMING = JobTiming()

if TYPE_CHECKING:

    class _TimingField[T]:
        def __init__(self, name: str) -> None: ...
        def __get__(self, extra: JobExtra, owner: object) -> T: ...
        def __set__(self, extra: JobExtra, value: T) -> None: ...

else:

    class _TimingField[T](property):
        """Presents a field of `JobExtra.timing` as a field of the `JobExtra`."""

        def __init__(self, name):
            def assign(extra, value):
                if getattr(extra.timing, name) is not value:
                    extra.timing = replace(extra.timing, **{name: value})

            super().__init__(attrgetter(f"timing.{name}"), assign)


class JobExtra(Struct, gc=False):
    """Fields that most jobs do not need. A job that has only a unique key or past attempts shares
    `NO_TIMING`, which saves more than half of this row."""

    unique_key: str = ""
    unique_ttl_ms: int = 0
    attempts: Sequence[Attempt] | None = None  # may be on disk; never changed in place
    timing: JobTiming = NO_TIMING

    schedule_id = _TimingField[str]("schedule_id")
    nominal_ms = _TimingField[int]("nominal_ms")
    expires_at_ms = _TimingField[int]("expires_at_ms")
    deadline_ms = _TimingField[int]("deadline_ms")
    expire_timer = _TimingField[Timer | None]("expire_timer")
    deadline_timer = _TimingField[Timer | None]("deadline_timer")
    stop_by_ms = _TimingField[int]("stop_by_ms")
    stop_timer = _TimingField[Timer | None]("stop_timer")
    logical = _TimingField[LogicalTime | None]("logical")


@lru_cache(maxsize=256)
def shared_number(value: int) -> int:
    """Return one object for a number that many rows store, such as the lifetime of their keys."""
    return value


class Job(Struct, gc=False):
    """A live job. `run_at_ms` is when it is or became due. `timer` is its due timer, or its overdue
    timer while it runs. A running job without a timer is already overdue.

    A row lasts for one attempt: a retried or replayed job gets a new row. Code that kept the old
    row, such as a ready queue or the history, never sees it become live again.
    """

    id: int
    spec_row: SpecRow
    payload: ColdBytes
    state: int
    created_ms: int
    run_at_ms: int
    attempt: int = 0
    failures: int = 0
    worker_id: int = 0
    started_ms: int = 0
    timer: Timer | None = None
    extra: JobExtra | None = None

    # As a `JobEntry` or a `QueueEntry`, a row stands for one job.
    live: ClassVar[int] = 1

    @property
    def end(self) -> int:
        return self.id + 1

    def ids(self) -> Iterator[int]:
        return iter((self.id,))

    def peek(self, job_id: int) -> Job:
        return self

    def head(self) -> int:
        return self.id if self.state == READY else 0

    def count(self, end: int = 0) -> int:
        return 1 if self.state == READY and not 0 < end <= self.id else 0

    def take(self, count: int, below: int) -> Sequence[Job]:
        return (self,)

    def parts[T](self, key: Callable[[int], T]) -> Iterable[tuple[T, Job]]:
        return ((key(self.id), self),)


def copy_row(job: Job) -> Job:
    """Return a copy of a job's row. The job must have no timer."""
    assert job.timer is None
    row: Job = job.__copy__()  # type: ignore[attr-defined]  # every Struct has it
    return row
