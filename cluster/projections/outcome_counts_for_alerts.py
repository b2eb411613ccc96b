"""Counts recent job outcomes by queue and task, and lost workers, while any alert is defined.

Every node counts, so a new leader already has the data.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from operator import add

import msgspec

from cluster.machine.effects import Effects, WorkerDeparture
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.queues.rows import NOTIFICATION_LANE

MINUTE_MS = 60_000
WINDOW_MINUTES_MAX = 60  # the longest window of an alert
STREAKS_KEPT = 8  # past failure streaks kept per subject; a streak replaces earlier shorter ones
DEPARTURES_MAX = 20_000  # of workers; the oldest are evicted
SUBJECTS_MAX = 10_000  # the least recently updated subjects are evicted

AlertSubject = tuple[str, str]  # "queue" or "task" and its name; ("", "") means all jobs
TENANT_TASK = "tenant's task"  # its name has a tenant prefix, like a queue's


def subjects_of(queue: str, task: str) -> list[AlertSubject]:
    """Returns the alert subjects whose counts include a job of this queue and task: the whole
    cluster, the queue, the task, and the tenant's own task. An alert notification counts only for
    its task, because it is no work of an application."""
    if (queue, task) == NOTIFICATION_LANE:
        return [("task", task)]
    subjects = [("", ""), ("queue", queue), ("task", task)]
    tenant, dot, _ = queue.partition(".")
    return [*subjects, (TENANT_TASK, f"{tenant}.{task}")] if dot else subjects


class SavedStats(msgspec.Struct, array_like=True):
    subject: AlertSubject
    row: int
    succeeded_ms: int
    past_streaks: list[tuple[int, int]]
    minutes: list[tuple[int, int, int, int]]


class SavedOutcomes(msgspec.Struct):
    """The form of `OutcomeTracker` in an interim snapshot, and beside a regular one."""

    records: list[SavedStats]
    departures: list[tuple[int, WorkerDeparture]]


class OutcomeStats:
    """Recent outcomes for one queue or task. `row` is the current streak of failures.
    `succeeded_ms` is the time of the last success, or 0 if none was seen."""

    __slots__ = ("_minutes", "_past_streaks", "row", "succeeded_ms")

    def __init__(self) -> None:
        self.row = self.succeeded_ms = 0
        self._past_streaks: deque[tuple[int, int]] = deque(maxlen=STREAKS_KEPT)
        self._minutes: deque[tuple[int, int, int, int]] = deque(maxlen=WINDOW_MINUTES_MAX)

    def saved(self, subject: AlertSubject) -> SavedStats:
        streaks = list(self._past_streaks)
        return SavedStats(subject, self.row, self.succeeded_ms, streaks, list(self._minutes))

    @classmethod
    def restored(cls, saved: SavedStats) -> OutcomeStats:
        stats = cls()
        stats.row = saved.row
        stats.succeeded_ms = saved.succeeded_ms
        stats._past_streaks.extend(saved.past_streaks)
        stats._minutes.extend(saved.minutes)
        return stats

    def add(self, now_ms: int, completed: int, failed: int, busy_ms: int = 0) -> None:
        """Adds the outcomes of one log entry, ignoring their order within the entry. `busy_ms` is
        the total run time of the completed jobs."""
        if completed:
            self._end_streak(now_ms, max(self.row, min(failed, 1)))
            self.row, self.succeeded_ms = 0, now_ms
        else:
            self.row += failed
        minute = now_ms // MINUTE_MS
        if self._minutes and self._minutes[-1][0] == minute:
            _, completed_before, failed_before, busy_before_ms = self._minutes.pop()
            busy_ms += busy_before_ms
            completed, failed = completed + completed_before, failed + failed_before
        self._minutes.append((minute, completed, failed, busy_ms))

    def _end_streak(self, now_ms: int, streak: int) -> None:
        if streak:
            while self._past_streaks and self._past_streaks[-1][1] <= streak:
                self._past_streaks.pop()
            self._past_streaks.append((now_ms, streak))

    def longest_streak(self, from_ms: int) -> int:
        """Returns the longest streak of consecutive failures since `from_ms`."""
        return max(
            [self.row, *(streak for ended_ms, streak in self._past_streaks if ended_ms >= from_ms)]
        )

    def counts_since(self, from_ms: int) -> tuple[int, int]:
        """Returns the numbers of completed and failed jobs since `from_ms`, at minute
        resolution."""
        first_minute = from_ms // MINUTE_MS
        buckets = [each for each in self._minutes if each[0] > first_minute]
        return sum(each[1] for each in buckets), sum(each[2] for each in buckets)

    def busy_ms_since(self, from_ms: int) -> int:
        """Returns the total run time of the completed jobs that `counts_since` counts."""
        first_minute = from_ms // MINUTE_MS
        return sum(each[3] for each in self._minutes if each[0] > first_minute)


class OutcomeTracker:
    """Maintains an `OutcomeStats` for each queue and task from the effects of log entries.
    `departures` lists the workers that left within the longest window, each with the time at which
    it left."""

    feeds_on = ("jobs_finished", "workers_departed")

    def __init__(self, state: Callable[[], State]) -> None:
        self._state = state
        self._records: OrderedDict[AlertSubject, OutcomeStats] = OrderedDict()
        self.departures: deque[tuple[int, WorkerDeparture]] = deque(maxlen=DEPARTURES_MAX)

    def encode(self) -> bytes:
        records = [stats.saved(subject) for subject, stats in self._records.items()]
        return msgspec.msgpack.encode(SavedOutcomes(records, list(self.departures)))

    def load(self, encoded: bytes) -> Callable[[], None]:
        """Returns a function that restores the encoded counts. Raises ValueError."""
        try:
            saved = msgspec.msgpack.decode(encoded, type=SavedOutcomes)
        except msgspec.DecodeError as error:
            raise ValueError(f"the saved counts for alerts cannot be read: {error}") from error

        def restore() -> None:
            for each in saved.records:
                self._records[each.subject] = OutcomeStats.restored(each)
            self.departures.extend(saved.departures)

        return restore

    def feed(self, effects: Effects) -> None:
        state = self._state()
        if not len(state.tables.alerts):
            self._records.clear()
            return
        if effects.workers_departed:
            self._add_departures(effects.workers_departed, state.now_ms)
        lanes: dict[tuple[str, str], list[int]] = {}  # completed, failed, busy_ms
        for first, count in effects.jobs_finished.similar_runs():
            job = first.job
            if job.state == lifecycle.COMPLETED:
                sums = lanes.setdefault(job.spec_row.lane, [0, 0, 0])
                sums[0] += count
                if 0 < job.started_ms < first.finished_ms:
                    sums[2] += count * (first.finished_ms - job.started_ms)
            elif job.state == lifecycle.FAILED:
                lanes.setdefault(job.spec_row.lane, [0, 0, 0])[1] += count
        counts: dict[AlertSubject, list[int]] = {}
        for lane, sums in lanes.items():
            for subject in subjects_of(*lane):
                counts[subject] = [*map(add, counts[subject], sums)] if subject in counts else sums
        for subject, (completed, failed, busy_ms) in counts.items():
            record = self._records.setdefault(subject, OutcomeStats())
            record.add(state.now_ms, completed, failed, busy_ms)
            self._records.move_to_end(subject)
        while len(self._records) > SUBJECTS_MAX:
            self._records.popitem(last=False)

    def _add_departures(self, departed: list[WorkerDeparture], now_ms: int) -> None:
        departures = self.departures
        while departures and not 0 <= now_ms - departures[0][0] <= WINDOW_MINUTES_MAX * MINUTE_MS:
            departures.popleft()
        departures.extend((now_ms, each) for each in departed)

    def find(self, subject: AlertSubject) -> OutcomeStats:
        """Returns the subject's record, or an empty record if the subject is unknown."""
        return self._records.get(subject) or OutcomeStats()

    def subjects(self, kind: str) -> Iterator[str]:
        """Returns the names of the known subjects of this kind."""
        return iter([name for each, name in self._records if each == kind])
