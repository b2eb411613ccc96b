"""Builds a new state from a snapshot, section by section.

Timers are created last, when all rows exist. The loader refuses any inconsistency, because a
replica that diverges is worse than a node that does not start.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from cluster.machine.feature_level_support import REPAIRS, refusal
from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.keys.unique_and_idempotency_keys import (
    REQUEST,
    UNIQUE,
    KeyRecord,
    UniqueRecord,
)
from cluster.machine.jobs.storage.snapshot import JobLoader
from cluster.machine.schedules.snapshot_conversion import schedule_row
from cluster.machine.schedules.snapshot_format import ScheduleEntry
from cluster.machine.shared_value_types import JobSpec
from cluster.machine.snapshot.format import (
    FORMAT,
    SECTIONS,
    Header,
    RequestEntry,
    UniqueEntry,
)
from cluster.machine.state import State
from cluster.machine.tables import QueueRow, SpecRow
from cluster.machine.time.replicated_timers import (
    BACKFILL,
    SCHEDULE,
)


class Loader:
    """Loads one snapshot. Call `take` for every section in order, and then `finish`. Both raise
    ValueError for invalid data, and `take` may also raise KeyError, IndexError, TypeError or
    OverflowError."""

    def __init__(self, highest_level: int) -> None:
        self._highest_level = highest_level
        self._state = State()
        self.functions = self._state.tables.functions
        self._specs: list[SpecRow] = []
        self._jobs = JobLoader(self._state, self._specs)
        self._section = -1
        self._take: dict[str, Callable[[Any], None]] = {
            "header": self._header,
            "queues": self._queues,
            "specs": self._intern,
            **self._jobs.sections,
            "schedules": self._schedules,
            "requests": self._requests,
            "uniques": self._uniques,
            **{name: table.load for name, table in self._state.tables.standalone.items()},
            "end": self._end,
        }

    def take(self, section: str, body: Any) -> None:
        position = SECTIONS.index(section)
        once = section in {"header", "end"}
        if position < self._section or (once and position == self._section):
            raise ValueError("the snapshot's section is out of order")
        if self._section < 0 and section != "header":
            raise ValueError("the snapshot's header must come first")
        self._section = position
        self._take[section](body)

    def finish(self) -> State:
        """Validate the loaded state, rebuild its counts and timers, and return it."""
        if self._section != len(SECTIONS) - 1:
            raise ValueError("snapshot ends early")
        self._jobs.check()
        self._find_running()
        self._state.tables.job_keys.count(self._state.tables)
        self._state.tables.stopping.count(self._state.tables)
        self._state.tables.dead.loaded()
        for schedule_id, workflow_id in self._state.tables.workflows.scheduled():
            self._state.tables.add_run(schedule_id, workflow_id)
        self._state.tables.count_tenants()
        if self._state.level >= REPAIRS:
            self._state.tables.load_idle_queues()
        try:
            self._arm_timers()
        except (KeyError, OverflowError) as error:
            raise ValueError(
                f"snapshot has a timer for a row that does not exist: {error!r}"
            ) from error
        return self._state

    def _header(self, header: Header) -> None:
        if header.format != FORMAT:
            raise ValueError(
                f"the snapshot has format {header.format}, but this release reads format {FORMAT}"
            )
        if too_new := refusal(header.level, self._highest_level):
            raise ValueError(too_new)
        if header.now_ms < 0:
            raise ValueError(f"the snapshot's time is {header.now_ms}, but it must not be negative")
        state = self._state
        state.now_ms, state.epoch, state.digest = header.now_ms, header.epoch, header.digest
        state.next_job_id = header.next_job_id
        state.next_worker_id = header.next_worker_id
        state.next_schedule_id = header.next_schedule_id
        state.totals = header.totals
        state.releases, state.missed = header.releases, header.missed
        state.level = header.level
        state.awaits_life = header.awaits_life
        state.counts_from, state.first_own_id = header.counts_from, header.first_own_id
        state.setbacks, state.leaps = header.setbacks, header.leaps
        state.version_gone = header.version_gone
        state.attempts_from = header.attempts_from or header.counts_from
        state.tokens_from, state.next_token = header.tokens_from, header.next_token
        state.timers.wheel.advance(state.now_ms)  # still empty, and costly to recreate

    def _queues(self, names: list[str]) -> None:
        for name in names:
            self._state.tables.queues[name] = QueueRow(name)

    def _intern(self, specs: list[JobSpec]) -> None:
        self._specs.extend(map(self._state.tables.intern, specs))

    def _schedules(self, entries: list[ScheduleEntry]) -> None:
        state, add = self._state, self._state.timers.add
        for entry in entries:
            row = schedule_row(entry)
            state.tables.schedules[row.id] = row
            for name in row.plan.calendars:
                state.tables.calendars[name].users[row.id] = None
            if entry.timer:
                row.timer = add(row.next_fire_ms, SCHEDULE, [row.id])
            elif row.next_fire_ms:
                state.due_schedules[row.id] = None
            if entry.astray:
                state.astray[row.id] = None
            for backfill in row.waiting.backfills.values() if row.waiting is not None else ():
                if backfill.next_ms:
                    backfill.timer = add(backfill.next_ms, BACKFILL, [row.id])

    def _requests(self, entries: list[RequestEntry]) -> None:
        for r in entries:
            self._state.tables.requests[r.key] = KeyRecord(
                r.fingerprint, r.first, r.count, r.ids, r.expires_ms
            )
            self._state.timers.expire_key(REQUEST + r.key, r.expires_ms)

    def _uniques(self, entries: list[UniqueEntry]) -> None:
        for u in entries:
            self._state.tables.uniques[u.key] = UniqueRecord(
                u.job_id, u.expires_ms, u.end, u.results
            )
            if u.expires_ms:
                self._state.timers.expire_key(UNIQUE + u.key, u.expires_ms)

    def _end(self, version: int) -> None:
        pass

    def _find_running(self) -> None:
        """Fill in each worker's attempt numbers from the job rows, and check that both sides
        agree."""
        tables = self._state.tables
        held = 0
        for worker in tables.workers.values():
            for job_id in worker.running:
                job = tables.jobs.row(job_id)
                if job is None or job.state != lifecycle.RUNNING or job.worker_id != worker.id:
                    raise ValueError(
                        f"in the snapshot, worker {worker.id} holds job {job_id}, which is not "
                        "running on that worker"
                    )
                worker.running[job_id] = job.attempt
                held += 1
        if held != sum(queue.running for queue in tables.queues.values()):
            raise ValueError("snapshot has running jobs that no worker holds")

    def _arm_timers(self) -> None:
        """Create all timers. Their order does not matter, because due timers are sorted before they
        fire."""
        for key, expires_ms in self._state.tables.expiries():
            self._state.timers.expire_key(key, expires_ms)
        self._jobs.arm_timers()
