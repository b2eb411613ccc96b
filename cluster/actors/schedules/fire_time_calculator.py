"""Computes schedule occurrences for the API: first runs, previews, backfills and resumes.

The planner runs on any node and keeps no state. A plan may have thousands of occurrences, so every
search yields to the event loop.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from cluster.actors.errors import NotLeader
from cluster.actors.time_slicing import TimeSlicer
from cluster.clock import Clock
from cluster.machine import views
from cluster.machine.base.schedule_timing_types import TimingPlan
from cluster.policy.timing import (
    Calendars,
    Occurrence,
    OmittedInstant,
    interval_start,
    may_omit,
    next_occurrence,
    validate_plan,
    walk_in_steps,
)
from cluster.policy.timing.catchup import CatchupDecision, skip_paused_occurrences
from cluster.raft_state import RaftState

STEPS_MAX = 200_000  # The most search steps for one request.


class FireTimeCalculator:
    """Answers questions about a schedule's occurrences. All times are epoch milliseconds."""

    def __init__(self, raft: RaftState, clock: Clock) -> None:
        self._raft = raft
        self._clock = clock
        # One thread at a time, or they would starve the event loop.
        self._search_lock = asyncio.Lock()

    @property
    def calendars(self) -> Calendars:
        return views.calendar_days(self._raft.state)

    @property
    def now_ms(self) -> int:
        """The later of this node's clock and the replicated time."""
        return max(self._clock.now_ms(), self._raft.state.now_ms)

    async def plan_put(
        self, plan: TimingPlan, schedule_id: str, now_ms: int
    ) -> tuple[TimingPlan, Occurrence | None]:
        """Validate a plan. Return the form to store, and its first occurrence after `now_ms`.

        A plan with exceptions or windows can take seconds to check, so that runs in a thread.
        Raises TimingError for an invalid plan, and NotLeader if the time was set back meanwhile.
        """
        await asyncio.sleep(0)  # The caller may have spent a long time parsing a large plan.
        if not may_omit(plan):
            return _validate_plan(plan, schedule_id, now_ms, self.calendars)
        with self._unless_time_set_back():
            async with self._search_lock:
                return await asyncio.to_thread(
                    _validate_plan, plan, schedule_id, now_ms, self.calendars
                )

    async def preview(
        self, plan: TimingPlan, schedule_id: str, after_ms: int, count: int, omitted: bool = False
    ) -> tuple[list[Occurrence | OmittedInstant], bool]:
        """Return the next `count` occurrences after a given time, and whether there are no more.
        With `omitted`, occurrences that the plan's exceptions take out are listed and counted as
        well."""
        slicer, found = TimeSlicer(self._clock), list[Occurrence | OmittedInstant]()
        upcoming = walk_in_steps(
            plan, schedule_id, after_ms, self.calendars, skip_omitted=not omitted
        )
        for steps, occurrence in enumerate(upcoming):
            if len(found) == count or steps == STEPS_MAX:
                return found, False
            if occurrence is not None and (omitted or isinstance(occurrence, Occurrence)):
                found.append(occurrence)
            await slicer.step()
        return found, True

    async def nominals(
        self, plan: TimingPlan, schedule_id: str, from_ms: int, until_ms: int, count_max: int
    ) -> tuple[list[int], bool]:
        """Return up to `count_max` occurrences in [from_ms, until_ms), and whether these are
        all."""
        slicer, found = TimeSlicer(self._clock), list[int]()
        upcoming = walk_in_steps(plan, schedule_id, from_ms - 1, self.calendars)
        for steps, occurrence in enumerate(upcoming):
            if occurrence is not None and occurrence.nominal_ms >= until_ms:
                break
            if (occurrence is not None and len(found) == count_max) or steps == STEPS_MAX:
                return found, False
            if isinstance(occurrence, Occurrence):
                found.append(occurrence.nominal_ms)
            await slicer.step()
        return found, True

    async def interval_start(self, plan: TimingPlan, schedule_id: str, nominal_ms: int) -> int:
        """Return the start of the data interval of a run at this time."""
        work = interval_start(plan, schedule_id, nominal_ms, self.calendars)
        return await TimeSlicer(self._clock).run(work)

    async def resume(
        self, plan: TimingPlan, schedule_id: str, accounted_ms: int, now_ms: int
    ) -> CatchupDecision:
        """Return the occurrences that a pause skipped since `accounted_ms` (none if that is 0), and
        the next occurrence. Raises NotLeader if the time was set back meanwhile."""
        since_ms = accounted_ms or now_ms
        work = skip_paused_occurrences(plan, schedule_id, since_ms, now_ms, self.calendars)
        with self._unless_time_set_back():
            return await TimeSlicer(self._clock).run(work)

    @contextmanager
    def _unless_time_set_back(self) -> Iterator[None]:
        """Raise NotLeader if the time is set back during the block. A result that was computed from
        the wrong time would skip occurrences."""
        setbacks = self._raft.state.setbacks
        yield
        if self._raft.state.setbacks != setbacks:
            raise NotLeader(None)


def _validate_plan(
    plan: TimingPlan, schedule_id: str, now_ms: int, calendars: Calendars
) -> tuple[TimingPlan, Occurrence | None]:
    checked = validate_plan(plan, schedule_id, now_ms, calendars)
    return checked, next_occurrence(checked, schedule_id, now_ms, calendars)
