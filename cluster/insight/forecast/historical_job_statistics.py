"""Historical statistics for the forecast: run times, retry rates and arrivals by time of day."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from cluster.history.hourly_and_daily_totals import EncodedTotals, JobTotals, RetryTotals
from cluster.insight.forecast.arrival_prediction import ArrivalHistory, Lane

FALLBACK_DAYS = 30  # fallback period for tasks that have not run recently
RECENT_RUNS_MIN = 20  # runs in the last two days needed to use their run times
RELIABLE_RUNS_MIN = 100  # with fewer runs, the share of long runs is unreliable
CONFIDENCE_FACTOR = 1.645 / 0.1  # the mean is within 10 % with 90 % confidence
SAMPLES = 64  # quantiles kept; a workflow step ends with its slowest job, so the tail matters
# Bit-reversed order, median first, so that any prefix of the samples is representative.
SAMPLE_ORDER = (*(int(f"{n:06b}"[::-1], 2) for n in range(1, SAMPLES)), 0)


class TaskStatistics(NamedTuple):
    """The run time distribution and retry rate of one queue and task. `runs_ms` are equally likely
    attempt durations, empty if unknown. The share `again` of attempts is retried after `pause_ms`.
    `ran` is the sample size."""

    runs_ms: tuple[float, ...] = ()
    again: float = 0.0
    pause_ms: float = 0.0
    ran: int = 0

    @property
    def is_unreliable(self) -> bool:
        """Whether too few runs are known to estimate the mean run time reliably, given how much the
        run times vary."""
        mean = sum(self.runs_ms) / SAMPLES
        variance = sum((each - mean) ** 2 for each in self.runs_ms) / SAMPLES
        return self.ran < RELIABLE_RUNS_MIN or self.ran * mean**2 < CONFIDENCE_FACTOR**2 * variance


class RunStatistics:
    """Statistics from the hourly totals of the last two days and the daily totals of recent
    weeks."""

    def __init__(
        self, hours: Iterable[EncodedTotals], days: Iterable[EncodedTotals], now_ms: int
    ) -> None:
        self._recent: dict[Lane, JobTotals] = defaultdict(JobTotals)
        self._long_term: dict[Lane, JobTotals] = defaultdict(JobTotals)
        self._tasks: dict[str, JobTotals] = defaultdict(JobTotals)
        self._by_lane: dict[Lane, TaskStatistics] = {}
        self.arrivals = ArrivalHistory(now_ms)
        for bucket in hours:
            for lane, total in _lanes(bucket):
                self._recent[lane].add(total)
                if total.due is not None:  # totals from earlier releases have no arrival times
                    self.arrivals.since_ms = min(self.arrivals.since_ms, bucket.start_ms)
                    self.arrivals.add(lane, total.due)
        for bucket in days:
            for lane, total in _lanes(bucket):
                self._long_term[lane].add(total)
                self._tasks[lane[1]].add(total)

    def lanes(self) -> Iterator[Lane]:
        """Yields the lanes with jobs that finished in the last two days."""
        yield from self._recent

    def recent_statistics(self, queue: str, task: str) -> TaskStatistics:
        """Returns a lane's statistics for the last two days if it had RECENT_RUNS_MIN runs, or else
        for recent weeks."""
        lane = queue, task
        if lane not in self._by_lane:
            recent = self._recent.get(lane)
            is_enough = recent is not None and recent.ran >= RECENT_RUNS_MIN
            candidates = (recent if is_enough else None, self._long_term.get(lane), recent)
            best = next((total for total in (*candidates, self._tasks.get(task)) if total), None)
            self._by_lane[lane] = (
                _statistics_of(best) if best is not None and best.ran else TaskStatistics()
            )
        return self._by_lane[lane]


def _lanes(bucket: EncodedTotals) -> Iterator[tuple[Lane, JobTotals]]:
    for (queue, task, _), total in bucket.sums():
        if task:
            yield (queue, task), total


def _statistics_of(total: JobTotals) -> TaskStatistics:
    """Builds a `TaskStatistics`. The histogram is accurate to 9 %, so it is scaled to the exact
    total."""
    retries = total.tries or RetryTotals()
    quantiles_ms = total.quantiles_ms([(position + 0.5) / SAMPLES for position in SAMPLE_ORDER])
    attempts = max(total.ran + retries.attempts, 1)  # undo can make the count 0 or negative
    factor = total.busy_ms / attempts / max(sum(quantiles_ms) / SAMPLES, 1e-3)
    return TaskStatistics(
        tuple(max(each, 1e-3) * factor for each in quantiles_ms),
        retries.attempts / attempts,
        retries.pauses_ms / max(retries.jobs, 1),
        total.ran,
    )
