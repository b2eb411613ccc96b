"""Which jobs wait for others, and which are to be created when others end: a row for each group."""

from __future__ import annotations

from msgspec import Struct
from msgspec.structs import replace
from sortedcontainers import SortedDict

from cluster.machine.base.registry import Rows
from cluster.machine.jobs.links.requests import Callback
from cluster.machine.jobs.links.watchers import Watched, Watcher

DEPENDENTS, CALLBACKS, IN_ORDER = "dependents", "callbacks", "in_order"


class Dependents(Struct, array_like=True, frozen=True, gc=False):
    """`count` jobs from the id `first` on wait for those that are `open`. Then they are due at
    `run_at_ms`, or at once. `in_order`: however those end; `is_strict`: but not while one
    of them is a dead letter."""

    first: int
    count: int
    open: tuple[int, ...]
    run_at_ms: int = 0
    queue_timeout_ms: int = 0
    in_order: bool = False
    is_strict: bool = False

    @property
    def watcher(self) -> Watcher:
        return Watcher(IN_ORDER if self.in_order else DEPENDENTS, self.first)


class DependentTable(Rows[int, Dependents]):
    section = DEPENDENTS
    row = Dependents

    def __init__(self, watched: Watched) -> None:
        super().__init__()
        self._rows = self._sorted = SortedDict()
        self._watched = watched

    def of(self, job_id: int) -> Dependents | None:
        """The row of a job, which several may share."""
        at = self._sorted.bisect_right(job_id)
        row: Dependents | None = self._sorted.peekitem(at - 1)[1] if at else None
        return row if row is not None and job_id < row.first + row.count else None

    def has_any(self, job_ids: range) -> bool:
        """Whether any of these jobs has a row."""
        at = self._sorted.bisect_left(job_ids.stop)
        row: Dependents | None = self._sorted.peekitem(at - 1)[1] if at else None
        return row is not None and row.first + row.count > job_ids.start

    def open_of(self, job_id: int) -> tuple[int, ...]:
        """The jobs that must complete before this one."""
        row = self.of(job_id)
        return row.open if row is not None else ()

    def before(self, job_id: int) -> int:
        """The job that this one begins after, however it ends; 0: none."""
        row: Dependents | None = self._rows.get(job_id)
        return row.open[0] if row is not None and row.in_order else 0

    def behind(self, job_id: int) -> list[int]:
        """The jobs that begin after this one, also those that have ended while they waited."""
        return [watcher.id for watcher in self._watched.of(job_id) if watcher.kind == IN_ORDER]

    def wait_again(self, job_id: int, run_at_ms: int, stopping: int) -> bool:
        """Whether a dead letter that lives again begins after another job: the one that it waited
        for when it died, or one of its key whose attempt is being stopped."""
        row = self.of(job_id)
        if row is None and stopping:
            row = Dependents(job_id, 1, (stopping,), in_order=True)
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
            assert row.open, f"jobs from {row.first} on wait for nobody"
            for job_id in row.open:
                assert row.watcher in self._watched.of(job_id), (
                    f"jobs from {row.first} on would not hear of the end of job {job_id}"
                )


class Callbacks(Struct, array_like=True, frozen=True, gc=False):
    """What follows the end of each of `count` jobs from the id `first` on. `left` of them live, or
    are dead letters that may live again."""

    first: int
    count: int
    left: int
    on_success: Callback | None
    on_failure: Callback | None


class CallbackTable(Rows[int, Callbacks]):
    section = CALLBACKS
    row = Callbacks

    def __init__(self, watched: Watched) -> None:
        super().__init__()
        self._watched = watched

    def find(self, first: int) -> Callbacks | None:
        return self._rows.get(first)

    def get(self, first: int) -> Callbacks:
        return self._rows[first]

    def put(self, row: Callbacks) -> None:
        """Without any that are left, the row goes."""
        if row.left:
            self._rows[row.first] = row
            self._watched.add_run(row.first, row.count, Watcher(CALLBACKS, row.first))
        else:
            del self._rows[row.first]
            self._watched.drop_run(row.first)

    def check(self) -> None:
        for row in self._rows.values():
            assert 0 < row.left <= row.count, f"callbacks of jobs from {row.first} on: {row.left}"
            assert row.on_success or row.on_failure, f"no callbacks of jobs from {row.first} on"
