"""Decides in a forecast which runs of a schedule become jobs, as its overlap policy would.

Times are in simulation steps, unless their names end in `_ms`.
"""

import math
from collections import defaultdict
from collections.abc import Callable
from typing import NamedTuple

from msgspec import Struct


class LimitedRun(Struct):
    """A run that starts only while its schedule has fewer than `active_max` active runs."""

    schedule: str
    active_max: int
    end_part: int  # the part with which the run ends, which may follow its child jobs
    is_launched: bool = False
    waits_until_ms: float = 0.0  # If the policy buffers a run, the next run then takes its place.
    every_ms: float = 0.0  # If set, this stands for all extrapolated runs, at this interval.


class Admission(NamedTuple):
    """How many runs start, and when. A time after the current step means: ask again then."""

    jobs: int
    at: float


class _ActiveRun(NamedTuple):
    end_part: int
    step: int = -1
    expected_end: float = math.inf


class OverlapModel:
    """The active runs of each schedule. `end_of` returns the end of a part, or infinity if that is
    not known yet."""

    def __init__(self, step_ms: float, end_of: Callable[[int], float]) -> None:
        self._step_ms = step_ms
        self._end_of = end_of
        self._active = defaultdict[str, list[_ActiveRun]](list)
        self._progressing: set[str] = set()  # the schedules of which a run has ended

    def add_launched(self, run: LimitedRun) -> None:
        self._active[run.schedule].append(_ActiveRun(run.end_part))

    def admit(self, run: LimitedRun, due: float, jobs: int, run_time: float) -> Admission:
        step = int(due)
        every = run.every_ms / self._step_ms
        start = self._earliest_start(run, due)
        latest_start = due + jobs * every if every else run.waits_until_ms / self._step_ms
        if start > due and min(start, step + 1) >= latest_start:
            return Admission(0, due)
        if start >= step + 1:
            passed = math.ceil((step + 1 - due) / every) if every else 0
            return Admission(max(jobs - passed, 0), step + 1)
        active = self._active[run.schedule]
        if len(active) >= run.active_max:
            del active[0]
            self._progressing.add(run.schedule)
        if run.schedule not in self._progressing:
            active.append(_ActiveRun(run.end_part))
            return Admission(1, start)
        active.append(_ActiveRun(run.end_part, step, start + run_time))
        if every:
            share = min(run.active_max / math.ceil(run_time / every), 1)
            jobs = max(round(jobs * share), 1)
        return Admission(jobs, start)

    def _earliest_start(self, run: LimitedRun, due: float) -> float:
        """Sorts the active runs by their ends, and returns when there is room for another."""

        def end(each: _ActiveRun) -> float:
            # The jobs of one step start together, so their simulated ends are not known yet.
            return each.expected_end if each.step == int(due) else self._end_of(each.end_part)

        active = self._active[run.schedule]
        active.sort(key=end)
        return due if len(active) < run.active_max else max(due, end(active[0]))
