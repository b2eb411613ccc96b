"""What jobs take while they run, and how often some of it is free."""

from __future__ import annotations

from collections import Counter

from .outlook import ENDLESS, Limit

TINY = 1e-9
NEWS_PART = 0.2  # of a pace is that of the last step
URGENT_MAX = 0.9  # of the slots that become free: beyond it nobody can tell
URGENT_POWER = 1.3  # fits single jobs that were simulated, whether they came evenly or in bursts


class Places:
    """Slots of a pool, or places under a limit. `changes` says how many more are free in a step."""

    __slots__ = (
        "begun", "changes", "free", "gate", "interval", "next_start", "pace", "paces", "tolerance"
    )  # fmt: skip

    def __init__(self, places: float, steps: int) -> None:
        self.free = places
        self.changes = [0.0] * (steps + 1)
        self.gate = ""
        self.interval = self.tolerance = self.next_start = 0.0
        # By priority and kind, how many jobs began in this step, and do in a usual one.
        self.begun: Counter[tuple[float, int]] = Counter()
        self.pace: dict[tuple[float, int], float] = {}  # empty while some slots are free
        self.paces: dict[float, float] = {}  # its sums by priority: there may be hundreds of kinds

    @classmethod
    def of(cls, limit: Limit, steps: int, step_ms: float) -> Places:
        found = cls(limit.jobs, steps)
        found.gate = limit.gate
        found.interval, found.tolerance = limit.interval_ms / step_ms, limit.tolerance_ms / step_ms
        found.next_start = limit.free_ms / step_ms
        return found

    def _each(self, cost: int, late: float) -> float:
        """The time between two starts. One that is late is made up for only as far as starts may be
        owed."""
        interval = self.interval * cost
        return interval + max(late - max(self.tolerance - interval, 0.0), 0.0)

    def starts(self, step: int, cost: int, late: float) -> float:
        """How many jobs its rate lets start in this step, if each is so late."""
        if not self.interval or not cost:
            return ENDLESS
        left = step + 1 + self.tolerance - max(self.next_start, step)
        return max(left // self._each(cost, late), 0.0)

    def start(self, step: int, jobs: int, cost: int, late: float) -> None:
        if self.interval and cost:
            self.next_start = max(self.next_start, step) + self._each(cost, late) * jobs

    def count(self) -> None:
        """A step is over. What began in it tells how often a slot is free while all are taken."""
        self.paces = {}
        if self.free > TINY:
            self.pace = {}
        else:
            for line in self.pace.keys() | self.begun.keys():
                jobs = self.begun[line]
                before = self.pace.get(line, jobs)
                pace = self.pace[line] = before + (jobs - before) * NEWS_PART
                self.paces[line[0]] = self.paces.get(line[0], 0.0) + pace
        self.begun.clear()

    def wait(self, line: tuple[float, int]) -> float:
        """How long a job waits for a slot, on average, if the next one is its own but for those
        that are more urgent. Slots of its own kind are taken again before its rate opens."""
        pace = sum(self.paces.values()) - self.pace.get(line, 0.0)
        if pace <= 0:
            return 0.0
        urgent = sum(jobs for priority, jobs in self.paces.items() if priority < line[0])
        others: float = (1 - min(urgent / pace, URGENT_MAX)) ** URGENT_POWER
        return 1 / (pace * others)
