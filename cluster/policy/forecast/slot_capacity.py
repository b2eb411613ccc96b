"""Models capacity in a forecast: the slots of a pool, or the room under a limit."""

from __future__ import annotations

from collections import Counter

from .model_input import ENDLESS, Limit

TINY = 1e-9
NEWS_PART = 0.2  # weight of the latest step in the moving average of starts
URGENT_MAX = 0.9  # cap on the fraction of freed slots that more urgent jobs take
URGENT_POWER = 1.3  # fitted to simulations of single jobs, with even and bursty arrivals


class Places:
    """The capacity of one pool or limit. `changes` is the change of free capacity in each step."""

    __slots__ = (
        "begun", "changes", "free", "gate", "interval", "next_start", "pace", "paces", "tolerance"
    )  # fmt: skip

    def __init__(self, places: float, steps: int) -> None:
        self.free = places
        self.changes = [0.0] * (steps + 1)
        self.gate = ""
        self.interval = self.tolerance = self.next_start = 0.0
        # By priority and kind: the starts in this step (`begun`), and their moving average
        # (`pace`).
        self.begun: Counter[tuple[float, int]] = Counter()
        self.pace: dict[tuple[float, int], float] = {}  # empty while some slots are free
        self.paces: dict[float, float] = {}  # `pace` summed by priority, as a cache

    @classmethod
    def of(cls, limit: Limit, steps: int, step_ms: float) -> Places:
        found = cls(limit.jobs, steps)
        found.gate = limit.gate
        found.interval, found.tolerance = limit.interval_ms / step_ms, limit.tolerance_ms / step_ms
        found.next_start = limit.free_ms / step_ms
        return found

    def _each(self, cost: int, late: float) -> float:
        """Return the time between two starts. A late start is made up only within the burst
        allowance."""
        interval = self.interval * cost
        return interval + max(late - max(self.tolerance - interval, 0.0), 0.0)

    def starts(self, step: int, cost: int, late: float) -> float:
        """Return how many jobs the rate allows in this step, if each starts `late`."""
        if not self.interval or not cost:
            return ENDLESS
        left = step + 1 + self.tolerance - max(self.next_start, step)
        return max(left // self._each(cost, late), 0.0)

    def start(self, step: int, jobs: int, cost: int, late: float) -> None:
        if self.interval and cost:
            self.next_start = max(self.next_start, step) + self._each(cost, late) * jobs

    def count(self) -> None:
        """End a step. While all slots are busy, its starts measure how often a slot frees up."""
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
        """Return the mean wait for a slot of a job that only more urgent jobs can overtake.

        Slots that its own kind frees do not count, because they are taken before its rate opens.
        """
        pace = sum(self.paces.values()) - self.pace.get(line, 0.0)
        if pace <= 0:
            return 0.0
        urgent = sum(jobs for priority, jobs in self.paces.items() if priority < line[0])
        others: float = (1 - min(urgent / pace, URGENT_MAX)) ** URGENT_POWER
        return 1 / (pace * others)
