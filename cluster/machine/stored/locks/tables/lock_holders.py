"""The table of functions that retain their locks between attempts, from feature level 18 on.

Such a *holder* also retains its places in concurrency limits of 1. `reducers.locks.retention`
decides which functions are holders.

Invariant: a job has a row here only while it is pending or running, and has a row in `Functions`.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from msgspec import Struct

from cluster.machine.base.table_protocols import KeyedTable
from cluster.machine.stored.limits.rows import LimitSubject

if TYPE_CHECKING:
    from cluster.machine.tables import Tables


class LockHolder(Struct, array_like=True, frozen=True, gc=False):
    """A function that retains its locks, and the only place of each limit in `places`.

    From feature level 19 on, it has held its locks since `first_attempt`. If `only_locks` is not
    empty, its own code waits, and it retains only those locks: no semaphore and no place.
    """

    job_id: int
    places: tuple[LimitSubject, ...]
    first_attempt: int = 0
    only_locks: tuple[str, ...] = ()


def retained_subject(subject: LimitSubject) -> LimitSubject:
    """Return the subject at which other jobs wait while this limit's place is retained. The holder
    itself may have to wait for the limit's rate, so the two cannot share a subject."""
    return LimitSubject("retained", subject.name, f"{subject.kind} {subject.value}")


class LockHolders(KeyedTable[int, LockHolder]):
    """`by_place` has the holders of each limit. There are several only if the limit has changed."""

    section = "lock_holders"
    row = LockHolder

    def __init__(self) -> None:
        super().__init__()
        self.by_job = self._rows
        self.by_place: dict[LimitSubject, set[int]] = {}
        self.tables: Tables  # set by `Tables`

    def put(self, row: LockHolder) -> None:
        self.drop(row.job_id)
        self.by_job[row.job_id] = row
        for subject in row.places:
            self.by_place.setdefault(subject, set()).add(row.job_id)
        self.tables.limits.count_retained_keys(_key_count(row.places))

    def retains(self, job_id: int, name: str) -> bool:
        """Return whether a job that needs this lock retains it while the job is pending."""
        row = self.by_job.get(job_id)
        return row is not None and (not row.only_locks or name in row.only_locks)

    def retains_all(self, job_id: int) -> bool:
        """Return whether the job is a holder that needs no further lock to resume."""
        if job_id not in self.by_job:
            return False
        turn = self.tables.lock_queues.get(job_id)
        return turn is None or all(self.retains(job_id, name) for name in turn.locks)

    def missing_locks(self, job_id: int) -> dict[str, int]:
        """Return the locks that keep a pending job from starting, with the places that it needs."""
        turn = self.tables.lock_queues.get(job_id)
        if turn is None:
            return {}
        return {
            name: places
            for name, places in turn.wants.items()
            if not (self.tables.locks.has_room(name, places) or self.retains(job_id, name))
        }

    def drop(self, job_id: int) -> None:
        """Free the job's places. `locks.handover` releases its locks after the command."""
        row = self.by_job.pop(job_id, None)
        if row is None:
            return
        for subject in row.places:
            self.by_place[subject].remove(job_id)
            if not self.by_place[subject]:
                del self.by_place[subject]
            self.tables.job_keys.freed.append(retained_subject(subject))
        self.tables.limits.count_retained_keys(-_key_count(row.places))

    def check(self) -> None:
        tables = self.tables
        by_place: dict[LimitSubject, set[int]] = {}
        for job_id, row in self.by_job.items():
            is_live = job_id in tables.jobs and job_id in tables.functions.by_job
            assert is_live, f"job {job_id}: has ended, and still retains its locks"
            for subject in row.places:
                by_place.setdefault(subject, set()).add(job_id)
        assert by_place == self.by_place, "the index of retained places is wrong"
        key_count = sum(_key_count(row.places) for row in self.by_job.values())
        assert key_count == tables.limits.retained_keys, "the count of retained keys is wrong"


def _key_count(places: Iterable[LimitSubject]) -> int:
    return sum(subject.kind == "key" for subject in places)
