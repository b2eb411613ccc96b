"""Estimates run times from the history's totals, adjusted by a moving average of recent jobs.

A task that has just become slow needs more workers now, long before its monthly mean shows it.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping

from msgspec import Struct

from cluster.clock import Clock
from cluster.history.hourly_and_daily_totals import DAY_MS, JobTotals, TotalsKey
from cluster.history.record_types import HistoryError
from cluster.machine.effects import Effects
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.attempt_cost import correction_ms

log = logging.getLogger("quorate.scaling")

ASSUMED_S = 10.0  # for a task that has never finished
HISTORY_DAYS = 30
RELOAD_INTERVAL_MS = 30_000  # between reads; the history's totals lag about as much
IDLE_FACTOR = 20  # so at most a twentieth of the time goes into reading
FIRST_WAIT_S = 2.0
RECENT_MAX = 10_000  # tasks and lanes
RECENT_MS = 600_000  # a moving average expires this long after its last job
HISTORY_WEIGHT, WEIGHT_MAX = 20, 200  # in jobs: the history's weight, and the cap on the total

ReadTotals = Callable[[int, int, str], Awaitable[Mapping[TotalsKey, JobTotals]]]
Lane = tuple[str, str]


class MovingAverage(Struct, frozen=True, gc=False):
    weight: int
    mean_s: float
    ended_ms: int


class RunTimeEstimates:
    """Mean run times by queue and task. A task's other queues are the fallback for a new queue."""

    def __init__(self, read: ReadTotals, clock: Clock) -> None:
        self._read = read
        self._clock = clock
        self._mean_by_lane: dict[Lane, float] = {}
        self._mean_by_task: dict[str, float] = {}
        self._moving_averages: dict[str | Lane, MovingAverage] = {}
        self._reading: asyncio.Task[None] | None = None
        self._due_ms = 0
        self.running_s: Mapping[str, float] = {}  # the longest current run time seen per task

    def estimate_s(self, queue: str, name: str) -> float:
        return self.known_s(queue, name) or max(self.running_s.get(name, 0.0), ASSUMED_S)

    def of_task(self, name: str) -> float:
        return self._task_s(name) or max(self.running_s.get(name, 0.0), ASSUMED_S)

    def known_s(self, queue: str, name: str) -> float | None:
        """Returns the measured mean run time, or None if there is no measurement."""
        lane = queue, name
        recent = self._moving_averages.get(lane)
        return recent.mean_s if recent else self._mean_by_lane.get(lane) or self._task_s(name)

    def _task_s(self, name: str) -> float | None:
        recent = self._moving_averages.get(name)
        return recent.mean_s if recent else self._mean_by_task.get(name)

    def learn(self, effects: Effects, _index: int) -> None:
        """Updates the moving averages with one sample from the jobs that a log entry finished."""
        if not effects.jobs_finished:
            return
        finished = effects.jobs_finished.peek_last()
        if finished.job.state != lifecycle.COMPLETED and effects.jobs_withdrawn:
            return  # It may have ended while it waited, long after its last attempt.
        begun_ms, lane = finished.job.started_ms, finished.job.spec_row.lane
        if begun_ms and len(self._moving_averages) < RECENT_MAX:
            took_s = max(finished.finished_ms - begun_ms + correction_ms(finished.uses), 1) / 1000
            self._add_sample(lane, self._mean_by_lane.get(lane), took_s, finished.finished_ms)
            self._add_sample(lane[1], self._mean_by_task.get(lane[1]), took_s, finished.finished_ms)

    def _add_sample(
        self, key: str | Lane, history_mean_s: float | None, took_s: float, now_ms: int
    ) -> None:
        weight, mean_s = 0, 0.0
        if recent := self._moving_averages.get(key):
            weight, mean_s = recent.weight, recent.mean_s
        elif history_mean_s:
            weight, mean_s = HISTORY_WEIGHT, history_mean_s
        weight = min(weight + 1, WEIGHT_MAX)
        self._moving_averages[key] = MovingAverage(
            weight, mean_s + (took_s - mean_s) / weight, now_ms
        )

    async def refresh(self) -> None:
        """Reloads the history's totals if they are stale. Waits only for the first load, and only
        briefly."""
        is_first = not self._due_ms
        reading = self.reload_if_due()
        if is_first and reading is not None:
            await asyncio.wait([reading], timeout=FIRST_WAIT_S)

    def reload_if_due(self) -> asyncio.Task[None] | None:
        """Starts a background reload if one is due, and returns its task."""
        if self._reading is None and self._clock.monotonic_ms() >= self._due_ms:
            self._reading = asyncio.create_task(self._read_all())
            return self._reading
        return None

    async def _read_all(self) -> None:
        begun_ms = self._clock.monotonic_ms()
        try:
            totals = await self._read(DAY_MS, self._clock.now_ms() - HISTORY_DAYS * DAY_MS, "task")
            self._mean_by_lane, self._mean_by_task = await asyncio.to_thread(
                _mean_run_times, totals
            )
            since_ms = self._clock.now_ms() - RECENT_MS
            self._moving_averages = {
                k: v for k, v in self._moving_averages.items() if v.ended_ms > since_ms
            }
        except HistoryError as error:
            log.warning(
                "scaling keeps its previous run time estimates, because the history cannot "
                "be read: %s",
                error,
            )
        finally:
            now_ms = self._clock.monotonic_ms()
            self._due_ms = now_ms + max(RELOAD_INTERVAL_MS, IDLE_FACTOR * (now_ms - begun_ms))
            self._reading = None


def _mean_run_times(
    totals: Mapping[TotalsKey, JobTotals],
) -> tuple[dict[Lane, float], dict[str, float]]:
    lanes, tasks = defaultdict[Lane, JobTotals](JobTotals), defaultdict[str, JobTotals](JobTotals)
    for key, total in totals.items():
        for aggregate in (lanes[key.queue, key.name], tasks[key.name]) if key.name else ():
            aggregate.ran += total.ran
            aggregate.busy_ms += total.busy_ms
    return (
        {lane: each.busy_ms / each.ran / 1000 for lane, each in lanes.items() if each.ran},
        {name: each.busy_ms / each.ran / 1000 for name, each in tasks.items() if each.ran},
    )
