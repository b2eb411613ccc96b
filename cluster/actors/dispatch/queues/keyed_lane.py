"""The lane for ready jobs with keys, in which a blocked key does not hold up other keys.

Jobs are taken from a FIFO while their keys' limits allow it. A blocked job at the head moves to a
*line*, a separate FIFO for the jobs with its keys (see `key_blocked_jobs`). In a fair-share queue,
all jobs go into lines at once, because they do not start in order of age.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from heapq import heappop, heappush, heapreplace
from itertools import chain

from cluster.actors.dispatch.queues.aging_and_deadline_lanes import (
    QueueOrdering,
    new_lane,
    reordered_lane,
)
from cluster.actors.dispatch.queues.key_blocked_jobs import (
    HeapEntry,
    KeyBlockedJobs,
    KeyQueue,
    heap_entry_ids,
)
from cluster.actors.dispatch.queues.lanes import Lane, due_ms
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.actors.dispatch.queues.queue_position import is_still_in_lane, jobs_before
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.jobs.keys.limit_key_table import KeyRow
from cluster.machine.jobs.storage.waiting_job_ranges import HeadKey, QueueEntry, ids_of
from cluster.machine.tables import Job
from cluster.machine.workers.job_requirements import Wants

STALE_MIN = 1_024


class KeyedLane:
    """Ready jobs with keys, with the same interface as `Lane`."""

    def __init__(
        self, queue: str, name: str, blocked_jobs: KeyBlockedJobs, wants: Wants | None = None
    ) -> None:
        self.key = queue, name
        self.queue = queue
        self.name = name
        self._blocked_jobs = blocked_jobs
        self.wants = wants  # The worker requirements that all jobs of this lane share.
        self._order = blocked_jobs.order(queue) if wants is None else QueueOrdering()
        self._new = new_lane(
            queue, name, self._order, blocked_jobs
        )  # Jobs whose keys are not checked yet.
        self._lines: dict[KeyRow | None, KeyQueue] = {}
        self._open_lines: list[HeapEntry] = []
        self._startable = 0  # The sum of `counted` over the lines in `_open_lines`.
        self._head_headroom = COUNT_MAX  # How many jobs of the first line can start.
        self._stale = 0
        self._stale_max = STALE_MIN
        self._fair_share = blocked_jobs.fair_share_of(queue)
        # In a fair-share queue, lines by their oldest job.
        self._lines_by_age: list[tuple[int, int, KeyQueue]] = []

    def reorder_shares(self) -> None:
        """Reorder the lane after its queue's fair-share key or order has changed."""
        self._fair_share, self._lines_by_age = self._blocked_jobs.fair_share_of(self.queue), []
        order = self._blocked_jobs.order(self.queue) if self.wants is None else QueueOrdering()
        if order != self._order:
            self._order, self._new = order, reordered_lane(self._new, order, self._blocked_jobs)
        self._blocked_jobs.unsorted.pop(self, None)
        if self._fair_share is not None and self._new:
            self._blocked_jobs.unsorted[self] = None
        entries, self._open_lines = self._open_lines, []
        for _, entry_id, line in entries:
            if entry_id == line.entry_id:
                self.activate_line(line)

    def _share_value(self, line: KeyQueue) -> str:
        name = self._fair_share[0] if self._fair_share is not None else ""
        return next((subject.value for subject, _ in line.asks if subject.name == name), "")

    def _rank(self, line: KeyQueue, head: HeadKey) -> HeadKey:
        """Return the sort key that orders a per-key FIFO (line) among the others of this lane."""
        if self._fair_share is None:
            return head
        return head[0], self._fair_share[1].virtual_time(self._share_value(line)), head[2]

    def _lane_rank(self, rank: HeadKey) -> HeadKey:
        """Return the sort key that orders this lane among other lanes, given the `rank` of its
        first per-key FIFO.

        A fair-share queue is as old as its oldest job. Its own lanes are ordered by fair-share
        turn.
        """
        if self._fair_share is None:
            return rank
        while self._lines_by_age:
            due_ms, entry_id, line = self._lines_by_age[0]
            head = line.head() if entry_id == line.entry_id else None
            if head is None:
                heappop(self._lines_by_age)
            elif head[1] != due_ms:
                heapreplace(self._lines_by_age, (head[1], entry_id, line))
            else:
                break
        ages = self._fair_share[1].oldest_due_ms
        ages[self.name] = self._lines_by_age[0][0] if self._lines_by_age else rank[1]
        return rank[0], min(ages.values()), rank[1]

    def _notify_placement(self) -> None:
        """Tell `Placement`, which matches jobs with requirements to workers, that this lane's first
        job may have changed.
        """
        if self.wants is not None and self._blocked_jobs.changed_placed_lanes is not None:
            self._blocked_jobs.changed_placed_lanes[self] = None

    def add(self, entry: QueueEntry) -> None:
        self._notify_placement()
        if self._fair_share is None or self._new:
            self._new.add(entry)
            if self._fair_share is not None:
                self._blocked_jobs.unsorted[self] = None
        else:
            self._add_to_lines(entry)

    def sort(self) -> bool:
        """Move the new jobs into one FIFO (line) per set of keys. Return False if this dispatch
        round's work budget ran out first.
        """
        while (head := self._new.head()) is not None:
            if self._blocked_jobs.scan_budget <= 0:
                return False
            self._add_to_lines(
                self._new.move_first(head[0], head[2] + self._blocked_jobs.scan_budget)
            )
        return True

    def _add_to_lines(self, entry: QueueEntry) -> None:
        """Append each job of the entry to the line for its keys."""
        for row, part in entry.parts(self._blocked_jobs.keys_by_job.get):
            self._blocked_jobs.scan_budget -= part.live
            self._add_to_line(row, part)

    def insert(self, priority: int, returning: Sequence[QueueEntry]) -> None:
        """Insert a job, as `Lane.insert` does. A job goes into its line if that holds a later job.
        Otherwise it goes into the FIFO, which preserves the order."""
        self._notify_placement()
        row_of, new, by_line = (
            self._blocked_jobs.keys_by_job.get,
            list[QueueEntry](),
            dict[KeyQueue, list[QueueEntry]](),
        )
        for entry in returning:
            for row, part in entry.parts(row_of) if self._lines else [(None, entry)]:
                line = self._lines.get(row)
                if line is not None and line.has_later(priority, part):
                    by_line.setdefault(line, []).append(part)
                else:
                    new.append(part)
        self._new.insert(priority, new)
        if new and self._fair_share is not None:
            self._blocked_jobs.unsorted[self] = None
        for line, entries in by_line.items():
            line.insert(priority, entries)
            self.activate_line(line)

    def _add_to_line(self, row: KeyRow | None, entry: QueueEntry) -> None:
        line = self._lines.get(row)
        if line is None:
            line = self._lines[row] = KeyQueue(self, row)
        is_first = not line.entry_id or entry_priority(entry) < line.head_priority
        line.add(entry)
        if is_first:
            self.activate_line(line)

    def activate_line(self, line: KeyQueue) -> bool:
        """Make a per-key FIFO (line) eligible for dispatch, ordered by its first job. Return False
        if it is empty.
        """
        head = line.head()
        self._set_startable(line, 0)
        if head is None:
            self._drop_line(line)
            return False
        self._notify_placement()
        line.entry_id, line.head_priority = next(heap_entry_ids), head[0]
        headroom = self._blocked_jobs.limits
        jobs = len(line)
        if jobs > 1 and headroom is not None:
            jobs = min(jobs, headroom.lowest_concurrency(line.asks))
        self._set_startable(line, jobs)
        if self._fair_share is not None:
            self._fair_share[1].join(self._share_value(line))
            heappush(self._lines_by_age, (head[1], line.entry_id, line))
        heappush(self._open_lines, (self._rank(line, head), line.entry_id, line))
        return True

    def _set_startable(self, line: KeyQueue, jobs: int) -> None:
        self._startable += jobs - line.startable
        line.startable = jobs

    def _drop_line(self, line: KeyQueue) -> None:
        line.entry_id = 0
        self._lines.pop(line.row, None)

    def head(self) -> HeadKey | None:
        """Return the sort key of the next job that can start. Blocked jobs before it are parked."""
        new_head = self._new_head() if self._fair_share is None else None
        if not self._open_lines:
            return new_head
        line_head = self._line_head()
        return (
            new_head
            if line_head is None or (new_head is not None and new_head < line_head)
            else line_head
        )

    def _new_head(self) -> HeadKey | None:
        blocked_jobs, headroom = self._blocked_jobs, self._blocked_jobs.limits
        while (head := self._new.head()) is not None:
            row = blocked_jobs.keys_by_job.get(head[2])
            if row is None or (
                row not in self._lines and (headroom is None or headroom.may_start(row))
            ):
                return head
            if blocked_jobs.scan_budget <= 0:
                return None
            end, end_max = head[2] + 1, head[2] + blocked_jobs.scan_budget
            while end < end_max and blocked_jobs.keys_by_job.get(end) is row:
                end += 1  # The following jobs often have the same keys.
            blocked_jobs.scan_budget -= end - head[2]
            entry = self._new.move_first(head[0], end)
            if row in self._lines or headroom is None:
                self._add_to_line(row, entry)
            else:
                self._park_new_line(row, entry, head, headroom)
        return None

    def _park_new_line(
        self, row: KeyRow, entry: QueueEntry, head: HeadKey, headroom: Headroom
    ) -> None:
        """Create the FIFO (line) for this entry's keys, and park it until the limit that blocks it
        has capacity.
        """
        _, subject, opens_ms = headroom.for_keys(row.asks)
        if subject is None:
            self._add_to_line(row, entry)
            return
        line = self._lines[row] = KeyQueue(self, row)
        line.add(entry)
        line.head_priority = head[0]
        self._blocked_jobs.park(subject, opens_ms, head, line)

    def _line_head(self) -> HeadKey | None:
        headroom = self._blocked_jobs.limits
        while self._open_lines:
            rank, entry_id, line = self._open_lines[0]
            if entry_id != line.entry_id:
                heappop(self._open_lines)
                continue
            head = line.head()
            if head is not None and (current_rank := self._rank(line, head)) != rank:
                heapreplace(self._open_lines, (current_rank, entry_id, line))
                continue
            subject, opens_ms = None, 0
            if headroom is not None and head is not None:
                self._head_headroom, subject, opens_ms = headroom.for_keys(line.asks)
            if head is not None and subject is None:
                return self._lane_rank(rank)
            heappop(self._open_lines)
            self._set_startable(line, 0)
            if subject is None or head is None:
                self._drop_line(line)
            else:
                self._blocked_jobs.park(subject, opens_ms, head, line)
            for other, _ in line.asks:  # Other lines can use the keys that this line does not.
                if other != subject:
                    self._blocked_jobs.unpark_next(other)
        if self._fair_share is not None:
            self._fair_share[1].oldest_due_ms.pop(self.name, None)
        return None

    def next_timeout_ms(self) -> int:
        """Return the timeout of the next job. Call this only after `head` has found a job."""
        new, lined_up = self._new.head(), self._open_lines[0] if self._open_lines else None
        is_new = lined_up is None or (new is not None and new < lined_up[0])
        lane = self._new if lined_up is None or is_new else lined_up[2]
        for _, entries in lane.levels:
            if entries:
                return entries[0].spec_row.spec.timeout_ms
        return 0

    def take(self, priority: float, bound: HeadKey | None, count: int) -> list[Job]:
        """Remove up to `count` jobs like `Lane.take`, and reserve capacity under their limits."""
        taken: list[Job] = []
        self._head_headroom = COUNT_MAX
        headroom = self._blocked_jobs.limits
        while len(taken) < count:
            head = self.head()
            if head is None or head[0] != priority or (bound is not None and head > bound):
                break
            if self._fair_share is None and (not self._open_lines or head < self._open_lines[0][0]):
                jobs = self._take_new(head, bound, count - len(taken))
                taken += jobs
                if jobs:
                    continue
                break
            line, next_entry = self._open_lines[0][2], min(self._open_lines[1:3], default=None)
            line_bound, wanted = bound, min(count - len(taken), self._head_headroom)
            if self._fair_share is not None:
                line_bound = None
                wanted = min(wanted, self._fair_quota(line, next_entry))
            else:
                for other in (next_entry and next_entry[0], self._new.head()):
                    if other is not None and (line_bound is None or other < line_bound):
                        line_bound = other
            jobs = line.take(priority, line_bound, wanted)
            taken += jobs
            self._stale -= len(jobs)  # `trim` will count these, but they leave no stale entries.
            if self._fair_share is not None:
                self._fair_share[1].charge(
                    self._share_value(line), ids_of(jobs), self._weight(line)
                )
            self._set_startable(line, max(line.startable - len(jobs), 0))
            if not line:
                heappop(self._open_lines)
                self._drop_line(line)
            if headroom is not None:
                headroom.reserve(self.key, jobs, line.asks)
                for subject, _ in line.asks:
                    self._blocked_jobs.unpark_next(subject)
        return taken

    def _take_new(self, head: HeadKey, bound: HeadKey | None, count: int) -> Sequence[Job]:
        """Take up to `count` jobs from the FIFO. Its first job, `head`, is known to be allowed."""
        headroom, new = self._blocked_jobs.limits, self._new
        if self._open_lines and (bound is None or self._open_lines[0][0] < bound):
            bound = self._open_lines[0][0]
        if headroom is not None:
            count = headroom.admit(self.key, new.next_ids(head, bound, count), self._lines)
        jobs = new.take(head[0], bound, count) if count else ()
        self._stale -= len(jobs)
        return jobs

    def _weight(self, line: KeyQueue) -> int:
        assert self._fair_share is not None
        share_value, headroom = self._share_value(line), self._blocked_jobs.headroom
        return (
            headroom.weight(self._fair_share[0], share_value)
            if headroom is not None and share_value
            else 1
        )

    def _fair_quota(self, line: KeyQueue, next_entry: HeapEntry | None) -> int:
        """Return how many jobs a per-key FIFO (line) may start before fair sharing serves the next
        one.
        """
        assert self._fair_share is not None
        if next_entry is None or next_entry[0][0] != self._open_lines[0][0][0]:
            return COUNT_MAX
        return self._fair_share[1].burst_size(
            self._share_value(line), next_entry[0][1], self._weight(line)
        )

    def put_back(self, priority: int, row: KeyRow, jobs: list[Job]) -> None:
        if self._fair_share is not None:
            self._fair_share[1].ended([job.id for job in jobs], 0)
        self._notify_placement()
        self._stale += len(jobs)
        line = self._lines.get(row)
        if line is None and self._fair_share is None:
            self._new.put_back(priority, jobs)
            return
        if line is None:
            line = self._lines[row] = KeyQueue(self, row)
        line.put_back(priority, jobs)
        self.activate_line(line)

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
                self._set_startable(line, 0)
                self._drop_line(line)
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

    def jobs_ahead(self, row: KeyRow, job: Job) -> int:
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
        return max(self._startable + (len(self._new) if self._fair_share is None else 0), 1)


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
