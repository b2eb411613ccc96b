"""What the leader remembers about a task that has recently failed. Times are monotonic
milliseconds, unless a comment says otherwise."""

import math
from dataclasses import dataclass, field
from typing import NamedTuple

REST_AFTER_FAILURES = 5
PAUSE_MIN_MS = 250
SHORT_PAUSE_MAX_MS = 2_000
PAUSE_MAX_MS = 60_000
QUIET_MS = 30_000  # A rest ends if nothing fails for this long after a pause.

# Without evidence, a worker is slowed for at most SLOWED_MAX_MS in each SLOWED_WINDOW_MS. That
# outlasts a typical job, and costs a healthy worker at most a thirtieth of its time.
SLOWED_MAX_MS = 20_000
SLOWED_WINDOW_MS = 600_000

EVIDENCE_MIN_MS = 20_000
EVIDENCE_MAX_MS = 600_000
COMPLETIONS_KEPT = 32

# A task is flaky if a success has recently ended a streak of three. A rest then needs a streak that
# is FLAKY_FACTOR times as long as that one, and has only short pauses.
FLAKY_RECOVERY_MIN = 2.5
FLAKY_FACTOR = 3
RECOVERY_HALF_LIFE_MS = 60_000
RECOVERY_ABOVE_SLOTS_MAX = 50  # A longer streak was an outage, and says nothing about chance.


class Run(NamedTuple):
    """A successful attempt, in the log's time."""

    started_ms: int
    finished_ms: int


class Completion(NamedTuple):
    """A worker's latest success. It counts as evidence only until `expires_ms`, because the worker
    may have given its slots or resources to a job that lasts for hours."""

    at_ms: int
    expires_ms: int


@dataclass(slots=True)
class Streak:
    """The failures of one task on one worker since its last success there."""

    began_ms: int
    first_started_ms: int  # When the first failed attempt started, in the log's time.
    failed_ms: int = 0
    failures: int = 0
    error_type: str = ""
    pause_ms: int = 0
    pause_end_ms: int = 0
    probe_id: int = 0  # The job that the worker has got after its pause.
    probe_ms: int = 0
    has_met_open_breaker: bool = False  # Whether one of its outage errors has left a breaker open.

    def follow_failures(self, pause_max_ms: int) -> None:
        """Begin the next pause if an attempt has failed since the last pause. Attempts that fail
        during a pause have started before it, so they do not lengthen it."""
        if self.failed_ms >= self.pause_end_ms:
            self.pause_ms = max(2 * self.pause_ms, PAUSE_MIN_MS)
            self.pause_end_ms = self.failed_ms + self.pause_ms
            self.probe_id = 0
        if self.pause_ms > pause_max_ms:
            self.pause_end_ms -= self.pause_ms - pause_max_ms
            self.pause_ms = pause_max_ms


@dataclass(slots=True)
class SlowedTime:
    """How long a worker was slowed without evidence, in the window that began at `began_ms`."""

    began_ms: int
    used_ms: int = 0
    counted_ms: int | None = None  # Set while the worker is slowed.

    def count(self, now_ms: int) -> None:
        if self.counted_ms is not None:
            self.used_ms += now_ms - self.counted_ms
        self.counted_ms = None


@dataclass(slots=True)
class TaskHealth:
    """The recent outcomes of one queue and task. All dictionaries are by worker id."""

    failed_ms: int = 0
    streaks: dict[int, Streak] = field(default_factory=dict)
    completions: dict[int, Completion] = field(default_factory=dict)  # The oldest is first.
    slowed: dict[int, SlowedTime] = field(default_factory=dict)
    # The longest streak that a success has recently ended, and when that happened.
    recovered: float = 0
    recovered_ms: int = 0

    def add_failure(self, worker_id: int, error_type: str, started_ms: int, now_ms: int) -> Streak:
        streak = self.streaks.setdefault(worker_id, Streak(now_ms, started_ms))
        streak.failures += 1
        streak.error_type = error_type
        streak.failed_ms = self.failed_ms = now_ms
        return streak

    def add_completion(self, worker_id: int, slots: int, run: Run, now_ms: int) -> None:
        ran_ms = run.finished_ms - run.started_ms
        lasts_ms = min(max(2 * ran_ms, EVIDENCE_MIN_MS), EVIDENCE_MAX_MS)
        self.completions.pop(worker_id, None)
        self.completions[worker_id] = Completion(now_ms, now_ms + lasts_ms)
        if len(self.completions) > COMPLETIONS_KEPT:
            del self.completions[next(iter(self.completions))]
        if (streak := self.streaks.get(worker_id)) is None:
            return
        # A worker that has just broken still completes the jobs that it had started. Such a
        # success is no recovery, and does not end a rest.
        has_recovered = run.started_ms > streak.first_started_ms
        if has_recovered and streak.failures <= slots + RECOVERY_ABOVE_SLOTS_MAX:
            self.recovered = max(streak.failures, self._recovered_at(now_ms))
            self.recovered_ms = now_ms
        if has_recovered or streak.failures < REST_AFTER_FAILURES:
            del self.streaks[worker_id]

    def _recovered_at(self, now_ms: int) -> float:
        halvings = (now_ms - self.recovered_ms) / RECOVERY_HALF_LIFE_MS
        return self.recovered * math.pow(0.5, halvings)

    def recovered_since(self, since_ms: int) -> list[int]:
        """Return the workers whose latest outcome is a success since that time."""
        return [
            worker_id
            for worker_id, completion in self.completions.items()
            if completion.at_ms >= since_ms and worker_id not in self.streaks
        ]

    def is_flaky(self, now_ms: int) -> bool:
        """Return whether the task has long streaks by chance, as recent recoveries show."""
        return self._recovered_at(now_ms) >= FLAKY_RECOVERY_MIN

    def suspects(self, now_ms: int) -> dict[int, Streak]:
        """Return the streaks that call for a rest."""
        failures_min: float = REST_AFTER_FAILURES
        if self.is_flaky(now_ms):
            failures_min = FLAKY_FACTOR * self._recovered_at(now_ms)
        return {
            worker_id: streak
            for worker_id, streak in self.streaks.items()
            if streak.failures >= failures_min
            and now_ms < max(streak.failed_ms, streak.pause_end_ms) + QUIET_MS
        }

    def slowed_time(self, worker_id: int, now_ms: int) -> SlowedTime:
        """Return the worker's account in its current window. A success does not reset it, because
        the retries of bad inputs come in waves."""
        slowed = self.slowed.get(worker_id)
        if slowed is None or now_ms >= slowed.began_ms + SLOWED_WINDOW_MS:
            slowed = self.slowed[worker_id] = SlowedTime(now_ms)
        return slowed

    def forget(self, worker_id: int) -> None:
        self.streaks.pop(worker_id, None)
        self.completions.pop(worker_id, None)
        self.slowed.pop(worker_id, None)
