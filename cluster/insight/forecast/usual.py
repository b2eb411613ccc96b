"""What is usual: how long jobs run, how often they are tried again, and how many come in each hour
of the day."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from cluster.history.totals import Stored, Total
from cluster.history.tries import Tries
from cluster.insight.forecast.arrivals import Arrivals, Lane

DAYS = 30  # in which a task has run, if it did not lately
ENOUGH = 20  # jobs of the last two days tell how long they run
FEW = 100  # runs, below which nobody knows whether long ones are missing or too many
SURE = 1.645 / 0.1  # their mean is right within a tenth in nine of ten cases
SAMPLES = 64  # the longest of a hundred jobs tells when a step of a workflow ends
# The median first, then evenly to both sides: so a few jobs are usual ones together.
ORDER = (*(int(f"{n:06b}"[::-1], 2) for n in range(1, SAMPLES)), 0)


class Habit(NamedTuple):
    """Run times of attempts, each as likely as the others; nothing if no such job has ended. After
    `again` of the attempts the job runs once more, and is due `pause_ms` later. `ran`: so many jobs
    tell all this."""

    runs_ms: tuple[float, ...] = ()
    again: float = 0.0
    pause_ms: float = 0.0
    ran: int = 0

    @property
    def is_vague(self) -> bool:
        """Whether too few have run: the more their times differ, the more it takes."""
        mean = sum(self.runs_ms) / SAMPLES
        variance = sum((each - mean) ** 2 for each in self.runs_ms) / SAMPLES
        return self.ran < FEW or self.ran * mean**2 < SURE**2 * variance


class Usual:
    """By the sums of the last two days in `hours`, and of the last weeks in `days`."""

    def __init__(self, hours: Iterable[Stored], days: Iterable[Stored], now_ms: int) -> None:
        self._recent: dict[Lane, Total] = defaultdict(Total)
        self._long: dict[Lane, Total] = defaultdict(Total)
        self._tasks: dict[str, Total] = defaultdict(Total)
        self._habits: dict[Lane, Habit] = {}
        self.arrivals = Arrivals(now_ms)
        for step in hours:
            for lane, total in _lanes(step):
                self._recent[lane].add(total)
                if total.due is not None:  # sums of earlier releases do not tell
                    self.arrivals.since_ms = min(self.arrivals.since_ms, step.start_ms)
                    self.arrivals.add(lane, total.due)
        for step in days:
            for lane, total in _lanes(step):
                self._long[lane].add(total)
                self._tasks[lane[1]].add(total)

    def lanes(self) -> Iterator[Lane]:
        """Those of which jobs ended lately."""
        yield from self._recent

    def habit(self, queue: str, task: str) -> Habit:
        """Of the last two days if these have ENOUGH jobs, else of the last weeks."""
        lane = queue, task
        if lane not in self._habits:
            recent = self._recent.get(lane)
            is_enough = recent is not None and recent.ran >= ENOUGH
            known = (recent if is_enough else None, self._long.get(lane), recent)
            found = next((total for total in (*known, self._tasks.get(task)) if total), None)
            self._habits[lane] = _habit(found) if found is not None and found.ran else Habit()
        return self._habits[lane]


def _lanes(step: Stored) -> Iterator[tuple[Lane, Total]]:
    for (queue, task, _), total in step.sums():
        if task:
            yield (queue, task), total


def _habit(total: Total) -> Habit:
    """Run times are known to 9 %, but for their sum."""
    tries = total.tries or Tries()
    found = total.quantiles_ms([(place + 0.5) / SAMPLES for place in ORDER])
    attempts = max(total.ran + tries.attempts, 1)  # as some may be undone
    factor = total.busy_ms / attempts / max(sum(found) / SAMPLES, 1e-3)
    return Habit(
        tuple(max(each, 1e-3) * factor for each in found),
        tries.attempts / attempts, tries.pauses_ms / max(tries.jobs, 1), total.ran,
    )  # fmt: skip
