"""Weighted fair sharing of a queue, by start-time fair queueing.

Each participant (`participant`) has a virtual time, and the lowest goes next. Starting a job
advances it by the expected run time divided by the weight, which is corrected when the job ends. So
a burst is charged at once, long jobs cost more than short ones, and an idle participant saves up no
credit.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from typing import NamedTuple

INITIAL_RUN_TIME_MS = 1_000.0  # the assumed run time until a first job has ended
EWMA_WEIGHT = 0.2  # weight of the latest run time in the moving average
PRUNE_THRESHOLD_MIN = 10_000


class FairShareCharge(NamedTuple):
    participant: str
    charged_ms: float
    weight: int


class FairShares:
    """The fair-share accounts of one queue. Times are virtual, in milliseconds of one slot."""

    def __init__(self) -> None:
        self._virtual_times_ms: dict[str, float] = {}
        self._mean_run_ms: dict[str, float] = {}
        self._virtual_now_ms = 0.0  # the virtual time of the participant served last
        self._charges: dict[int, FairShareCharge] = {}  # by job
        self._prune_threshold = PRUNE_THRESHOLD_MIN
        self.oldest_due_ms: dict[str, int] = {}  # by task name: since when its first job is due

    def join(self, participant: str) -> None:
        """Note that a participant has a waiting job. Its idle time earns no credit."""
        if self._virtual_times_ms.get(participant, 0.0) < self._virtual_now_ms:
            self._virtual_times_ms[participant] = self._virtual_now_ms

    def virtual_time(self, participant: str) -> int:
        """Return a participant's virtual time. The lowest is served first."""
        return int(self._virtual_times_ms.get(participant, self._virtual_now_ms))

    def burst_size(self, participant: str, competitor_time: int, weight: int) -> int:
        """Return how many jobs a fair-share participant may start in a row before its virtual time
        passes `competitor_time`, that of its next competitor."""
        ahead_ms = competitor_time - self._virtual_times_ms.get(participant, self._virtual_now_ms)
        return max(int(ahead_ms * weight / self._expected_ms(participant)), 0) + 1

    def charge(self, participant: str, job_ids: list[int], weight: int) -> None:
        """Charge a participant for the expected run time of jobs that start, until `ended`."""
        charge = FairShareCharge(participant, self._expected_ms(participant), weight)
        self._charges.update(dict.fromkeys(job_ids, charge))
        self.advance(participant, len(job_ids), weight)

    def advance(self, participant: str, count: int, weight: int) -> None:
        """Charge a participant for `count` jobs, without a later correction."""
        expected_ms = self._expected_ms(participant)
        virtual_ms = self._virtual_times_ms.get(participant, self._virtual_now_ms)
        self._virtual_now_ms = max(self._virtual_now_ms, virtual_ms)
        self._virtual_times_ms[participant] = virtual_ms + expected_ms * count / weight
        if len(self._virtual_times_ms) > self._prune_threshold:
            self._prune_idle()

    @property
    def has_open_charges(self) -> bool:
        """Whether any charged job has not ended yet. Always false without fair sharing."""
        return bool(self._charges)

    def ended(self, job_ids: Iterable[int], ran_ms: int) -> None:
        """Correct the charges of jobs that each ran for `ran_ms`. 0 means they never started."""
        charges = self._charges
        for charge, run in groupby([charges.pop(job_id, None) for job_id in job_ids]):
            if charge is None:
                continue
            participant, count = charge.participant, len(list(run))
            if participant in self._virtual_times_ms:
                self._virtual_times_ms[participant] += (
                    (ran_ms - charge.charged_ms) * count / charge.weight
                )
            if ran_ms:
                decayed_error_ms = (self._expected_ms(participant) - ran_ms) * (
                    1 - EWMA_WEIGHT
                ) ** count
                self._mean_run_ms[participant] = ran_ms + decayed_error_ms

    def _expected_ms(self, participant: str) -> float:
        return max(self._mean_run_ms.get(participant, INITIAL_RUN_TIME_MS), 1.0)

    def _prune_idle(self) -> None:
        """Drop the participants that lag behind the virtual time. They are idle, and rejoin as
        new."""
        self._virtual_times_ms = {
            participant: due
            for participant, due in self._virtual_times_ms.items()
            if due >= self._virtual_now_ms
        }
        self._mean_run_ms = {
            participant: ms
            for participant, ms in self._mean_run_ms.items()
            if participant in self._virtual_times_ms
        }
        self._prune_threshold = max(2 * len(self._virtual_times_ms), PRUNE_THRESHOLD_MIN)
