"""Builds a new state from a snapshot, section by section.

Timers are created last, when all rows exist. The loader refuses any inconsistency, because a
replica that diverges is worse than a node that does not start.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice
from operator import lt
from typing import Any

from cluster.machine.jobs import lifecycle
from cluster.machine.jobs.keys.unique import REQUEST, UNIQUE, KeyRecord, UniqueRecord
from cluster.machine.jobs.storage.columns import Column, JobColumns, at, job_extra, job_rows, spread
from cluster.machine.levels import REPAIRS, refusal
from cluster.machine.model import JobSpec
from cluster.machine.schedules.snapshot import schedule_row
from cluster.machine.schedules.snapshot_entries import ScheduleEntry
from cluster.machine.snapshot.blocks import block_of, bound
from cluster.machine.snapshot.format import (
    FORMAT,
    SECTIONS,
    BlockEntry,
    Header,
    RequestEntry,
    UniqueEntry,
)
from cluster.machine.state import State
from cluster.machine.tables import Job, JobTable, QueueRow, SpecRow
from cluster.machine.time.wheel import (
    BACKFILL,
    BLOCK_DUE,
    DEADLINE,
    DUE,
    EXPIRE,
    OVERDUE,
    SCHEDULE,
    STOP,
)

LIVE_STATES = frozenset(state for state in lifecycle.STATUS if not lifecycle.is_finished(state))


class Loader:
    """Loads one snapshot. Call `take` for every section in order, and then `finish`. Both raise
    ValueError for invalid data, and `take` may also raise KeyError, IndexError, TypeError or
    OverflowError."""

    def __init__(self, highest_level: int) -> None:
        self._highest_level = highest_level
        self._state = State()
        self.functions = self._state.tables.functions
        self._specs: list[SpecRow] = []
        self._waiting: dict[int, dict[int, list[Any]]] = {
            kind: {} for kind in (BLOCK_DUE, DUE, OVERDUE, EXPIRE, DEADLINE, STOP)
        }
        self._section = -1
        self._last_id = self._last_row_id = 0
        self._take: dict[str, Callable[[Any], None]] = {
            "header": self._header,
            "queues": self._queues,
            "specs": self._intern,
            "blocks": self._blocks,
            "jobs": self._jobs,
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
            raise ValueError("it is out of order")
        if self._section < 0 and section != "header":
            raise ValueError("the header must come first")
        self._section = position
        self._take[section](body)

    def finish(self) -> State:
        """Validate the loaded state, rebuild its counts and timers, and return it."""
        if self._section != len(SECTIONS) - 1:
            raise ValueError("snapshot ends early")
        self._check_jobs()
        self._find_running()
        self._state.tables.job_keys.count(self._state.tables)
        self._state.tables.stopping.count(self._state.tables)
        self._state.tables.dead.loaded()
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
            raise ValueError(f"format {header.format} is not {FORMAT}")
        if too_new := refusal(header.level, self._highest_level):
            raise ValueError(too_new)
        if header.now_ms < 0:
            raise ValueError(f"its time is {header.now_ms}")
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

    def _blocks(self, entries: list[BlockEntry]) -> None:
        state = self._state
        table = state.tables.jobs
        for entry in entries:
            block = block_of(entry, at(self._specs, entry.spec), state.next_job_id)
            if entry.id <= self._last_id:
                raise ValueError("it has blocks that overlap")
            self._last_id = block.end - 1
            table.add_block(block)
            block.kind.jobs += block.live
            state.tables.count_kind(block.kind, block.state, block.live)
            bound(block, entry, state.timers)
            if block.state == lifecycle.SCHEDULED:
                self._wait(BLOCK_DUE, block.run_at_ms).append(block.id)

    def _jobs(self, columns: JobColumns) -> None:
        table = self._state.tables.jobs
        expected = len(table) + len(columns.ids)
        kinds = self._kinds(columns.specs, len(columns.ids))
        rows = job_rows(columns, kinds)
        self._put(columns, rows)
        if len(table) != expected or max(columns.ids, default=0) >= self._state.next_job_id:
            raise ValueError("it has a job twice or one that was never created")
        self._count(columns)
        self._wait_columns(columns)
        self._add_extras(columns, rows)

    def _kinds(self, specs: Column, count: int) -> Iterable[SpecRow]:
        if isinstance(specs, int):
            return [at(self._specs, specs)] * count
        if min(specs, default=0) < 0:
            raise ValueError("it has a job without a spec")
        return list(map(self._specs.__getitem__, specs))

    def _put(self, columns: JobColumns, rows: list[Job]) -> None:
        """Insert job rows. Their ids must ascend, unless they belong to the unordered table
        `apart`."""
        ids, table = columns.ids, self._state.tables.jobs
        if columns.apart:
            table.apart.put_all(ids, rows)
        elif ids[0] > self._last_row_id and all(map(lt, ids, islice(ids, 1, None))):
            self._last_row_id = ids[-1]
            table.rows.put_all(ids, rows)
        else:
            raise ValueError("it has jobs out of order")

    def _count(self, columns: JobColumns) -> None:
        """Add the rows to the counts of their specs and queues."""
        count, specs, states = len(columns.ids), columns.specs, columns.states
        moments: Iterable[tuple[tuple[int, int], int]]
        if isinstance(specs, int) and isinstance(states, int):
            moments = [((specs, states), count)]
        else:
            pairs = zip(spread(specs, count), spread(states, count), strict=False)
            moments = Counter(pairs).items()
        for (spec, state), jobs in moments:
            if state not in LIVE_STATES:
                raise ValueError(f"it has live jobs in state {state}")
            kind = self._specs[spec]
            kind.jobs += jobs
            self._state.tables.count_kind(kind, state, jobs)

    def _wait_columns(self, columns: JobColumns) -> None:
        timers, states, ids = columns.timers, columns.states, columns.ids
        if isinstance(timers, int) and isinstance(states, int):
            if timers:
                self._wait(_timer_kind(states), timers).extend(ids)
            return
        count = len(ids)
        overdue, due = self._waiting[OVERDUE], self._waiting[DUE]
        for job_id, due_ms, state in zip(
            ids, spread(timers, count), spread(states, count), strict=False
        ):
            if due_ms:
                moments = overdue if state == lifecycle.RUNNING else due
                members = moments.get(due_ms)
                if members is None:
                    moments[due_ms] = [job_id]
                else:
                    members.append(job_id)

    def _wait(self, kind: int, due_ms: int) -> list[Any]:
        return self._waiting[kind].setdefault(due_ms, [])

    def _add_extras(self, columns: JobColumns, rows: list[Job]) -> None:
        for position, extra in zip(columns.extra_at, columns.extras, strict=True):
            job = at(rows, position)
            job.extra = job_extra(extra)
            if extra.expire_timer:
                self._wait(EXPIRE, extra.expires_at_ms).append(job.id)
            if extra.deadline_timer:
                self._wait(DEADLINE, extra.deadline_ms).append(job.id)
            if extra.stop_by_ms:
                self._wait(STOP, extra.stop_by_ms).append(job.id)
            if extra.schedule_id:
                self._state.tables.add_run(extra.schedule_id, job.id)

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
                    raise ValueError(f"snapshot: worker {worker.id} holds no such job: {job_id}")
                worker.running[job_id] = job.attempt
                held += 1
        if held != sum(queue.running for queue in tables.queues.values()):
            raise ValueError("snapshot has running jobs that no worker holds")

    def _check_jobs(self) -> None:
        """Check that no job has two rows, or both a row and a place in a block."""
        jobs = self._state.tables.jobs
        if not jobs.rows.is_disjoint(jobs.apart):
            raise ValueError("snapshot has a job twice")
        for ids in (list(jobs.rows), sorted(jobs.apart)):
            for block in jobs.blocks.values():
                inside = ids[bisect_left(ids, block.id) : bisect_left(ids, block.end)]
                if any(map(block.holds, inside)):
                    raise ValueError("snapshot has a row of a job in a block")

    def _arm_timers(self) -> None:
        """Create all timers. Their order does not matter, because due timers are sorted before they
        fire."""
        tables, add = self._state.tables, self._state.timers.add
        jobs = tables.jobs
        for key, expires_ms in tables.expiries():
            self._state.timers.expire_key(key, expires_ms)
        for kind in (DUE, OVERDUE):
            for due_ms, members in self._waiting[kind].items():
                timer = add(due_ms, kind, members)
                for job_id in members:
                    _row(jobs, job_id).timer = timer
        for due_ms, members in self._waiting[BLOCK_DUE].items():
            timer = add(due_ms, BLOCK_DUE, members)
            for block_id in members:
                jobs.blocks[block_id].timer = timer
        for kind, field in (
            (EXPIRE, "expire_timer"), (DEADLINE, "deadline_timer"), (STOP, "stop_timer")
        ):  # fmt: skip
            for due_ms, members in self._waiting[kind].items():
                timer = add(due_ms, kind, members)
                for job_id in members:
                    setattr(_row(jobs, job_id).extra, field, timer)


def _row(jobs: JobTable, job_id: int) -> Job:
    row = jobs.row(job_id)
    if row is None:
        raise KeyError(job_id)
    return row


def _timer_kind(state: int) -> int:
    return OVERDUE if state == lifecycle.RUNNING else DUE
