"""How many jobs usually come, and when: as on the last two days."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping

from cluster.history.totals import DAY_MS
from cluster.history.tries import DUE_STEP_MS

Lane = tuple[str, str]  # queue and task

STEP_MS = DUE_STEP_MS
DAY, HOUR = DAY_MS // STEP_MS, 6  # in steps
NEAR = 3  # so many steps earlier or later is at the same time of the day
ALIKE = 2.0  # so many times as many jobs on one day as on the other are not usual
SOME = 10  # more or fewer say nothing


class Arrivals:
    """By steps since the epoch. `since_ms`: what ended before is not known."""

    def __init__(self, now_ms: int) -> None:
        self._now_ms = self.since_ms = now_ms
        self.now = now_ms // STEP_MS
        self._came: defaultdict[Lane, Counter[int]] = defaultdict(Counter)

    def add(self, lane: Lane, due: Mapping[int, int]) -> None:
        """So many were due in each step, whether they have ended or not. It may be less than none:
        what was undone may be known before its end."""
        self._came[lane].update(+Counter(due))

    @property
    def knows_day(self) -> bool:
        """Whether a whole day is known, so that this hour of it is."""
        return self.since_ms <= self._now_ms - DAY_MS

    def lanes(self) -> Iterator[Lane]:
        """Those of which jobs came."""
        yield from self._came

    def came(self, lane: Lane, first: int, last: int | None = None) -> int:
        """How many came in these steps."""
        steps = self._came[lane]
        return sum(
            steps.get(step, 0) for step in range(first, (first if last is None else last) + 1)
        )

    def expected(self, lane: Lane, step: int) -> float:
        """How many come in this step. What came on one of the days only is not usual."""
        first = step - DAY * (max(step - self.now, 0) // DAY + 1)
        jobs = self._came[lane].get(first, 0)
        if not jobs or (first - DAY) * STEP_MS < self.since_ms:
            return jobs
        one, other = (self.came(lane, day - NEAR, day + NEAR) for day in (first, first - DAY))
        low, high = sorted((one, other))
        return jobs * (low if high > ALIKE * low else (one + other) / 2) / one

    def is_burst(self, lane: Lane, step: int) -> bool:
        """Whether its jobs come all at once, and not evenly."""
        first = step - DAY * (max(step - self.now, 0) // DAY + 1)
        return 2 * self.came(lane, first) > self.came(lane, first - NEAR, first + NEAR)

    def early(self, lane: Lane) -> float:
        """How many of those that are expected soon are there already: who sends many at once may do
        so a little earlier than on the other days."""
        steps = range(self.now - HOUR, self.now)
        more = (self.came(lane, step) - ALIKE * self.expected(lane, step) - SOME for step in steps)
        return sum(each for each in more if each > 0)

    def is_steady(self, lane: Lane) -> bool:
        """Whether jobs came again and again in the last hour."""
        steps = [step for step in range(self.now - HOUR, self.now + 1) if self.came(lane, step)]
        return len(steps) >= NEAR and steps[-1] >= self.now - 1

    def unlike(self) -> Iterator[tuple[str, tuple[int, int]]]:
        """Queues in which the last hour had much more or less than the same time a day before."""
        now, days = Counter[str](), [Counter[str]() for _ in range(3)]
        for lane in self._came:
            now[lane[0]] += self.came(lane, self.now - HOUR + 1, self.now)
            for shift, day in zip((0, -NEAR, NEAR), days, strict=True):
                last = self.now - DAY + shift
                day[lane[0]] += self.came(lane, last - HOUR + 1, last)
        for queue, jobs in now.items():
            before = [day[queue] for day in days]
            low, high = min(before), max(before)
            if jobs > ALIKE * high + 2 * SOME or jobs * ALIKE + 2 * SOME < low:
                yield queue, (jobs, before[0])
