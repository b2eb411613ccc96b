"""Counts recent job successes and failures by queue and task, while any alert is defined.

Every node counts, so a new leader already has the data.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator

from cluster.machine.effects import Effects
from cluster.machine.jobs import lifecycle
from cluster.machine.state import State

MINUTE_MS = 60_000
MINUTES = 60  # the longest window of an alert
STREAKS_KEPT = 8  # past failure streaks kept per subject; a streak replaces earlier shorter ones
SUBJECTS_MAX = 10_000  # the least recently updated subjects are evicted

Subject = tuple[str, str]  # "queue" or "task" and its name; ("", "") means all jobs
TENANT_TASK = "tenant's task"  # its name has a tenant prefix, like a queue's


def ended_by_task(effects: Effects) -> Counter[tuple[tuple[str, str], int]]:
    """Counts the finished jobs by (queue, task) and final state."""
    counted = Counter[tuple[tuple[str, str], int]]()
    for first, count in effects.jobs_finished.alike():
        counted[first.job.kind.lane, first.job.state] += count
    return counted


class Record:
    """Recent outcomes for one queue or task. `row` is the current streak of failures.
    `succeeded_ms` is the time of the last success, or 0 if none was seen."""

    __slots__ = ("_minutes", "_rows", "row", "succeeded_ms")

    def __init__(self) -> None:
        self.row = self.succeeded_ms = 0
        self._rows: deque[tuple[int, int]] = deque(maxlen=STREAKS_KEPT)
        self._minutes: deque[tuple[int, int, int]] = deque(maxlen=MINUTES)

    def add(self, now_ms: int, completed: int, failed: int) -> None:
        """Adds the outcomes of one log entry, ignoring their order within the entry."""
        if completed:
            self._end_streak(now_ms, max(self.row, min(failed, 1)))
            self.row, self.succeeded_ms = 0, now_ms
        else:
            self.row += failed
        minute = now_ms // MINUTE_MS
        if self._minutes and self._minutes[-1][0] == minute:
            _, before, failed_before = self._minutes.pop()
            completed, failed = completed + before, failed + failed_before
        self._minutes.append((minute, completed, failed))

    def _end_streak(self, now_ms: int, row: int) -> None:
        if row:
            while self._rows and self._rows[-1][1] <= row:
                self._rows.pop()
            self._rows.append((now_ms, row))

    def longest_row(self, from_ms: int) -> int:
        """Returns the longest streak of consecutive failures since `from_ms`."""
        return max([self.row, *(row for ended_ms, row in self._rows if ended_ms >= from_ms)])

    def since(self, from_ms: int) -> tuple[int, int]:
        """Returns the numbers of completed and failed jobs since `from_ms`, at minute
        resolution."""
        first = from_ms // MINUTE_MS
        counted = [each for each in self._minutes if each[0] > first]
        return sum(each[1] for each in counted), sum(each[2] for each in counted)


class Outcomes:
    """Maintains a `Record` for each queue and task from the effects of log entries."""

    feeds_on = ("jobs_finished",)

    def __init__(self, state: Callable[[], State]) -> None:
        self._state = state
        self._records: OrderedDict[Subject, Record] = OrderedDict()

    def feed(self, effects: Effects) -> None:
        state = self._state()
        if not len(state.tables.alerts):
            self._records.clear()
            return
        counts: dict[Subject, list[int]] = {}
        for ((queue, task), ended), count in ended_by_task(effects).items():
            if ended not in (lifecycle.COMPLETED, lifecycle.FAILED):
                continue
            subjects = [("", ""), ("queue", queue), ("task", task)]
            tenant, dot, _ = queue.partition(".")
            if dot:
                subjects.append((TENANT_TASK, f"{tenant}.{task}"))
            for subject in subjects:
                counts.setdefault(subject, [0, 0])[ended == lifecycle.FAILED] += count
        for subject, (completed, failed) in counts.items():
            record = self._records.setdefault(subject, Record())
            record.add(state.now_ms, completed, failed)
            self._records.move_to_end(subject)
        while len(self._records) > SUBJECTS_MAX:
            self._records.popitem(last=False)

    def find(self, subject: Subject) -> Record:
        """Returns the subject's record, or an empty record if the subject is unknown."""
        return self._records.get(subject) or Record()

    def subjects(self, kind: str) -> Iterator[str]:
        """Returns the names of the known subjects of this kind."""
        return iter([name for each, name in self._records if each == kind])
