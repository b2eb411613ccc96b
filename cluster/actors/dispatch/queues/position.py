"""How many jobs come before one, and when its turn may come. Looks at a bounded part of a lane."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from itertools import islice
from math import sqrt

from cluster.actors.dispatch.queues.lanes import READY, Entry, Lane, Span, moment_of
from cluster.actors.dispatch.queues.ranked import RankedLane
from cluster.machine.tables import Job

LOOKED_AT_MAX = 2_000  # entries of a level; beyond, what was seen is taken for the rest
LOOKED_AT_ALL_MAX = 6_000  # of all levels
HALF_LIFE_MS = 60_000
WHOLE_MS = HALF_LIFE_MS / 0.693  # all time there was, if what is older counts for less
PACES_MAX = 10_000  # names of queues and tasks are the users'
WAITS_MS = 100  # who starts sooner found a free slot
KNOWN_MIN = 3  # starts
MEDIAN, LATE = 0.0, 1.2816  # standard deviations: half of all, and nine of ten


def jobs_before(lane: Lane, job: Job) -> int:
    """How many jobs of the lane are more urgent than this one, or have been due for longer. Exact
    where the lane is short."""
    count = 0
    most = min(LOOKED_AT_MAX, LOOKED_AT_ALL_MAX // max(len(lane.levels), 1))
    for priority, entries in lane.levels:
        at = _index(lane, priority, entries, job)
        last = entries[at - 1] if at else None
        if isinstance(last, Span) and last.at <= job.id < last.end:
            count += last.block.count(last.at, job.id)  # it is one of these
            at -= 1
        count += _jobs(entries, at, most)
    return count


def stands_in(lane: Lane, job: Job) -> bool:
    """Whether the job is in the lane, if it was there and others were taken from the front only."""
    entries = lane.level(job.kind.spec.priority)
    return bool(entries) and moment_of(entries[0]) <= (job.run_at_ms, job.id)


def _index(lane: Lane, priority: float, entries: deque[Entry], job: Job) -> int:
    """How many entries of a level stand before the job: they came in the order in which they were
    due, unless the lane has another one."""
    if isinstance(lane, RankedLane):
        return lane.at_of(priority, entries, job)
    if priority != job.kind.spec.priority:
        return len(entries) if priority < job.kind.spec.priority else 0
    return bisect_left(entries, (job.run_at_ms, job.id), key=moment_of)


def _jobs(entries: deque[Entry], before: int, most: int) -> int:
    looked_at = min(before, most)
    seen = 0
    for entry in islice(entries, looked_at):
        if isinstance(entry, Job):
            seen += entry.state == READY
        else:
            block, at = entry.block, entry.at
            is_whole = at == block.id and entry.end - at == len(block.ends) - 1
            seen += block.live if is_whole else block.count(at, entry.end)
    return seen * before // looked_at if looked_at else 0


class Pace:
    """How many jobs of a lane start in a time: the last minutes count, the newest most. Where jobs
    had to wait, only that time counts, and who started in it: idle hours say nothing of a burst."""

    __slots__ = ("_at_ms", "_started", "_waited_ms", "_waiting")

    def __init__(self) -> None:
        self._started = 0.0
        self._waiting = 0.0  # of these, those that had to wait
        self._waited_ms = 0.0  # how long somebody did
        self._at_ms = 0

    def add(self, started: int, at_ms: int, due_ms: int) -> None:
        """So many do at this moment; the first of them was due then."""
        waits = at_ms - due_ms >= WAITS_MS
        if at_ms > self._at_ms:
            if waits or self._waited_ms:
                self._waited_ms = self._waited(at_ms, due_ms if waits else at_ms)
            left = self._left(at_ms)
            self._started, self._waiting = self._started * left, self._waiting * left
            self._at_ms = at_ms
        self._started += started
        self._waiting += started if waits else 0

    def _left(self, at_ms: int) -> float:
        """What is left by then of what was counted."""
        return float(0.5 ** (max(at_ms - self._at_ms, 0) / HALF_LIFE_MS))

    def _waited(self, now_ms: int, due_ms: int) -> float:
        """The same of the time in which jobs waited, with that of who is due since then."""
        newest_ms = max(now_ms - max(self._at_ms, due_ms), 0)
        newest = WHOLE_MS * (1 - 0.5 ** (newest_ms / HALF_LIFE_MS))
        return float(self._waited_ms * self._left(now_ms) + newest)

    def turn_ms(
        self, before: int, now_ms: int, due_ms: int, share: float = 1.0
    ) -> tuple[int, int] | None:
        """After how long it is the turn of a job behind so many: in half of all cases, and in nine
        of ten, if it goes on like this and they get such a share. None: too little is known."""
        left = self._left(now_ms)
        started, time_ms = self._waiting * left, self._waited(now_ms, due_ms)
        if started < KNOWN_MIN:
            started, time_ms = self._started * left, WHOLE_MS
        if started < KNOWN_MIN or not share:
            return None
        mean_ms = time_ms / started / share
        turns = before + 1
        # The sum of so many independent pauses (Wilson and Hilferty's approximation).
        times = [
            turns * max(1 - 1 / (9 * turns) + z / (3 * sqrt(turns)), 0) ** 3 for z in (MEDIAN, LATE)
        ]
        return round(times[0] * mean_ms), round(times[1] * mean_ms)


class Paces(dict[tuple[str, str], Pace]):
    """By lane."""

    def of(self, lane: tuple[str, str]) -> Pace:
        pace = self.get(lane)
        if pace is None:
            if len(self) >= PACES_MAX:
                self.clear()
            pace = self[lane] = Pace()
        return pace
