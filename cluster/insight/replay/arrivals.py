"""Counts who submitted jobs to a queue or task in the last ten minutes of a replay."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator
from typing import NamedTuple

from cluster.machine import views
from cluster.machine.jobs.creator_tags import split_tags
from cluster.machine.model import JobSpec
from cluster.machine.state import State

from .conditions import Thing
from .operator_actions import CLUSTER

MINUTE_MS = 60_000
MINUTES_KEPT = 10
TOP_SUBMITTERS = 3


class Arrived(NamedTuple):
    """The number of jobs that one submitter sent for a task. `by` is a person, a schedule or the
    cluster, and is empty without access control."""

    by: str
    task: str
    jobs: int


class Arrivals:
    """Counts submissions per minute during a replay."""

    def __init__(self, state: State, about: Thing) -> None:
        self._state = state
        self._about = about
        self._next_id = state.next_job_id
        self._minutes: deque[tuple[int, Counter[tuple[str, str]]]] = deque(maxlen=MINUTES_KEPT)

    def take(self) -> None:
        """Counts the jobs created by the entry that was just applied."""
        first, self._next_id = self._next_id, self._state.next_job_id
        if first >= self._next_id:
            return
        minute = self._state.now_ms // MINUTE_MS
        if not self._minutes or self._minutes[-1][0] != minute:
            self._minutes.append((minute, Counter()))
        for spec, jobs, schedule in _specs(self._state, first, self._next_id):
            if self._about.has(spec):
                by = split_tags(spec)[1] or self._by_itself(schedule)
                self._minutes[-1][1][by, spec.name] += jobs

    def _by_itself(self, schedule: str) -> str:
        """Names the submitter of jobs without an author, such as schedule runs and workflow
        steps."""
        if schedule:
            return f"schedule {schedule}"
        return CLUSTER if views.opening(self._state) is not None else ""

    def most(self) -> list[Arrived]:
        """Returns the top submitters of the last minutes, largest first."""
        since = self._state.now_ms // MINUTE_MS - MINUTES_KEPT
        total: Counter[tuple[str, str]] = Counter()
        for minute, counts in self._minutes:
            if minute > since:
                total.update(counts)
        return [Arrived(by, task, jobs) for (by, task), jobs in total.most_common(TOP_SUBMITTERS)]


def _specs(state: State, job_id: int, end: int) -> Iterator[tuple[JobSpec, int, str]]:
    """Yields (spec, count, schedule id) for the live jobs with ids from `job_id` to before
    `end`."""
    jobs = state.tables.jobs
    while job_id < end:
        block, count = jobs.block_of(job_id), 1
        if block is not None:
            count = min(block.end, end) - job_id
            yield block.kind.spec, count, ""
        elif (row := jobs.row(job_id)) is not None:
            yield row.kind.spec, 1, row.extra.schedule_id if row.extra is not None else ""
        job_id += count
