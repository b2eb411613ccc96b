"""The lane for ready jobs with keys, in which a blocked key does not hold up other keys.

Jobs are taken from a FIFO while their keys' limits allow it. A blocked job at the head moves to a
*line*, a separate FIFO for the jobs with its keys (see `key_blocked_jobs`). In a fair-share queue,
all jobs go into lines at once, because they do not start in order of age.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from heapq import heappop, heappush, heapreplace
from itertools import chain

from cluster.actors.dispatch.queues.aging_and_deadline_lanes import Order, new_lane, reordered
from cluster.actors.dispatch.queues.key_blocked_jobs import (
    HeapEntry,
    KeyBlockedJobs,
    KeyQueue,
    turn_numbers,
)
from cluster.actors.dispatch.queues.lanes import Lane, due_ms
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.actors.dispatch.queues.queue_position import is_still_in_lane, jobs_before
from cluster.machine.jobs.keys.limit_key_table import KeyRow
from cluster.machine.jobs.storage.waiting_job_ranges import HeadKey, QueueEntry, ids_of
from cluster.machine.tables import Job
from cluster.machine.workers.job_requirements import Wants
from cluster.schedule_timing_types import COUNT_MAX

STALE_MIN = 1_024


class KeyedLane:
    """Ready jobs with keys, with the same interface as `Lane`."""

    def __init__(
        self, queue: str, name: str, held: KeyBlockedJobs, wants: Wants | None = None
    ) -> None:
        self.key = queue, name
        self.queue = queue
        self.name = name
        self._held = held
        self.wants = wants  # The worker requirements that all jobs of this lane share.
        self._order = held.order(queue) if wants is None else Order()
        self._new = new_lane(queue, name, self._order, held)  # Jobs whose keys are not checked yet.
        self._lines: dict[KeyRow | None, KeyQueue] = {}
        self._open: list[HeapEntry] = []
        self._counted = 0  # The sum of `counted` over the lines in `_open`.
        self._may = COUNT_MAX  # How many jobs of the first line can start.
        self._stale = 0
        self._stale_max = STALE_MIN
        self._shared = held.sharing(queue)
        # In a fair-share queue, lines by their oldest job.
        self._ages: list[tuple[int, int, KeyQueue]] = []

    def reorder_shares(self) -> None:
        """Reorder the lane after its queue's fair-share key or order has changed."""
        self._shared, self._ages = self._held.sharing(self.queue), []
        order = self._held.order(self.queue) if self.wants is None else Order()
        if order != self._order:
            self._order, self._new = order, reordered(self._new, order, self._held)
        self._held.unsorted.pop(self, None)
        if self._shared is not None and self._new:
            self._held.unsorted[self] = None
        places, self._open = self._open, []
        for _, turn, line in places:
            if turn == line.turn:
                self.queue_up(line)

    def _share_value(self, line: KeyQueue) -> str:
        name = self._shared[0] if self._shared is not None else ""
        return next((subject.value for subject, _ in line.asks if subject.name == name), "")

    def _rank(self, line: KeyQueue, head: HeadKey) -> HeadKey:
        """Return the sort key that orders a per-key FIFO (line) among the others of this lane."""
        if self._shared is None:
            return head
        return head[0], self._shared[1].turn(self._share_value(line)), head[2]

    def _seen(self, rank: HeadKey) -> HeadKey:
        """Return the sort key that orders this lane among other lanes, given the `rank` of its
        first per-key FIFO.

        A fair-share queue is as old as its oldest job. Its own lanes are ordered by fair-share
        turn.
        """
        if self._shared is None:
            return rank
        while self._ages:
            due_ms, turn, line = self._ages[0]
            head = line.head() if turn == line.turn else None
            if head is None:
                heappop(self._ages)
            elif head[1] != due_ms:
                heapreplace(self._ages, (head[1], turn, line))
            else:
                break
        ages = self._shared[1].ages
        ages[self.name] = self._ages[0][0] if self._ages else rank[1]
        return rank[0], min(ages.values()), rank[1]

    def _notify_placement(self) -> None:
        """Tell `Placement`, which matches jobs with requirements to workers, that this lane's first
        job may have changed.
        """
        if self.wants is not None and self._held.placed_news is not None:
            self._held.placed_news[self] = None

    def add(self, entry: QueueEntry) -> None:
        self._notify_placement()
        if self._shared is None or self._new:
            self._new.add(entry)
            if self._shared is not None:
                self._held.unsorted[self] = None
        else:
            self._line_up(entry)

    def sort(self) -> bool:
        """Move the new jobs into one FIFO (line) per set of keys. Return False if this dispatch
        round's work budget ran out first.
        """
        while (head := self._new.head()) is not None:
            if self._held.scan_budget <= 0:
                return False
            self._line_up(self._new.move_first(head[0], head[2] + self._held.scan_budget))
        return True

    def _line_up(self, entry: QueueEntry) -> None:
        """Append each job of the entry to the line for its keys."""
        for row, part in entry.parts(self._held.keyed.get):
            self._held.scan_budget -= part.live
            self._join(row, part)

    def insert(self, priority: int, returning: Sequence[QueueEntry]) -> None:
        """Insert a job, as `Lane.insert` does. A job goes into its line if that holds a later job.
        Otherwise it goes into the FIFO, which preserves the order."""
        self._notify_placement()
        row_of, new, lined_up = (
            self._held.keyed.get,
            list[QueueEntry](),
            dict[KeyQueue, list[QueueEntry]](),
        )
        for entry in returning:
            for row, part in entry.parts(row_of) if self._lines else [(None, entry)]:
                line = self._lines.get(row)
                if line is not None and line.has_later(priority, part):
                    lined_up.setdefault(line, []).append(part)
                else:
                    new.append(part)
        self._new.insert(priority, new)
        if new and self._shared is not None:
            self._held.unsorted[self] = None
        for line, some in lined_up.items():
            line.insert(priority, some)
            self.queue_up(line)

    def _join(self, row: KeyRow | None, entry: QueueEntry) -> None:
        line = self._lines.get(row)
        if line is None:
            line = self._lines[row] = KeyQueue(self, row)
        is_first = not line.turn or entry_priority(entry) < line.urgency
        line.add(entry)
        if is_first:
            self.queue_up(line)

    def queue_up(self, line: KeyQueue) -> bool:
        """Make a per-key FIFO (line) eligible for dispatch, ordered by its first job. Return False
        if it is empty.
        """
        head = line.head()
        self._count(line, 0)
        if head is None:
            self._forget(line)
            return False
        self._notify_placement()
        line.turn, line.urgency = next(turn_numbers), head[0]
        room = self._held.limits
        jobs = len(line)
        if jobs > 1 and room is not None:
            jobs = min(jobs, room.most(line.asks))
        self._count(line, jobs)
        if self._shared is not None:
            self._shared[1].join(self._share_value(line))
            heappush(self._ages, (head[1], line.turn, line))
        heappush(self._open, (self._rank(line, head), line.turn, line))
        return True

    def _count(self, line: KeyQueue, jobs: int) -> None:
        self._counted += jobs - line.counted
        line.counted = jobs

    def _forget(self, line: KeyQueue) -> None:
        line.turn = 0
        self._lines.pop(line.row, None)

    def head(self) -> HeadKey | None:
        """Return the sort key of the next job that can start. Blocked jobs before it are parked."""
        new = self._new_head() if self._shared is None else None
        if not self._open:
            return new
        lined_up = self._line_head()
        return new if lined_up is None or (new is not None and new < lined_up) else lined_up

    def _new_head(self) -> HeadKey | None:
        held, room = self._held, self._held.limits
        while (head := self._new.head()) is not None:
            row = held.keyed.get(head[2])
            if row is None or (row not in self._lines and (room is None or room.may(row))):
                return head
            if held.scan_budget <= 0:
                return None
            end, most = head[2] + 1, head[2] + held.scan_budget
            while end < most and held.keyed.get(end) is row:
                end += 1  # The following jobs often have the same keys.
            held.scan_budget -= end - head[2]
            entry = self._new.move_first(head[0], end)
            if row in self._lines or room is None:
                self._join(row, entry)
            else:
                self._hold(row, entry, head, room)
        return None

    def _hold(self, row: KeyRow, entry: QueueEntry, head: HeadKey, room: Headroom) -> None:
        """Create the FIFO (line) for this entry's keys, and park it until the limit that blocks it
        has capacity.
        """
        _, subject, opens_ms = room.under(row.asks)
        if subject is None:
            self._join(row, entry)
            return
        line = self._lines[row] = KeyQueue(self, row)
        line.add(entry)
        line.urgency = head[0]
        self._held.park(subject, opens_ms, head, line)

    def _line_head(self) -> HeadKey | None:
        room = self._held.limits
        while self._open:
            rank, turn, line = self._open[0]
            if turn != line.turn:
                heappop(self._open)
                continue
            actual = line.head()
            if actual is not None and (now := self._rank(line, actual)) != rank:
                heapreplace(self._open, (now, turn, line))
                continue
            subject, opens_ms = None, 0
            if room is not None and actual is not None:
                self._may, subject, opens_ms = room.under(line.asks)
            if actual is not None and subject is None:
                return self._seen(rank)
            heappop(self._open)
            self._count(line, 0)
            if subject is None or actual is None:
                self._forget(line)
            else:
                self._held.park(subject, opens_ms, actual, line)
            for other, _ in line.asks:  # Other lines can use the keys that this line does not.
                if other != subject:
                    self._held.pull(other)
        if self._shared is not None:
            self._shared[1].ages.pop(self.name, None)
        return None

    def next_timeout_ms(self) -> int:
        """Return the timeout of the next job. Call this only after `head` has found a job."""
        new, lined_up = self._new.head(), self._open[0] if self._open else None
        is_new = lined_up is None or (new is not None and new < lined_up[0])
        lane = self._new if lined_up is None or is_new else lined_up[2]
        for _, entries in lane.levels:
            if entries:
                return entries[0].spec_row.spec.timeout_ms
        return 0

    def take(self, priority: float, bound: HeadKey | None, count: int) -> list[Job]:
        """Remove up to `count` jobs like `Lane.take`, and reserve capacity under their limits."""
        taken: list[Job] = []
        self._may = COUNT_MAX
        room = self._held.limits
        while len(taken) < count:
            head = self.head()
            if head is None or head[0] != priority or (bound is not None and head > bound):
                break
            if self._shared is None and (not self._open or head < self._open[0][0]):
                some = self._take_new(head, bound, count - len(taken))
                taken += some
                if some:
                    continue
                break
            line, following = self._open[0][2], min(self._open[1:3], default=None)
            until, wanted = bound, min(count - len(taken), self._may)
            if self._shared is not None:
                until = None
                wanted = min(wanted, self._until(line, following))
            else:
                for other in (following and following[0], self._new.head()):
                    if other is not None and (until is None or other < until):
                        until = other
            some = line.take(priority, until, wanted)
            taken += some
            self._stale -= len(some)  # `trim` will count these, but they leave no stale entries.
            if self._shared is not None:
                self._shared[1].charge(self._share_value(line), ids_of(some), self._weight(line))
            self._count(line, max(line.counted - len(some), 0))
            if not line:
                heappop(self._open)
                self._forget(line)
            if room is not None:
                room.reserve(self.key, some, line.asks)
                for subject, _ in line.asks:
                    self._held.pull(subject)
        return taken

    def _take_new(self, head: HeadKey, bound: HeadKey | None, count: int) -> Sequence[Job]:
        """Take up to `count` jobs from the FIFO. Its first job, `head`, is known to be allowed."""
        room, new = self._held.limits, self._new
        if self._open and (bound is None or self._open[0][0] < bound):
            bound = self._open[0][0]
        if room is not None:
            count = room.admit(self.key, new.next_ids(head, bound, count), self._lines)
        some = new.take(head[0], bound, count) if count else ()
        self._stale -= len(some)
        return some

    def _weight(self, line: KeyQueue) -> int:
        assert self._shared is not None
        share_value, room = self._share_value(line), self._held.headroom
        return room.weight(self._shared[0], share_value) if room is not None and share_value else 1

    def _until(self, line: KeyQueue, following: HeapEntry | None) -> int:
        """Return how many jobs a per-key FIFO (line) may start before fair sharing serves the next
        one.
        """
        assert self._shared is not None
        if following is None or following[0][0] != self._open[0][0][0]:
            return COUNT_MAX
        return self._shared[1].until(self._share_value(line), following[0][1], self._weight(line))

    def put_back(self, priority: int, row: KeyRow, jobs: list[Job]) -> None:
        if self._shared is not None:
            self._shared[1].ended([job.id for job in jobs], 0)
        self._notify_placement()
        self._stale += len(jobs)
        line = self._lines.get(row)
        if line is None and self._shared is None:
            self._new.put_back(priority, jobs)
            return
        if line is None:
            line = self._lines[row] = KeyQueue(self, row)
        line.put_back(priority, jobs)
        self.queue_up(line)

    def trim(self, priority: int, gone: int) -> None:
        """Record that `gone` jobs are no longer ready. See `Lane.trim`."""
        self._new.trim(priority, gone)
        if not self._lines:
            self._stale = 0
            return
        self._stale += gone
        if self._stale > self._stale_max:
            self._compact_lines()

    def _compact_lines(self) -> None:
        self._stale = 0
        for line in list(self._lines.values()):
            line.compact()
            if not line:
                self._count(line, 0)
                self._forget(line)
        self._stale_max = max(STALE_MIN, sum(map(len, self._lines.values())) // 2)

    def compact(self) -> int:
        """Drop all stale entries, and return the number of jobs that remain."""
        self._new.compact()
        self._compact_lines()
        return sum(map(len, self.lines()))

    def oldest_ms(self) -> int | None:
        """Return the due time of the oldest job, or None if the lane is empty."""
        due_times = map(due_ms, list(self.lines()))
        return min((due for due in due_times if due is not None), default=None)

    def lines(self) -> Iterator[Lane]:
        """Yield all FIFOs of the lane: that of jobs whose limits were not checked yet, and then one
        for each set of keys.
        """
        return chain((self._new,), self._lines.values())

    def before(self, row: KeyRow, job: Job) -> int:
        """Count the jobs ahead of this one in its FIFO, which is that of its keys or that of new
        jobs.
        """
        return jobs_before(self._lines[row] if self.is_in_key_line(row, job) else self._new, job)

    def is_in_key_line(self, row: KeyRow, job: Job) -> bool:
        """Return whether the job is in the line for its keys."""
        return row in self._lines and not is_still_in_lane(self._new, job)

    @property
    def line_count(self) -> int:
        return 1 + len(self._lines)

    @property
    def is_empty(self) -> bool:
        return not self._lines and not self._new

    def __len__(self) -> int:
        """Estimate how many jobs can start."""
        if self.head() is None:
            return 0
        return max(self._counted + (len(self._new) if self._shared is None else 0), 1)


def entry_priority(entry: QueueEntry) -> int:
    return entry.spec_row.spec.priority


def oldest_by_queue(lanes: Iterable[Lane], keyed: Iterable[KeyedLane]) -> dict[str, int]:
    """Return the due time of each queue's oldest job."""
    found: dict[str, int] = {}
    for lane in lanes:
        if (at_ms := due_ms(lane)) is not None:
            found[lane.queue] = min(found.get(lane.queue, at_ms), at_ms)
    for other in keyed:
        if (oldest_ms := other.oldest_ms()) is not None:
            found[other.queue] = min(found.get(other.queue, oldest_ms), oldest_ms)
    return found
