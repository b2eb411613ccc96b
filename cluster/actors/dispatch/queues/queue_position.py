"""Estimates a job's position in its lane and its waiting time, with bounded effort."""

from bisect import bisect_left
from collections import deque
from itertools import islice
from math import sqrt

from cluster.actors.dispatch.queues.aging_and_deadline_lanes import RankedLane
from cluster.actors.dispatch.queues.lanes import Lane, due_key_of
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import QueueEntry
from cluster.machine.tables import Job

SCANNED_MAX = 2_000  # Entries examined per level. The rest is extrapolated.
SCANNED_TOTAL_MAX = 6_000  # Entries examined in all levels together.
HALF_LIFE_MS = 60_000
DECAY_STEP_MS = 50  # A shorter time would change a rate by less than a thousandth.
TOTAL_WEIGHT_MS = HALF_LIFE_MS / 0.693  # The total weight of all past time under exponential decay.
START_RATES_MAX = 10_000  # Bounds the table, because users choose queue and task names.
WAIT_THRESHOLD_MS = 100  # A job that starts sooner than this did not have to wait.
STARTS_MIN = 3  # The fewest starts that allow an estimate.
Z_P50, Z_P90 = 0.0, 1.2816  # The z-scores of the 50th and 90th percentiles.


def jobs_before(lane: Lane, job: Job) -> int:
    """Count the lane's jobs that start before this one. The count is exact for a short lane."""
    count = 0
    scan_max = min(SCANNED_MAX, SCANNED_TOTAL_MAX // max(len(lane.levels), 1))
    for priority, entries in lane.levels:
        at = _entries_before(lane, priority, entries, job)
        last = entries[at - 1] if at else None
        if last is not None and _encloses(last, job):
            count += last.count(job.id)
            at -= 1
        count += _estimate_jobs(entries, at, scan_max, job)
    return count


def _encloses(entry: QueueEntry, job: Job) -> bool:
    """Return whether the job lies in the entry's id range, and has its priority and due time."""
    if not entry.id <= job.id < entry.end:
        return False
    return (entry.spec_row.spec.priority, entry.run_at_ms) == (
        job.spec_row.spec.priority,
        job.run_at_ms,
    )


def is_still_in_lane(lane: Lane, job: Job) -> bool:
    """Return whether a job that was in the lane still is, given that jobs leave only at the
    front."""
    entries = lane.level(job.spec_row.spec.priority)
    return bool(entries) and due_key_of(entries[0]) <= (job.run_at_ms, job.id)


def _entries_before(lane: Lane, priority: float, entries: deque[QueueEntry], job: Job) -> int:
    """Count the entries of a level that sort before the job."""
    if isinstance(lane, RankedLane):
        return lane.position_of(entries, job)
    if priority != job.spec_row.spec.priority:
        return len(entries) if priority < job.spec_row.spec.priority else 0
    return bisect_left(entries, (job.run_at_ms, job.id), key=due_key_of)


def _estimate_jobs(entries: deque[QueueEntry], entries_ahead: int, scan_max: int, job: Job) -> int:
    scanned = min(entries_ahead, scan_max)
    job_count = 0
    for entry in islice(entries, scanned):
        job_count += entry.count(job.id if _encloses(entry, job) else 0)
    return job_count * entries_ahead // scanned if scanned else 0


class StartRate:
    """The exponentially decaying rate at which a lane's jobs start.

    If jobs had to wait, only those jobs and their waiting time count, because idle hours say
    nothing about the throughput in a burst.
    """

    __slots__ = ("_at_ms", "_started", "_waited_ms", "_waiting")

    def __init__(self) -> None:
        self._started = 0.0
        self._waiting = 0.0  # The started jobs that had to wait.
        self._waited_ms = 0.0  # The time during which any job was waiting.
        self._at_ms = 0

    def add(self, started: int, at_ms: int, due_ms: int) -> None:
        """Record that `started` jobs started at `at_ms`. The first of them was due at `due_ms`."""
        has_waited = at_ms - due_ms >= WAIT_THRESHOLD_MS
        if at_ms > self._at_ms + (0 if has_waited else DECAY_STEP_MS):
            if has_waited or self._waited_ms:
                self._waited_ms = self._waited(at_ms, due_ms if has_waited else at_ms)
            decay = self._decay_factor(at_ms)
            self._started, self._waiting = self._started * decay, self._waiting * decay
            self._at_ms = at_ms
        self._started += started
        self._waiting += started if has_waited else 0

    def _decay_factor(self, at_ms: int) -> float:
        """Return the decay factor from the last update until `at_ms`."""
        return float(0.5 ** (max(at_ms - self._at_ms, 0) / HALF_LIFE_MS))

    def _waited(self, now_ms: int, due_ms: int) -> float:
        """Return the decayed waiting time, including that of a job that has been due since
        `due_ms`."""
        newest_ms = max(now_ms - max(self._at_ms, due_ms), 0)
        newest = TOTAL_WEIGHT_MS * (1 - 0.5 ** (newest_ms / HALF_LIFE_MS))
        return float(self._waited_ms * self._decay_factor(now_ms) + newest)

    def estimate_wait_ms(
        self, jobs_ahead: int, now_ms: int, due_ms: int, share: float = 1.0
    ) -> tuple[int, int] | None:
        """Estimate how long a job waits behind `jobs_ahead` other jobs, as the median and the 90th
        percentile. Those jobs get the fraction `share` of the lane's starts. Return None if there
        is too little data.
        """
        decay = self._decay_factor(now_ms)
        started, time_ms = self._waiting * decay, self._waited(now_ms, due_ms)
        if started < STARTS_MIN:
            started, time_ms = self._started * decay, TOTAL_WEIGHT_MS
        if started < STARTS_MIN or not share:
            return None
        mean_ms = time_ms / started / share
        starts_needed = jobs_ahead + 1
        # Quantiles of a sum of independent exponential intervals (Wilson-Hilferty approximation).
        times = [
            starts_needed * max(1 - 1 / (9 * starts_needed) + z / (3 * sqrt(starts_needed)), 0) ** 3
            for z in (Z_P50, Z_P90)
        ]
        return round(times[0] * mean_ms), round(times[1] * mean_ms)


class StartRates(dict[tuple[str, str], StartRate]):
    """The start rate of each lane."""

    def of(self, lane: tuple[str, str]) -> StartRate:
        start_rate = self.get(lane)
        if start_rate is None:
            if len(self) >= START_RATES_MAX:
                self.clear()
            start_rate = self[lane] = StartRate()
        return start_rate
