"""Weighted fair sharing of a queue, by start-time fair queueing.

Each participant (`who`) has a virtual time, and the lowest goes next. Starting a job advances it by
the expected run time divided by the weight, which is corrected when the job ends. So a burst is
charged at once, long jobs cost more than short ones, and an idle participant saves up no credit.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from typing import NamedTuple

RUNS_MS_FIRST = 1_000.0  # the assumed run time until a first job has ended
NEWEST_COUNTS = 0.2  # weight of the latest run time in the moving average
SHARERS_KEPT_MIN = 10_000


class Charge(NamedTuple):
    who: str
    charged_ms: float
    weight: int


class Shares:
    """The fair-share accounts of one queue. Times are virtual, in milliseconds of one slot."""

    def __init__(self) -> None:
        self._due_ms: dict[str, float] = {}
        self._runs_ms: dict[str, float] = {}
        self._now_ms = 0.0  # the virtual time of the participant served last
        self._charged: dict[int, Charge] = {}  # by job
        self._prune_threshold = SHARERS_KEPT_MIN
        self.ages: dict[str, int] = {}  # by task name: since when its first job is due

    def join(self, who: str) -> None:
        """Note that a participant has a waiting job. Its idle time earns no credit."""
        if self._due_ms.get(who, 0.0) < self._now_ms:
            self._due_ms[who] = self._now_ms

    def turn(self, who: str) -> int:
        """Return a participant's virtual time. The lowest is served first."""
        return int(self._due_ms.get(who, self._now_ms))

    def until(self, who: str, other_turn: int, weight: int) -> int:
        """Return how many jobs a fair-share participant may start in a row before its virtual time
        passes `other_turn`, that of its next competitor."""
        ahead_ms = other_turn - self._due_ms.get(who, self._now_ms)
        return max(int(ahead_ms * weight / self._expected_ms(who)), 0) + 1

    def charge(self, who: str, job_ids: list[int], weight: int) -> None:
        """Charge a participant for the expected run time of jobs that start."""
        each_ms = self._expected_ms(who)
        due_ms = self._due_ms.get(who, self._now_ms)
        self._now_ms = max(self._now_ms, due_ms)
        self._due_ms[who] = due_ms + each_ms * len(job_ids) / weight
        self._charged.update(dict.fromkeys(job_ids, Charge(who, each_ms, weight)))
        if len(self._due_ms) > self._prune_threshold:
            self._forget()

    @property
    def awaits_ends(self) -> bool:
        """Whether any charged job has not ended yet. Always false without fair sharing."""
        return bool(self._charged)

    def ended(self, job_ids: Iterable[int], ran_ms: int) -> None:
        """Correct the charges of jobs that each ran for `ran_ms`. 0 means they never started."""
        charged = self._charged
        for charge, run in groupby([charged.pop(job_id, None) for job_id in job_ids]):
            if charge is None:
                continue
            who, count = charge.who, len(list(run))
            if who in self._due_ms:
                self._due_ms[who] += (ran_ms - charge.charged_ms) * count / charge.weight
            if ran_ms:
                off_ms = (self._expected_ms(who) - ran_ms) * (1 - NEWEST_COUNTS) ** count
                self._runs_ms[who] = ran_ms + off_ms

    def _expected_ms(self, who: str) -> float:
        return max(self._runs_ms.get(who, RUNS_MS_FIRST), 1.0)

    def _forget(self) -> None:
        """Drop the participants that lag behind the virtual time. They are idle, and rejoin as
        new."""
        self._due_ms = {who: due for who, due in self._due_ms.items() if due >= self._now_ms}
        self._runs_ms = {who: ms for who, ms in self._runs_ms.items() if who in self._due_ms}
        self._prune_threshold = max(2 * len(self._due_ms), SHARERS_KEPT_MIN)
