"""Recreates all timers in a new wheel after time was set back.

Jobs with the same due time share a timer, as they do after loading a snapshot.
"""

from __future__ import annotations

from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.keys.unique_and_idempotency_keys import REQUEST, UNIQUE
from cluster.machine.jobs.storage import bulk_fast_paths
from cluster.machine.state import State
from cluster.machine.tables import Job, ScheduleRow
from cluster.machine.time.replicated_timers import (
    BACKFILL,
    DEADLINE,
    DUE,
    EXPIRE,
    OVERDUE,
    OVERDUE_GRACE_MS,
    SCHEDULE,
    STOP,
    Timers,
)

WAITING = (lifecycle.SCHEDULED, lifecycle.RETRYING)
FIELDS = {EXPIRE: "expire_timer", DEADLINE: "deadline_timer", STOP: "stop_timer"}


class Rearmed:
    """Builds the new timer wheel. Pass it every corrected row and schedule, then call `arm`."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._timers = state.timers = Timers(state.now_ms)
        self._moments: dict[tuple[int, int], list[Job]] = {}

    def wait(self, entry: Job) -> None:
        self._wait_extra(entry)
        entry.timer = None
        if entry.state in WAITING:
            self._add(DUE, entry.run_at_ms, entry)
        elif entry.state == lifecycle.RUNNING and not self._is_past_deadline(entry):
            due_ms = entry.started_ms + entry.kind.spec.timeout_ms + OVERDUE_GRACE_MS
            if due_ms > self._state.now_ms:
                self._add(OVERDUE, due_ms, entry)

    def _add(self, kind: int, due_ms: int, job: Job) -> None:
        self._moments.setdefault((kind, due_ms), []).append(job)

    def _is_past_deadline(self, job: Job) -> bool:
        return job.extra is not None and 0 < job.extra.deadline_ms <= self._state.now_ms

    def _wait_extra(self, job: Job) -> None:
        """Collect a job's expiry, deadline and stop timers. A deadline that passed only through the
        jump applies again."""
        extra = job.extra
        if extra is None:
            return
        if extra.expire_timer is not None:
            self._add(EXPIRE, extra.expires_at_ms, job)
        if extra.deadline_timer is not None or extra.deadline_ms > self._state.now_ms:
            self._add(DEADLINE, extra.deadline_ms, job)
        if extra.stop_timer is not None:
            self._add(STOP, extra.stop_by_ms, job)
        extra.expire_timer = extra.deadline_timer = extra.stop_timer = None

    def wait_schedule(self, row: ScheduleRow) -> None:
        state = self._state
        row.timer = None
        if row.next_fire_ms > state.now_ms:
            state.due_schedules.pop(row.id, None)
        if row.next_fire_ms and row.id not in state.due_schedules:
            row.timer = self._timers.add(row.next_fire_ms, SCHEDULE, (row.id,))
        for backfill in row.waiting.backfills.values() if row.waiting is not None else ():
            if backfill.next_ms:
                backfill.timer = self._timers.add(backfill.next_ms, BACKFILL, [row.id])

    def arm(self) -> None:
        bulk_fast_paths.rearm(self._state)
        for (kind, due_ms), jobs in self._moments.items():
            timer = self._timers.add(due_ms, kind, [job.id for job in jobs])
            for job in jobs:
                if kind in FIELDS:
                    setattr(job.extra, FIELDS[kind], timer)
                else:
                    job.timer = timer
        tables = self._state.tables
        for key, request in tables.requests.items():
            self._timers.expire_key(REQUEST + key, request.expires_ms)
        for key, unique in tables.uniques.items():
            if unique.expires_ms:
                self._timers.expire_key(UNIQUE + key, unique.expires_ms)
        for key, expires_ms in tables.expiries():
            self._timers.expire_key(key, expires_ms)
