"""A leader duty that recomputes schedules' fire times when their inputs change.

The inputs are the time zone and cron libraries ("releases"), the calendars, and the time itself if
it was set back. The state records the versions that all plans are based on. A leader with other
versions recomputes the affected schedules. So any leader can finish the work, and a failover
between identical nodes computes nothing.
"""

import asyncio
import logging
from collections.abc import Iterator
from itertools import islice
from typing import Any

from cluster.actors.actor import Actor
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.proposals.proposer import Proposer
from cluster.actors.time_slicing import TimeSlicer
from cluster.clock import Clock
from cluster.machine import views
from cluster.machine.base.command_results import Result
from cluster.machine.commands import ReplanSchedule, SetReleases
from cluster.machine.effects import Effects
from cluster.machine.stored.schedules.rows import ScheduleRow
from cluster.policy.timing import (
    TIMING_VERSIONS,
    Calendars,
    Occurrence,
    TimingError,
    search_in_steps,
)
from cluster.policy.timing.tzdata_and_calendar_versions import InputVersions, VersionChange
from cluster.raft_state import RaftState

log = logging.getLogger("quorate.replanner")

RETRY_S = 0.5
# By then, any plan that was computed just before a calendar changed has been committed.
RECHECK_S = 6.0
CHUNK_SCHEDULES = 200
IN_FLIGHT_MAX = 400
TIME_REASON = "time_set_back"


class Replanner(Actor):
    """The actor that replans schedules. It reads its work from the state."""

    name = "replanner"

    def __init__(
        self, raft: RaftState, proposer: Proposer, clock: Clock, releases: str = TIMING_VERSIONS
    ) -> None:
        super().__init__()
        self._raft = raft
        self._proposer = proposer
        self._clock = clock
        self._releases = releases
        self._in_flight: list[asyncio.Future[Result]] = []
        self._replanned = 0
        raft.on_effects(self._on_effects, "calendars_changed")

    async def on_start(self) -> None:
        self._in_flight, self._replanned = [], 0
        self.tell(None)

    def _on_effects(self, effects: Effects, index: int) -> None:
        if effects.calendars_changed:
            self._wake()

    def _wake(self) -> None:
        if self._active:
            self.tell(None)

    async def receive(self, message: Any) -> None:
        try:
            while (
                self._raft.state.needs_replan
            ):  # Schedules that changed during a pass stay in this set.
                await self._replan_after_setback()
            while (change := self._pending_change()) is not None:
                await self._apply_change(change)
        except NotLeader, OutcomeUnknown, Overloaded:
            # This node may still lead, so retry. Otherwise the next leader continues.
            asyncio.get_running_loop().call_later(RETRY_S, self._wake)

    def _basis(self) -> InputVersions:
        rows = self._raft.state.tables.calendars.values()
        return InputVersions.of(self._releases, {row.name: row.version for row in rows})

    def _pending_change(self) -> VersionChange | None:
        """Return which calendars and time zone or cron libraries have changed since the schedules'
        fire times were computed, or None if none has.
        """
        stored_basis = self._raft.state.library_releases
        basis = self._basis()
        return (
            None
            if stored_basis == basis.text
            else VersionChange.between(InputVersions.read(stored_basis), basis)
        )

    async def _apply_change(self, change: VersionChange) -> None:
        basis, stored_basis = self._basis(), self._raft.state.library_releases
        scanned = 0
        if change:
            scanned = await self._replan_all(change)
        if scanned and change.calendars:
            await asyncio.sleep(RECHECK_S)
            await self._replan_all(change)
        await self._proposer.propose(SetReleases(basis.text))
        if scanned:
            log.warning(
                "recomputed the next run of %d of %d schedules with %s (before: %s)",
                self._replanned,
                scanned,
                basis.text,
                stored_basis or "unknown",
            )
        self._replanned = 0

    # -- after time was set back -----------------------------------------------------------------

    async def _replan_after_setback(self) -> None:
        """Recompute the next occurrence of schedules that had advanced with the wrong time."""
        state, slicer, replanned = self._raft.state, TimeSlicer(self._clock), 0
        for schedule_id in list(state.needs_replan):
            row = state.tables.schedules.get(schedule_id)
            if row is None or schedule_id not in state.needs_replan:
                continue
            expected = (row.version, row.next_fire_ms)
            try:
                next_occurrence = await self._next_occurrence(
                    row, views.calendar_days(state), slicer
                )
            except TimingError as error:
                log.error(
                    "schedule %s will not fire again, because its next run cannot be computed: %s",
                    schedule_id,
                    error,
                )
                next_occurrence = None
            if (row.version, row.next_fire_ms) == expected and schedule_id in state.needs_replan:
                await self._propose(_replan_command(row, next_occurrence, TIME_REASON))
                replanned += 1
        await self._await_proposals()
        log.warning(
            "recomputed the next run of %d schedules, because the cluster's time was set back",
            replanned,
        )

    # -- one pass over all schedules -------------------------------------------------------------

    async def _replan_all(self, change: VersionChange) -> int:
        """Replan all schedules that the change affects, and return their number."""
        slicer, scanned, due = TimeSlicer(self._clock, self._raft.fork_brake), 0, list[str]()
        for schedule_id in self._affected_ids(change):
            await slicer.step()
            row = self._row(schedule_id)
            if row is not None and change.affects(row.plan):
                scanned += 1
                if not await self._replan(row, change, slicer):
                    due.append(schedule_id)
        while due:
            # The scheduler launches these, perhaps with the old calendar.
            await asyncio.sleep(RETRY_S)
            rows = [row for schedule_id in due if (row := self._row(schedule_id)) is not None]
            due = [row.id for row in rows if not await self._replan(row, change, slicer)]
        await self._await_proposals()
        return scanned

    def _affected_ids(self, change: VersionChange) -> Iterator[str]:
        """Yield the ids of schedules that the change may affect. Tolerates concurrent changes."""
        tables = self._raft.state.tables
        if not (change.tzdata or change.cron):
            rows = [tables.calendars[name] for name in sorted(change.calendars)]
            yield from dict.fromkeys(user for row in rows for user in row.users)
            return
        last: str | None = None
        while True:
            schedules = self._raft.state.tables.schedules
            chunk = list(islice(schedules.irange(last, None, (False, True)), CHUNK_SCHEDULES))
            if not chunk:
                return
            yield from chunk
            last = chunk[-1]

    def _row(self, schedule_id: str) -> ScheduleRow | None:
        """Return the schedule, or None if it is gone or has no next fire time."""
        row = self._raft.state.tables.schedules.get(schedule_id)
        return row if row is not None and row.next_fire_ms else None

    async def _replan(self, row: ScheduleRow, change: VersionChange, slicer: TimeSlicer) -> bool:
        """Replan one schedule. Return False if it is due or has changed, and must be tried
        again."""
        if row.id in self._raft.state.due_schedules:
            return False
        expected = (row.version, row.next_fire_ms, row.next_nominal_ms)
        calendars = views.calendar_days(self._raft.state)
        try:
            next_occurrence = await self._next_occurrence(row, calendars, slicer)
        except TimingError as error:
            log.error(
                "schedule %s keeps its planned next run, because a new one cannot be computed: %s",
                row.id,
                error,
            )
            return True
        current_row = self._row(row.id)
        if (
            current_row is None
            or (current_row.version, current_row.next_fire_ms, current_row.next_nominal_ms)
            != expected
        ):
            return current_row is None  # It was launched or changed meanwhile.
        command = _replan_command(row, next_occurrence, change.reason)
        if (command.next_fire_ms, command.next_nominal_ms) != expected[1:]:
            await self._propose(command)
        return True

    async def _next_occurrence(
        self, row: ScheduleRow, calendars: Calendars, slicer: TimeSlicer
    ) -> Occurrence | None:
        return await slicer.run(search_in_steps(row.plan, row.id, row.accounted_ms, calendars))

    async def _propose(self, command: ReplanSchedule) -> None:
        self._in_flight.append(self._proposer.propose(command))
        self._replanned += 1
        if len(self._in_flight) >= IN_FLIGHT_MAX:
            await self._await_proposals()

    async def _await_proposals(self) -> None:
        """Await the proposals in flight. After an error the whole pass is repeated, which is
        harmless."""
        in_flight, self._in_flight = self._in_flight, []
        await asyncio.gather(*in_flight)


def _replan_command(
    row: ScheduleRow, next_occurrence: Occurrence | None, reason: str
) -> ReplanSchedule:
    fire_ms = next_occurrence.fire_ms if next_occurrence is not None else 0
    nominal_ms = next_occurrence.nominal_ms if next_occurrence is not None else 0
    return ReplanSchedule(
        schedule_id=row.id,
        version=row.version,
        expected_fire_ms=row.next_fire_ms,
        next_fire_ms=fire_ms,
        next_nominal_ms=nominal_ms,
        reason=reason,
    )
