"""The tables of job dependencies and callbacks, with one row per group of jobs."""

from msgspec import Struct
from msgspec.structs import replace
from sortedcontainers import SortedDict

from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.stored.jobs.rows import Callback, JobWatcher
from cluster.machine.stored.jobs.tables.watchers import WatcherIndex

DEPENDENTS, CALLBACKS, IN_ORDER = "dependents", "callbacks", "in_order"


class Dependents(Struct, array_like=True, frozen=True, gc=False):
    """`count` jobs, with ids from `first` on, that wait for the jobs in `open`. Afterwards they are
    due at `run_at_ms` or at once. With `in_order` any outcome releases them, but with `is_strict` a
    dead letter does not. With `supersedes`, the job is a debounced or replacing one, and messages
    for its key go to its predecessor. `superseded` has the jobs whose work must end before a job
    that has cancelled them starts: see `superseded_work`. For undos, it has the function or
    workflow whose `nested_work` they wait for."""

    first: int
    count: int
    open: tuple[int, ...]
    run_at_ms: int = 0
    queue_timeout_ms: int = 0
    in_order: bool = False
    is_strict: bool = False
    supersedes: bool = False  # from level 18 on
    superseded: tuple[int, ...] = ()  # from level 19 on

    @property
    def watcher(self) -> JobWatcher:
        return JobWatcher(IN_ORDER if self.in_order else DEPENDENTS, self.first)


class DependentTable(KeyedTable[int, Dependents]):
    section = DEPENDENTS
    row = Dependents

    def __init__(self, watched: WatcherIndex) -> None:
        super().__init__()
        self._rows = self._sorted = SortedDict()
        self._watched = watched

    def of(self, job_id: int) -> Dependents | None:
        """Return the dependency row whose id range contains this job, or None."""
        index = self._sorted.bisect_right(job_id)
        row: Dependents | None = self._sorted.peekitem(index - 1)[1] if index else None
        return row if row is not None and job_id < row.first + row.count else None

    def has_any(self, job_ids: range) -> bool:
        """Return whether any of these jobs has a row."""
        index = self._sorted.bisect_left(job_ids.stop)
        row: Dependents | None = self._sorted.peekitem(index - 1)[1] if index else None
        return row is not None and row.first + row.count > job_ids.start

    def open_dependencies(self, job_id: int) -> tuple[int, ...]:
        """Return the unfinished jobs that this job waits for."""
        row = self.of(job_id)
        return row.open if row is not None else ()

    def predecessor(self, job_id: int) -> int:
        """Return the predecessor after which this job starts, whatever its outcome, or 0."""
        row: Dependents | None = self._rows.get(job_id)
        return row.open[0] if row is not None and row.in_order else 0

    def queued_behind(self, job_id: int) -> list[int]:
        """Return the jobs that are queued behind this job, including those that ended while
        waiting."""
        return [watcher.id for watcher in self._watched.of(job_id) if watcher.kind == IN_ORDER]

    def wait_again(self, job_id: int, run_at_ms: int, stopping_id: int) -> bool:
        """Make a replayed dead letter wait for its former predecessor, or for `stopping_id`, a job
        of its key that is being stopped. Returns whether it waits."""
        row = self.of(job_id)
        if row is None and stopping_id:
            row = Dependents(job_id, 1, (stopping_id,), in_order=True)
        if row is None or not row.in_order:
            return False
        self.put(replace(row, run_at_ms=run_at_ms))
        return True

    def get(self, first: int) -> Dependents:
        return self._rows[first]

    def put(self, row: Dependents) -> None:
        self._rows[row.first] = row
        for job_id in row.open:
            self._watched.add(job_id, row.watcher)

    def drop(self, row: Dependents) -> None:
        del self._rows[row.first]
        for job_id in row.open:
            self._watched.drop(job_id, row.watcher)

    def check(self) -> None:
        for row in self._rows.values():
            assert row.open, f"jobs from {row.first} on have no dependency"
            for job_id in row.open:
                assert row.watcher in self._watched.of(job_id), (
                    f"jobs from {row.first} on do not watch job {job_id}"
                )


class Callbacks(Struct, array_like=True, frozen=True, gc=False):
    """The callbacks of `count` jobs with ids from `first` on. `left` of those jobs are still live
    or are dead letters, which may be replayed."""

    first: int
    count: int
    left: int
    on_success: Callback | None
    on_failure: Callback | None


class CallbackTable(KeyedTable[int, Callbacks]):
    section = CALLBACKS
    row = Callbacks

    def __init__(self, watched: WatcherIndex) -> None:
        super().__init__()
        self._watched = watched

    def find(self, first: int) -> Callbacks | None:
        return self._rows.get(first)

    def get(self, first: int) -> Callbacks:
        return self._rows[first]

    def put(self, row: Callbacks) -> None:
        """Store the row, or delete it if none of its jobs is left."""
        if row.left:
            self._rows[row.first] = row
            self._watched.add_run(row.first, row.count, JobWatcher(CALLBACKS, row.first))
        else:
            del self._rows[row.first]
            self._watched.drop_run(row.first)

    def check(self) -> None:
        for row in self._rows.values():
            assert 0 < row.left <= row.count, f"callbacks of jobs from {row.first} on: {row.left}"
            assert row.on_success or row.on_failure, f"no callbacks of jobs from {row.first} on"
