"""The wait queues of jobs that need locks.

A job takes all its locks atomically when it is assigned, and releases them when the attempt ends,
except as in `locks.retention`. Until then it waits in a FIFO for each lock. There is one FIFO per
queue, task and priority, so no job waits behind one that no worker serves or that is less urgent.
Only the first job of a FIFO is ready, and only if all its locks are free. The others are scheduled
for `BLOCKED_DUE_MS`, so they cost the dispatcher nothing.

A job that a spent budget holds moves to a FIFO for its key values, so that it blocks only the jobs
that the same budget holds. The leader assigns the job although the budget is spent, and the refusal
causes that move. So spending a budget needs no search for the jobs that wait for locks.

A job that a lock's holder depends on has a FIFO for the set of locks that it needs. In a shared
FIFO, it could wait behind a job that waits for that holder.
"""

from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator
from typing import Any

from msgspec import Struct
from msgspec.structs import replace
from sortedcontainers import SortedList

from cluster.machine.base.clock_correction import ClockCorrection
from cluster.machine.base.snapshot_record_splitting import DictRows, SortedKeyPages

Lane = tuple[str, str, int]  # queue, task, priority
NO_LANE: Lane = ("", "", 0)
SUFFIX_SEPARATOR = "\0"  # separates a lane's task name from the suffix of a split wait queue
BUDGET_SUFFIX = f"{SUFFIX_SEPARATOR}budget "  # marks a wait queue of jobs that a budget has held
AWAITED_SUFFIX = f"{SUFFIX_SEPARATOR}awaited "  # marks one of jobs that a holder depends on
# Not a plain dict, whose first key is slow to find after many deletions.
WaitQueue = OrderedDict[int, None]
_ID_BITS = 64
_ID_MASK = (1 << _ID_BITS) - 1


class Turn(Struct, array_like=True, frozen=True, gc=False):
    """A job and the locks that it needs. A lock that is listed n times is needed with n places.
    `place` is the job's position in the wait queues. It is 0 if the job runs, waits for something
    else or is a dead letter."""

    job_id: int
    locks: tuple[str, ...]
    place: int = 0
    lane: Lane = NO_LANE

    @property
    def wants(self) -> Counter[str]:
        """How many places (semaphore permits) the job needs, by lock name."""
        return Counter(self.locks)

    @property
    def is_in_budget_queue(self) -> bool:
        return BUDGET_SUFFIX in self.lane[1]

    @property
    def awaited_suffix(self) -> str:
        """The part of the lane that marks a job that a lock's holder depends on, or ""."""
        _, mark, rest = self.lane[1].partition(AWAITED_SUFFIX)
        return mark + rest.partition(SUFFIX_SEPARATOR)[0]


def _sort_key(row: Turn) -> int:
    """Return the row's position and job id as one number, which takes less memory than a tuple."""
    return row.place << _ID_BITS | row.job_id


class LockQueues:
    """The table of jobs that need locks, with the wait queues of each lock."""

    section = "turns"
    row = Turn

    def __init__(self) -> None:
        self.by_job: dict[int, Turn] = {}
        # A snapshot cannot sort the rows itself, because it reads only a part of them at a time.
        self._sort_keys = SortedList()
        self._wait_queues: dict[str, dict[Lane, WaitQueue]] = {}

    def __len__(self) -> int:
        return len(self.by_job)

    def rows(self) -> Iterator[Turn]:
        """Iterate over the rows by queue position, so that loading them rebuilds the queues."""
        return iter([self.by_job[key & _ID_MASK] for key in self._sort_keys])

    def records_in_parts(self) -> DictRows:
        return DictRows(SortedKeyPages(self._sort_keys), lambda key, _: self.by_job[key & _ID_MASK])

    def load(self, rows: Iterable[Any]) -> None:
        for row in rows:
            self._put(row)
            if row.place:
                self._enqueue(row)

    def get(self, job_id: int) -> Turn | None:
        return self.by_job.get(job_id)

    def add(self, job_id: int, locks: tuple[str, ...]) -> None:
        self._put(Turn(job_id, locks))

    def _put(self, row: Turn) -> None:
        if (old := self.by_job.get(row.job_id)) is not None:
            self._sort_keys.remove(_sort_key(old))
        self._sort_keys.add(_sort_key(row))
        self.by_job[row.job_id] = row

    def join(self, job_id: int, lane: Lane, position: int) -> None:
        """Append the job to the wait queues of its locks. `position` must exceed the positions in
        them."""
        row = replace(self.by_job[job_id], place=position, lane=lane)
        self._put(row)
        self._enqueue(row)

    def _enqueue(self, row: Turn) -> None:
        for name in row.wants:
            wait_queues = self._wait_queues.setdefault(name, {})
            wait_queues.setdefault(row.lane, WaitQueue())[row.job_id] = None

    def leave(self, job_id: int) -> None:
        """Remove the job from all wait queues."""
        row = self.by_job[job_id]
        if not row.place:
            return
        self._put(replace(row, place=0, lane=NO_LANE))
        for name in row.wants:
            wait_queues = self._wait_queues[name]
            del wait_queues[row.lane][job_id]
            if not wait_queues[row.lane]:
                del wait_queues[row.lane]
            if not wait_queues:
                del self._wait_queues[name]

    def forget(self, job_id: int) -> None:
        if job_id in self.by_job:
            self.leave(job_id)
            self._sort_keys.remove(_sort_key(self.by_job.pop(job_id)))

    def heads(self, name: str) -> list[int]:
        """Return the first job of each wait queue of this lock, oldest first."""
        return sorted(
            (next(iter(wait_queue)) for wait_queue in self._wait_queues.get(name, {}).values()),
            key=lambda job_id: self.by_job[job_id].place,
        )

    def top_priority(self, name: str) -> int | None:
        """Return the priority of the most urgent job that waits for this lock."""
        return min((lane[2] for lane in self._wait_queues.get(name, ())), default=None)

    def first(self, name: str, lane: Lane) -> Turn:
        """Return the first job of a wait queue that exists."""
        return self.by_job[next(iter(self._wait_queues[name][lane]))]

    def has_wait_queue(self, name: str, lane: Lane) -> bool:
        return lane in self._wait_queues.get(name, ())

    def is_first(self, row: Turn) -> bool:
        return all(self.first(name, row.lane).job_id == row.job_id for name in row.wants)

    def earlier_multi_permit_jobs(self, row: Turn) -> Iterator[Turn]:
        """Yield the earlier jobs that need several locks or permits and compete with this job for a
        lock. Only jobs of the same queue, task and priority that are first in their wait queues
        count."""
        for name in row.wants:
            for wait_queue in self._wait_queues[name].values():
                head = self.by_job[next(iter(wait_queue))]
                if (
                    len(head.locks) > 1
                    and head.place < row.place
                    and _unsplit(head.lane) == _unsplit(row.lane)
                    and self.is_first(head)
                ):
                    yield head

    def set_back(self, shift: ClockCorrection) -> None:
        """Do nothing, because wait queues have no timestamps."""

    def check(self) -> None:
        sort_keys = sorted(map(_sort_key, self.by_job.values()))
        assert sort_keys == [*self._sort_keys], "the order of the rows is wrong"
        queued = sum(len(row.wants) for row in self.by_job.values() if row.place)
        wait_queues = [
            wait_queue
            for wait_queues in self._wait_queues.values()
            for wait_queue in wait_queues.values()
        ]
        assert queued == sum(map(len, wait_queues)), "the lock wait queues are wrong"
        for wait_queue in wait_queues:
            positions = [self.by_job[job_id].place for job_id in wait_queue]
            assert positions == sorted(positions), "a lock wait queue is out of order"


def _unsplit(lane: Lane) -> Lane:
    """Return a wait queue's (queue, task, priority) without the task suffix that gives some jobs a
    separate wait queue: see `locks.handover`."""
    queue, name, priority = lane
    return queue, name.partition(SUFFIX_SEPARATOR)[0], priority
