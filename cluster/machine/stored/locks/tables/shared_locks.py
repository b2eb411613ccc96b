"""The table of the jobs that run under a caller's lock, from feature level 19 on.

Those are the calls of a lock's holder at any depth, and the undos of those calls.
`reducers.locks.lingering` keeps the lock for them when the holder has ended.

Invariant: a lock has a row here only while `SharedLock.owner` holds it.
"""

from collections.abc import Iterator

from msgspec import Struct

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.table_protocols import KeyedTable

TIMER_PREFIX = "g:"


class SharedLock(Struct, array_like=True, gc=False):
    """`jobs` says of each job whether it is part of an undo. The times are 0 until the holder has
    ended. `worked_ms` is when one of the jobs was last seen working."""

    name: str
    holder_id: int
    jobs: dict[int, bool]
    ended_ms: int = 0
    worked_ms: int = 0
    check_ms: int = 0

    @property
    def owner(self) -> str:
        """The owner changes at the holder's end, so that a retry of the holder waits its turn."""
        if self.ended_ms:
            return f"the calls and undos of job {self.holder_id}"
        return f"job {self.holder_id}"


class SharedLocks(KeyedTable[str, SharedLock]):
    section = "shared_locks"
    row = SharedLock

    def __init__(self) -> None:
        super().__init__()
        self.by_name = self._rows
        self.names_by_job: dict[int, set[str]] = {}

    def put(self, row: SharedLock) -> None:
        self.drop(row.name)
        self.by_name[row.name] = row
        for job_id in row.jobs:
            self.add(row, job_id)

    def drop(self, name: str) -> None:
        if (row := self.by_name.pop(name, None)) is not None:
            for job_id in [*row.jobs]:
                self.remove(row, job_id)

    def add(self, row: SharedLock, job_id: int, *, is_undo: bool = False) -> None:
        row.jobs.setdefault(job_id, is_undo)
        self.names_by_job.setdefault(job_id, set()).add(row.name)

    def remove(self, row: SharedLock, job_id: int) -> None:
        del row.jobs[job_id]
        self.names_by_job[job_id].remove(row.name)
        if not self.names_by_job[job_id]:
            del self.names_by_job[job_id]

    def of_job(self, job_id: int) -> list[SharedLock]:
        return [self.by_name[name] for name in sorted(self.names_by_job.get(job_id, ()))]

    def lingering(self, name: str) -> SharedLock | None:
        """Return the row of a lock whose holder has ended."""
        row = self.by_name.get(name)
        return row if row is not None and row.ended_ms else None

    def expiries(self) -> Iterator[tuple[str, int]]:
        return ((TIMER_PREFIX + row.name, row.check_ms) for row in self.rows() if row.ended_ms)

    def set_back(self, shift: ClockCorrection) -> None:
        for row in self.rows():
            if row.ended_ms:
                row.ended_ms = shift.correct_past(row.ended_ms)
                row.worked_ms = shift.correct_past(row.worked_ms)
                row.check_ms = shift.correct_due(row.check_ms, shift.from_ms)

    def check(self) -> None:
        pairs = {(job_id, row.name) for row in self.rows() for job_id in row.jobs}
        indexed = {(i, name) for i, names in self.names_by_job.items() for name in names}
        assert pairs == indexed, "the index of shared locks is wrong"
