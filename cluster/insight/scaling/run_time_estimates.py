"""Estimates run times from the history's totals, adjusted by a moving average of recent jobs.

A task that has just become slow needs more workers now, long before its monthly mean shows it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from cluster.clock import Clock
from cluster.history.hourly_and_daily_totals import DAY_MS, Key, Total
from cluster.history.record_types import HistoryError
from cluster.machine.effects import Effects

log = logging.getLogger("quorate.scaling")

ASSUMED_S = 10.0  # for a task that has never finished
DAYS = 30
PAUSE_MS = 30_000  # between reads; the history's totals lag about as much
IDLE_FACTOR = 20  # so at most a twentieth of the time goes into reading
FIRST_WAIT_S = 2.0
RECENT_MAX = 10_000  # tasks and lanes
RECENT_MS = 600_000  # a moving average expires this long after its last job
KNOWN_WEIGHT, WEIGHT_MAX = 20, 200  # in jobs: the history's weight, and the cap on the total

Read = Callable[[int, int, str], Awaitable[Mapping[Key, Total]]]
Lane = tuple[str, str]


class Recent(NamedTuple):
    weight: int
    mean_s: float
    ended_ms: int


class RunTimes:
    """Mean run times by queue and task. A task's other queues are the fallback for a new queue."""

    def __init__(self, read: Read, clock: Clock) -> None:
        self._read = read
        self._clock = clock
        self._of_lane: dict[Lane, float] = {}
        self._of_task: dict[str, float] = {}
        self._recent: dict[str | Lane, Recent] = {}
        self._reading: asyncio.Task[None] | None = None
        self._due_ms = 0
        self.running_s: Mapping[str, float] = {}  # the longest current run time seen per task

    def usual_s(self, queue: str, name: str) -> float:
        return self.known_s(queue, name) or max(self.running_s.get(name, 0.0), ASSUMED_S)

    def of_task(self, name: str) -> float:
        return self._task_s(name) or max(self.running_s.get(name, 0.0), ASSUMED_S)

    def known_s(self, queue: str, name: str) -> float | None:
        """Returns the measured mean run time, or None if there is no measurement."""
        lane = queue, name
        recent = self._recent.get(lane)
        return recent.mean_s if recent else self._of_lane.get(lane) or self._task_s(name)

    def _task_s(self, name: str) -> float | None:
        recent = self._recent.get(name)
        return recent.mean_s if recent else self._of_task.get(name)

    def learn(self, effects: Effects, _index: int) -> None:
        """Updates the moving averages with one sample from the jobs that a log entry finished."""
        if not effects.jobs_finished:
            return
        finished = effects.jobs_finished.like_last()
        begun_ms, lane = finished.job.started_ms, finished.job.spec_row.lane
        if begun_ms and len(self._recent) < RECENT_MAX:
            took_s = max(finished.finished_ms - begun_ms, 1) / 1000
            self._add(lane, self._of_lane.get(lane), took_s, finished.finished_ms)
            self._add(lane[1], self._of_task.get(lane[1]), took_s, finished.finished_ms)

    def _add(self, key: str | Lane, known_s: float | None, took_s: float, now_ms: int) -> None:
        weight, mean_s = 0, 0.0
        if recent := self._recent.get(key):
            weight, mean_s, _ = recent
        elif known_s:
            weight, mean_s = KNOWN_WEIGHT, known_s
        weight = min(weight + 1, WEIGHT_MAX)
        self._recent[key] = Recent(weight, mean_s + (took_s - mean_s) / weight, now_ms)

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
            found = await self._read(DAY_MS, self._clock.now_ms() - DAYS * DAY_MS, "task")
            self._of_lane, self._of_task = await asyncio.to_thread(_mean_run_times, found)
            since_ms = self._clock.now_ms() - RECENT_MS
            self._recent = {k: v for k, v in self._recent.items() if v.ended_ms > since_ms}
        except HistoryError as error:
            log.warning(
                "scaling keeps its previous run time estimates, because the history cannot "
                "be read: %s",
                error,
            )
        finally:
            now_ms = self._clock.monotonic_ms()
            self._due_ms = now_ms + max(PAUSE_MS, IDLE_FACTOR * (now_ms - begun_ms))
            self._reading = None


def _mean_run_times(found: Mapping[Key, Total]) -> tuple[dict[Lane, float], dict[str, float]]:
    lanes, tasks = defaultdict[Lane, Total](Total), defaultdict[str, Total](Total)
    for key, total in found.items():
        for one in (lanes[key.queue, key.name], tasks[key.name]) if key.name else ():
            one.ran += total.ran
            one.busy_ms += total.busy_ms
    return (
        {lane: each.busy_ms / each.ran / 1000 for lane, each in lanes.items() if each.ran},
        {name: each.busy_ms / each.ran / 1000 for name, each in tasks.items() if each.ran},
    )
