"""The lane for ready jobs with keys, in which a blocked key does not hold up other keys.

Jobs are taken from a FIFO while their keys' limits allow it. A blocked job at the head moves to a
`KeyLine`, which holds the jobs with its keys. In a fair-share queue, all jobs go into such lines at
once, because they do not start in order of age.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, groupby
from operator import attrgetter
from typing import cast

from cluster.actors.dispatch.queues.aging_and_deadline_lanes import (
    NO_ORDER,
    RankedLane,
    new_lane,
    reordered_lane,
)
from cluster.actors.dispatch.queues.claims import Claims
from cluster.actors.dispatch.queues.lane_context import LaneContext
from cluster.actors.dispatch.queues.lanes import READY, Lane, Line, due_key_of
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.actors.dispatch.queues.queue_position import is_still_in_lane, jobs_before
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import (
    HeadKey,
    QueueEntry,
    to_queue_entry,
)
from cluster.machine.reducers.limits.assignment_checks import Exemptions
from cluster.machine.stored.jobs.requirements import Wants
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow
from cluster.machine.tables import Job, JobEntry

STALE_MIN = 1_024
SHORT_LINE_MAX = 8  # entries
MOVED_AT_ONCE = 250  # Jobs that one call moves from the FIFO to the lines of their keys.

# Tells the lines of a lane apart: their keys, which are paired with the kind of a special line.
LineIdentity = KeyRow | tuple[type | Exemptions, KeyRow | None] | None


def key_value(row: KeyRow | None, name: str) -> str:
    """Return a job's value for the key `name`, or "" if it has none."""
    for usage in row.places if row is not None else ():
        if usage.name == name:
            return usage.value
    return ""


class KeyLine(Line):
    """The ready jobs of a lane that have the same keys, and so wait for the same limits.

    A `Lane` takes more than a kilobyte, and most customers have few jobs. So a short line keeps
    only a tuple of its entries, and builds a `Lane` when it needs one.
    """

    __slots__ = ("_jobs", "row")
    keyed: KeyedLane

    def __init__(self, keyed: KeyedLane, row: KeyRow | None) -> None:
        super().__init__(keyed.key, keyed)
        self.row = row
        self.share_value = key_value(row, keyed.fair_by) if keyed.fair_by else ""
        self._jobs: Lane | tuple[QueueEntry, ...] = ()

    @property
    def identity(self) -> LineIdentity:
        return self.row

    def as_lane(self) -> Lane:
        if isinstance(self._jobs, Lane):
            return self._jobs
        lane = new_lane(*self.key, self.keyed.order, self.keyed.context)
        for entry in self._jobs:
            lane.add(entry)
        return lane

    def unpack(self) -> Lane:
        """Return the lane that holds the line's jobs from now on."""
        lane = self._jobs = self.as_lane()
        return lane

    def reorder(self) -> None:
        if isinstance(self._jobs, Lane):
            self._jobs = reordered_lane(self._jobs, self.keyed.order, self.keyed.context)
        else:
            self._jobs = tuple(sorted(self._jobs, key=due_key_of))

    @property
    def levels(self) -> list[tuple[float, deque[QueueEntry]]]:
        return self.as_lane().levels

    def add(self, entry: QueueEntry) -> None:
        head = self.head() if self.keyed.order == NO_ORDER else None
        if head is None or entry.spec_row.spec.priority < head[0]:
            self.keyed.context.changed.append(self)
        if isinstance(self._jobs, tuple) and len(self._jobs) < SHORT_LINE_MAX:
            self._jobs += (entry,)
        else:
            self.unpack().add(entry)

    def head(self) -> HeadKey | None:
        head: HeadKey | None = None
        if self.keyed.order == NO_ORDER:
            if not isinstance(self._jobs, tuple):
                return self._jobs.head()
            for entry in self._jobs:
                priority = entry.spec_row.spec.priority
                if (head is None or priority < head[0]) and (first := entry.head()):
                    head = priority, entry.run_at_ms, first
            return head
        lane = self.as_lane()
        head = lane.head()
        if isinstance(lane, RankedLane) and lane.ages_ms:
            self.keyed.context.age_at(self, lane.ages_ms)
        return head

    def take(self, priority: float, bound: HeadKey | None, count: int) -> Sequence[Job]:
        lane = self.as_lane()
        jobs = lane.take(priority, bound, count)
        if lane is not self._jobs:
            self._jobs = tuple([entry for _, entries in lane.levels for entry in entries])
        return jobs

    def count_before_retry(self, priority: float, count: int) -> int:
        if isinstance(self._jobs, tuple) and not [each for each in self._jobs if each.failures]:
            return count
        lane = self.as_lane()
        lane.head()  # A lane with its own order finds its first level here.
        return lane.count_before_retry(priority, count)

    def compact(self) -> None:
        if isinstance(self._jobs, Lane):
            self._jobs.compact()
        else:
            self._jobs = tuple([entry for entry in self._jobs if entry.head()])

    def due_ms(self) -> int | None:
        jobs = self._jobs
        if isinstance(jobs, Lane):
            return jobs.due_ms()
        return min([entry.run_at_ms for entry in jobs if entry.state == READY], default=None)

    def __len__(self) -> int:
        jobs = self._jobs
        return len(jobs) if isinstance(jobs, Lane) else sum([entry.live for entry in jobs])


class ResumingLine(KeyLine):
    """The resuming functions of a lane that have the same keys, or none. Rate limits do not count
    them, so the jobs that wait for a rate must not hold them up."""

    __slots__ = ()
    exemptions = Exemptions(from_rates=True)

    @property
    def identity(self) -> LineIdentity:
        return type(self), self.row


class ExemptLine(KeyLine):
    """The functions of a lane that have the same keys, or none, and pass open circuit breakers or
    retained places, or on which a lock's release depends. `add_first` puts one ahead of new jobs in
    every order of their queue."""

    __slots__ = ("exemptions",)
    exemptions: Exemptions

    def __init__(self, keyed: KeyedLane, row: KeyRow | None, exemptions: Exemptions) -> None:
        super().__init__(keyed, row)
        self.exemptions = exemptions
        self._jobs = Lane(*keyed.key)

    @property
    def identity(self) -> LineIdentity:
        return self.exemptions, self.row

    def reorder(self) -> None:
        """The queue's order does not apply."""

    def add(self, entry: QueueEntry) -> None:
        self.unpack().add(entry)
        self.keyed.context.changed.append(self)

    def add_first(self, entry: QueueEntry) -> None:
        self.unpack().add_resuming(entry)
        self.keyed.context.changed.append(self)

    def add_above_all(self, entry: QueueEntry) -> None:
        """Add a job ahead of the new jobs of every priority."""
        self.unpack().add_first(entry)
        self.keyed.context.changed.append(self)


class BudgetLine(KeyLine):
    """The jobs of a lane that have the same keys, and have had to wait for a budget. They have a
    line of their own, so that they do not hold up retries and undos."""

    __slots__ = ()

    @property
    def identity(self) -> LineIdentity:
        return BudgetLine, self.row


class KeyedLane:
    """The ready jobs of one queue and task that have keys, or the worker requirements `wants`."""

    def __init__(
        self, queue: str, name: str, context: LaneContext, wants: Wants | None = None
    ) -> None:
        self.key = queue, name
        self.queue = queue
        self.name = name
        self.context = context
        self.wants = wants
        self.order = context.order(queue)
        self.fair_by = context.fair_by(queue)
        self.fifo = new_lane(queue, name, self.order, context)  # Its keys are not checked yet.
        self.fifo.keyed = self
        self.fifo.wants = wants
        self.fifo.news = context.changed
        self._lines: dict[LineIdentity, KeyLine] = {}
        self._stale = 0
        self._stale_max = STALE_MIN

    def reorder(self) -> None:
        """Follow a change of the queue's order or fair-share key."""
        order, fair_by = self.context.order(self.queue), self.context.fair_by(self.queue)
        if (order, fair_by) == (self.order, self.fair_by):
            return
        self.fair_by = fair_by
        for line in self._lines.values():
            line.share_value = key_value(line.row, fair_by)
        if order != self.order:
            self.order = order
            self.fifo = reordered_lane(self.fifo, order, self.context)
            for line in self._lines.values():
                line.reorder()
        self.context.changed += self.lines()

    def add(self, entry: QueueEntry) -> None:
        if self.fair_by and not self.fifo:
            self._add_to_lines(entry)
        else:
            self.fifo.add(entry)

    def add_all(self, priority: int, entries: Sequence[JobEntry | QueueEntry]) -> None:
        """Do `add` for many entries of one priority."""
        if self.fair_by and not self.fifo:
            for entry in entries:
                self._add_to_lines(to_queue_entry(entry))
        else:
            self.fifo.add_all(priority, entries)

    def exempt_line(self, row: KeyRow | None, exemptions: Exemptions) -> ExemptLine:
        """Return the line for such functions. Add a job to it at once."""
        new = ExemptLine(self, row, exemptions)
        return cast(ExemptLine, self._lines.setdefault(new.identity, new))

    def add_resuming(self, row: KeyRow | None, entry: QueueEntry) -> None:
        line = ResumingLine(self, row)
        self._lines.setdefault(line.identity, line).add(entry)

    def resuming_ahead(self, row: KeyRow | None, job: Job) -> int | None:
        """Count the jobs ahead of a resuming function, if such functions have a line."""
        line = self._lines.get((ResumingLine, row))
        return None if line is None else jobs_before(line.as_lane(), job)

    def _add_to_lines(self, entry: QueueEntry) -> None:
        for row, part in entry.parts(self.context.keys_by_job.get):
            self._line(row).add(part)

    def _line(self, row: KeyRow | None) -> KeyLine:
        line = self._lines.get(row)
        if line is None:
            line = self._lines[row] = KeyLine(self, row)
        return line

    def set_aside(self, limits: Headroom | None) -> int:
        """Move jobs that cannot start from the head of the FIFO to the lines of their keys. Return
        how many were moved, which is at most MOVED_AT_ONCE."""
        row_of, moved = self.context.keys_by_job.get, 0
        while moved < MOVED_AT_ONCE and (head := self.fifo.head()) is not None:
            priority, _, first = head
            row = row_of(first)
            is_free = limits is None or row is None or limits.may_start(self.key, row)
            if is_free and limits is not None and limits.has_budgets:
                is_free = limits.holding_budget(self.key, first) is None
            if is_free and not self.fair_by and row not in self._lines:
                break
            end = first + 1
            end_max = min(first + MOVED_AT_ONCE - moved, self.fifo.first_level(priority)[0].end)
            while end < end_max and row_of(end) is row:
                end += 1  # The following jobs often have the same keys.
            self._line(row).add(self.fifo.move_first(priority, end))
            moved += end - first
        return moved

    def move_over_budget(self, line: KeyLine, limits: Headroom) -> int:
        """Move the jobs that wait for a budget from the head of a line to their `BudgetLine`.
        Return about how many were moved."""
        moved = 0
        while moved < MOVED_AT_ONCE and (head := line.head()) is not None:
            if limits.holding_budget(self.key, head[2]) is None:
                break
            entry = line.unpack().move_first(head[0], head[2] + MOVED_AT_ONCE)
            new_line = BudgetLine(self, line.row)
            waiting = self._lines.setdefault(new_line.identity, new_line)
            priority = entry.spec_row.spec.priority
            if waiting.as_lane().has_later(priority, entry):
                waiting.unpack().insert(priority, [entry])
                self.context.changed.append(waiting)
            else:
                waiting.add(entry)
            moved += entry.live
        if moved and not line:
            del self._lines[line.identity]
        return moved

    def set_first_aside(self, head: HeadKey) -> None:
        """Move the first job of the FIFO to the line of its keys."""
        line = self._line(self.context.keys_by_job.get(head[2]))
        line.add(self.fifo.move_first(head[0], head[2] + 1))

    def single_out(
        self, priority: float, is_wanted: Callable[[int], bool], count: int
    ) -> tuple[HeadKey, Line] | None:
        """Find a wanted job among the first `count` of the FIFO, and make it the head of a line."""
        row_of = self.context.keys_by_job.get
        jobs: list[Job] = []
        job: Job | None = None
        while job is None and len(jobs) < count:
            if not (more := [*self.fifo.take(priority, None, len(jobs) or 4)]):
                break
            jobs += more
            unblocked = (each for each in more if row_of(each.id) not in self._lines)
            job = next((each for each in unblocked if is_wanted(each.id)), None)
        others = [each for each in jobs if each is not job]
        for own_priority, run in groupby(others, attrgetter("spec_row.spec.priority")):
            self.fifo.put_back(own_priority, [*run])
        if job is None:
            return None
        line = self._line(row_of(job.id))
        line.add(job)
        head = line.head()
        return head and (head, line)

    def insert(self, priority: int, returning: Sequence[QueueEntry]) -> None:
        """Insert jobs, as `Lane.insert` does. A job goes into the line of its keys if that holds a
        later job. Otherwise it goes into the FIFO, which preserves the order."""
        row_of = self.context.keys_by_job.get
        new: list[QueueEntry] = []
        by_line: dict[KeyLine, list[QueueEntry]] = {}
        for entry in returning:
            for row, part in entry.parts(row_of) if self._lines else [(None, entry)]:
                line = self._lines.get(row)
                if line is not None and line.as_lane().has_later(priority, part):
                    by_line.setdefault(line, []).append(part)
                else:
                    new.append(part)
        self.fifo.insert(priority, new)
        for line, entries in by_line.items():
            line.unpack().insert(priority, entries)
        self.context.changed += by_line

    def take(
        self,
        line: Line,
        head: HeadKey,
        bound: HeadKey | None,
        count: int,
        limits: Headroom | None,
        claims: Claims,
    ) -> Sequence[Job]:
        """Remove up to `count` jobs from one of the lane's lines, like `Lane.take`, and reserve
        capacity under their limits."""
        if isinstance(line, KeyLine):
            jobs = line.take(head[0], bound, count)
            if limits is not None:
                asks = line.row.asks if line.row is not None else ()
                limits.reserve(self.key, jobs, asks, exemptions=line.exemptions)
            if not line:
                del self._lines[line.identity]
        elif limits is None:
            jobs = line.take(head[0], bound, count)
        else:
            jobs = self._take_admitted(head[0], bound, count, limits, claims)
        self._stale -= len(jobs)  # `trim` will count these, but they leave no stale entries.
        return jobs

    def _take_admitted(
        self, priority: float, bound: HeadKey | None, count: int, limits: Headroom, claims: Claims
    ) -> list[Job]:
        """Take jobs from the FIFO, up to the first one that must wait for one of its keys."""
        fifo, taken = self.fifo, list[Job]()
        while len(taken) < count and (head := fifo.head()) is not None:
            if head[0] != priority or (bound is not None and head >= bound):
                break
            job_ids = fifo.next_ids(head, bound, count - len(taken))
            if claims.limits:  # Only the first job has been checked against the claims.
                job_ids = job_ids[: max(claims.unclaimed_count(self.key, job_ids), not taken)]
            admitted = limits.admit(self.key, job_ids, self._lines)
            if not admitted:
                break
            taken += fifo.take(priority, bound, admitted)
        return taken

    def put_back(self, priority: int, row: KeyRow, jobs: list[Job]) -> None:
        self._stale += len(jobs)
        if self.fair_by or row in self._lines:
            line = self._line(row)
            line.unpack().put_back(priority, jobs)
            self.context.changed.append(line)
        else:
            self.fifo.put_back(priority, jobs)

    def trim(self, gone: int) -> None:
        """Record that `gone` jobs are no longer ready. See `Lane.trim`."""
        self.fifo.trim(gone)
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
                del self._lines[line.identity]
        self._stale_max = max(STALE_MIN, sum(map(len, self._lines.values())) // 2)

    def compact(self) -> int:
        """Drop all stale entries, and return the number of jobs that remain."""
        self.fifo.compact()
        self._compact_lines()
        return sum(map(len, self.lines()))

    def lines(self) -> Iterator[Lane | KeyLine]:
        """Yield the FIFO, and then one line for each set of keys."""
        return chain((self.fifo,), self._lines.values())

    def jobs_ahead(self, row: KeyRow, job: Job) -> int:
        """Count the jobs ahead of this one in its line."""
        if not job.attempt and (waiting := self._lines.get((BudgetLine, row))):
            return jobs_before(waiting.as_lane(), job)
        lane = self._lines[row].as_lane() if self.is_in_key_line(row, job) else self.fifo
        return jobs_before(lane, job)

    def is_in_key_line(self, row: KeyRow, job: Job) -> bool:
        """Return whether the job is in the line for its keys."""
        return row in self._lines and not is_still_in_lane(self.fifo, job)

    @property
    def line_count(self) -> int:
        return 1 + len(self._lines)

    @property
    def is_empty(self) -> bool:
        """Whether the lane has no entries, not even stale ones."""
        return not self._lines and not self.fifo

    @property
    def has_jobs(self) -> bool:
        return any(line.head() for line in self.lines())


def oldest_by_queue(lanes: Iterable[Lane | KeyLine], keyed: Iterable[KeyedLane]) -> dict[str, int]:
    """Return the due time of each queue's oldest job. Safe to call from any thread."""
    found: dict[str, int] = {}
    key_lines = chain.from_iterable(list(each.lines()) for each in keyed)
    for line in chain(lanes, key_lines):
        if (at_ms := line.due_ms()) is not None:
            found[line.queue] = min(found.get(line.queue, at_ms), at_ms)
    return found
