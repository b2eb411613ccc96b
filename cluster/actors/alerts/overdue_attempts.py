"""Finds the running attempts that take far longer than their task usually does.

The usual run times come from the history's totals, so a new leader has them too. Unlike the
baselines of anomalies, they include the last hours: an attempt that hangs has not completed, so it
is never compared with itself.

A task is left out if any of its completed jobs was suspended, because the history has only the run
time of the last attempt. A new leader finds nothing in its first 70 seconds, while the workers
report their waiting jobs again.
"""

import asyncio
import logging
from bisect import insort
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple

from cluster.actors.alerts.watched_values import format_duration
from cluster.actors.dispatch.available_worker_index import LaneKey
from cluster.actors.time_slicing import TimeSlicer
from cluster.actors.workers.live_progress_and_logs import LiveJobOutput
from cluster.clock import Clock
from cluster.history.background_writer import History
from cluster.history.hourly_and_daily_totals import DAY_MS, JobTotals, TotalsKey
from cluster.history.record_types import HistoryError
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.workers.rows import WorkerRow
from cluster.machine.tables import Job
from cluster.raft_state import RaftState

log = logging.getLogger("quorate.alerts")

OVERDUE_MIN_MS = 60_000
OVERDUE_FACTOR = 3  # times the 99th percentile
RUNS_MIN = 20
HISTORY_DAYS = 14
REFRESH_MS = 60_000
READ_WAIT_S = 2.0
WAIT_REPORTS_MS = 70_000  # A waiting job repeats its report at least once a minute.
NAMED_MAX = 5
JOBS_PER_STEP = 500


class OverdueAttempt(NamedTuple):
    started_ms: int
    job_id: int
    worker: WorkerRow


@dataclass
class OverdueTask:
    """The overdue attempts of one queue and task at the time `now_ms`."""

    queue: str
    task: str
    p99_ms: float
    now_ms: int
    count: int = 0
    oldest: list[OverdueAttempt] = field(default_factory=list)

    @property
    def limit_ms(self) -> int:
        return max(round(OVERDUE_FACTOR * self.p99_ms), OVERDUE_MIN_MS)

    @property
    def since_ms(self) -> int:
        return self.oldest[0].started_ms + self.limit_ms

    def add(self, attempt: OverdueAttempt) -> None:
        self.count += 1
        insort(self.oldest, attempt, key=attrgetter("started_ms", "job_id"))
        del self.oldest[NAMED_MAX:]

    def text(self, name_of: Callable[[WorkerRow], str]) -> str:
        attempts = ", ".join(
            f"job {each.job_id} on {name_of(each.worker)} for "
            f"{format_duration((self.now_ms - each.started_ms) / 1000)}"
            for each in self.oldest
        )
        if self.count > NAMED_MAX:
            attempts += f", and {self.count - NAMED_MAX:,} more"
        jobs = "1 job" if self.count == 1 else f"{self.count:,} jobs"
        usual = format_duration(max(self.p99_ms / 1000, 1))
        return (
            f"task {self.task} usually completes within {usual}, but has {jobs} running far "
            f"longer: {attempts}"
        )


class OverdueAttempts:
    """Nothing runs in the background. The history is read only if an attempt is a minute old."""

    def __init__(
        self, raft: RaftState, clock: Clock, live: LiveJobOutput, history: History
    ) -> None:
        self._raft = raft
        self._clock = clock
        self._live = live
        self._history = history
        self._p99_ms: Mapping[LaneKey, float] | None = None
        self._refresh_ms = 0
        self._reading: asyncio.Task[None] | None = None
        self._led_since_ms = 0
        raft.on_leadership(self._note_leadership)

    def _note_leadership(self, leads: bool) -> None:
        self._led_since_ms = self._clock.monotonic_ms()

    async def find(self) -> list[OverdueTask] | None:
        """Return None if the answer is unknown, because the history could never be read, or because
        this node is a follower or a new leader, and so does not know which jobs wait."""
        if not self._raft.is_leader:
            return None
        now_ms = self._raft.now_ms
        slicer = TimeSlicer(self._clock)
        jobs = await slicer.run(self._long_attempts(now_ms))
        if not jobs:
            return []
        if self._clock.monotonic_ms() < self._led_since_ms + WAIT_REPORTS_MS:
            return None
        p99_ms = await self._usual_run_times()
        if p99_ms is None:
            return None
        return await slicer.run(self._compare(jobs, p99_ms, now_ms))

    def _long_attempts(self, now_ms: int) -> Yielding[list[Job]]:
        tables = self._raft.state.tables
        before_ms = now_ms - OVERDUE_MIN_MS
        found: list[Job] = []
        for worker in [*tables.workers.values()]:
            job_ids = [*worker.running]
            for start in range(0, len(job_ids), JOBS_PER_STEP):
                jobs = tables.jobs.rows_of(job_ids[start : start + JOBS_PER_STEP])
                found += [job for job in jobs if job.started_ms <= before_ms]
                yield
        return found

    def _compare(
        self, jobs: list[Job], p99_ms: Mapping[LaneKey, float], now_ms: int
    ) -> Yielding[list[OverdueTask]]:
        tasks: dict[LaneKey, OverdueTask] = {}
        for number, job in enumerate(jobs):
            if number % JOBS_PER_STEP == 0:
                yield
            lane = job.spec_row.lane
            worker = self._raft.state.tables.workers.get(job.worker_id)
            if lane not in p99_ms or worker is None or not self._is_working(job):
                continue
            if lane not in tasks:
                tasks[lane] = OverdueTask(*lane, p99_ms[lane], now_ms)
            if now_ms - job.started_ms >= tasks[lane].limit_ms:
                tasks[lane].add(OverdueAttempt(job.started_ms, job.id, worker))
        return [task for _, task in sorted(tasks.items()) if task.count]

    def _is_working(self, job: Job) -> bool:
        """Return whether the attempt still runs, and waits for no job, lock, event or timer."""
        function = self._raft.state.tables.functions.find(job.id)
        is_sleeping = function is not None and function.sleeps_at(self._clock.now_ms())
        is_waiting = is_sleeping or job.id in self._live.awaited
        return job.state == lifecycle.RUNNING and not is_waiting

    async def _usual_run_times(self) -> Mapping[LaneKey, float] | None:
        """Wait only briefly for the history, because a hanging disk must not hold up the list of
        problems or the other alerts."""
        now_ms = self._clock.monotonic_ms()
        if self._reading is None or (self._reading.done() and now_ms >= self._refresh_ms):
            self._refresh_ms = now_ms + REFRESH_MS
            self._reading = asyncio.create_task(self._read())
            await asyncio.wait([self._reading], timeout=READ_WAIT_S)
        return self._p99_ms

    async def _read(self) -> None:
        since_ms = self._clock.now_ms() - HISTORY_DAYS * DAY_MS
        try:
            totals = await self._history.totals(DAY_MS, since_ms, "task")
        except HistoryError as error:
            log.warning("the usual run times of tasks cannot be read: %s", error)
        else:
            self._p99_ms = await asyncio.to_thread(_p99_by_lane, totals)


def _p99_by_lane(totals: Mapping[TotalsKey, JobTotals]) -> dict[LaneKey, float]:
    """Leave out the tasks that suspend, because the totals have only a job's last attempt."""
    return {
        (key.queue, key.name): total.quantile_ms(0.99) or 0.0
        for key, total in totals.items()
        if key.status == "completed" and total.ran >= RUNS_MIN and not total.resumed
    }
