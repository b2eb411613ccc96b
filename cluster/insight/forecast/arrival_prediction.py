"""Predicts job arrivals per queue and task from the same time of day on the last two days."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping

from cluster.history.hourly_and_daily_totals import DAY_MS, DUE_STEP_MS

Lane = tuple[str, str]  # queue and task

STEP_MS = DUE_STEP_MS
STEPS_PER_DAY, STEPS_PER_HOUR = DAY_MS // STEP_MS, 6  # in steps
TOLERANCE_STEPS = 3  # steps of tolerance when comparing times of day
SIMILAR_RATIO = 2.0  # two days whose counts differ by more than this factor show no pattern
NOISE_JOBS = 10  # differences of up to this many jobs are noise


class ArrivalHistory:
    """Job arrivals per lane, in 10-minute steps since the epoch. The data begins at `since_ms`."""

    def __init__(self, now_ms: int) -> None:
        self._now_ms = self.since_ms = now_ms
        self.now = now_ms // STEP_MS
        self._arrival_counts: defaultdict[Lane, Counter[int]] = defaultdict(Counter)

    def add(self, lane: Lane, due: Mapping[int, int]) -> None:
        """Adds the number of jobs, finished or not, that became due in each step. Ignores negative
        counts, which occur when an undo is known before the outcome that it reverses."""
        self._arrival_counts[lane].update(+Counter(due))

    @property
    def has_full_day(self) -> bool:
        """Whether the data covers at least 24 hours."""
        return self.since_ms <= self._now_ms - DAY_MS

    def lanes(self) -> Iterator[Lane]:
        """Yields the lanes that had arrivals."""
        yield from self._arrival_counts

    def count_between(self, lane: Lane, first: int, last: int | None = None) -> int:
        """Returns the number of arrivals in the steps from `first` through `last`."""
        steps = self._arrival_counts[lane]
        return sum(
            steps.get(step, 0) for step in range(first, (first if last is None else last) + 1)
        )

    def expected(self, lane: Lane, step: int) -> float:
        """Returns the expected arrivals in a step, discounting a peak seen on only one day."""
        reference_step = step - STEPS_PER_DAY * (max(step - self.now, 0) // STEPS_PER_DAY + 1)
        jobs = self._arrival_counts[lane].get(reference_step, 0)
        if not jobs or (reference_step - STEPS_PER_DAY) * STEP_MS < self.since_ms:
            return jobs
        latest_count, earlier_count = (
            self.count_between(lane, day - TOLERANCE_STEPS, day + TOLERANCE_STEPS)
            for day in (reference_step, reference_step - STEPS_PER_DAY)
        )
        low, high = sorted((latest_count, earlier_count))
        return (
            jobs
            * (low if high > SIMILAR_RATIO * low else (latest_count + earlier_count) / 2)
            / latest_count
        )

    def is_burst(self, lane: Lane, step: int) -> bool:
        """Returns whether this step's jobs arrive in one burst instead of evenly."""
        reference_step = step - STEPS_PER_DAY * (max(step - self.now, 0) // STEPS_PER_DAY + 1)
        return 2 * self.count_between(lane, reference_step) > self.count_between(
            lane, reference_step - TOLERANCE_STEPS, reference_step + TOLERANCE_STEPS
        )

    def early_burst(self, lane: Lane) -> float:
        """Returns the last hour's excess arrivals, which are taken to be a burst that came earlier
        than usual."""
        steps = range(self.now - STEPS_PER_HOUR, self.now)
        excesses = (
            self.count_between(lane, step) - SIMILAR_RATIO * self.expected(lane, step) - NOISE_JOBS
            for step in steps
        )
        return sum(each for each in excesses if each > 0)

    def is_steady(self, lane: Lane) -> bool:
        """Returns whether jobs arrived repeatedly during the last hour and are still arriving."""
        steps = [
            step
            for step in range(self.now - STEPS_PER_HOUR, self.now + 1)
            if self.count_between(lane, step)
        ]
        return len(steps) >= TOLERANCE_STEPS and steps[-1] >= self.now - 1

    def unusual_queues(self) -> Iterator[tuple[str, tuple[int, int]]]:
        """Yields (queue, (actual, expected)) for queues whose arrivals in the last hour differ
        greatly from the day before."""
        last_hour, days = Counter[str](), [Counter[str]() for _ in range(3)]
        for lane in self._arrival_counts:
            last_hour[lane[0]] += self.count_between(lane, self.now - STEPS_PER_HOUR + 1, self.now)
            for shift, day in zip((0, -TOLERANCE_STEPS, TOLERANCE_STEPS), days, strict=True):
                last = self.now - STEPS_PER_DAY + shift
                day[lane[0]] += self.count_between(lane, last - STEPS_PER_HOUR + 1, last)
        for queue, jobs in last_hour.items():
            day_before = [day[queue] for day in days]
            low, high = min(day_before), max(day_before)
            if (
                jobs > SIMILAR_RATIO * high + 2 * NOISE_JOBS
                or jobs * SIMILAR_RATIO + 2 * NOISE_JOBS < low
            ):
                yield queue, (jobs, day_before[0])
