"""A leader duty that detects lost workers and attempts that have passed their timeout.

Heartbeats stay in memory, and only their consequences are proposed. A new leader gives every
registered worker one full TTL to reconnect, and more while other workers keep returning, so a
failover kills no running job. A leader that nobody can reach blames no worker (see `OwnReach`).
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import cache
from itertools import islice
from typing import Any

from cluster.actors.actor import Actor
from cluster.actors.errors import NotLeader, OutcomeUnknown, Overloaded
from cluster.actors.health.own_reach import OwnReach
from cluster.actors.proposals.proposer import Proposer
from cluster.actors.time_slicing import TimeSlicer
from cluster.actors.workers.connection_types import AttemptError
from cluster.actors.workers.long_polls import PollSink
from cluster.actors.workers.registry import WorkerRegistry
from cluster.actors.workers.session import Session
from cluster.clock import Clock
from cluster.machine.effects import Effects
from cluster.machine.reducers.schedules.overlap import STOP_GRACE_MS
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.time.replicated_timers import OVERDUE_GRACE_MS
from cluster.machine.tables import Job
from cluster.raft_state import RaftState

log = logging.getLogger("quorate.detector")

CHECK_S = 0.25
STALL_MS = 1_000  # If a round is later than this, the leader stalled, and workers are not blamed.
TAKEOVER_MS = 1_000  # A new leader may register workers for this long before its duties run.
STALLS_REMEMBERED = 100
LOSSES_PER_BATCH = 200  # Lost workers per batch of proposals.
OVERDUE_MAX = 500  # Overdue attempts per batch of proposals.
DEFERRED_MAX_MS = 900_000  # An overdue attempt that keeps running is failed after this time anyway.
NAMED_MAX = 20  # The most lost workers or jobs that one round names in the log.


WHEEL_SLOT_MS = 10


class FailureDetector(Actor):
    """The actor that removes lost workers and fails overdue attempts."""

    name = "detector"

    def __init__(
        self,
        raft: RaftState,
        proposer: Proposer,
        registry: WorkerRegistry,
        clock: Clock,
        ttl_ms: int,
        return_ms: int = 0,
        own_reach: OwnReach | None = None,
    ) -> None:
        super().__init__()
        self._raft = raft
        self._proposer = proposer
        self._applied_index = 0
        # The latest stalls of this process or its log: (start, end) in epoch milliseconds.
        self._stalls: deque[tuple[int, int]] = deque(maxlen=STALLS_REMEMBERED)
        self._stalled_rounds = 0  # in a row, in which commands waited and no entry was applied
        self._registry = registry
        self._clock = clock
        self._ttl_ms = ttl_ms
        self._return_ms = return_ms
        self._own_reach = own_reach
        self._round_ms = 0
        self._started_ms = 0
        self._liveness_timers = LivenessTimers(0)
        # The attempts to fail, each with the worker that must be notified afterwards.
        self._overdue: dict[tuple[int, int], int] = {}
        # Overdue attempts that may still be running: (since when, worker id).
        self._deferred: dict[tuple[int, int], tuple[int, int]] = {}
        # Attempts of cancelled jobs, with the time at which their workers were asked to stop them.
        self._stopping: dict[tuple[int, int], int] = {}
        raft.on_effects(self._on_effects, "jobs_overdue", "jobs_stopping")
        registry.on_liveness_deadline(self._schedule_check)

    async def on_start(self) -> None:
        self._started_ms = self._clock.monotonic_ms()
        self._round_ms = self._started_ms
        self._liveness_timers = LivenessTimers(self._round_ms)
        self._overdue.clear()
        self._deferred.clear()
        self._stopping.clear()
        self._start_stop_grace(self._raft.state.tables.stopping.by_job)
        for session in self._registry.sessions.values():
            session.check_slot = None
            self._schedule_check(session)
        self._round()
        await self._adopt_workers(are_inherited=True)
        await self._find_overdue()

    async def _adopt_workers(self, *, are_inherited: bool = False) -> None:
        """Give each registered worker without a session one TTL to connect. These are the previous
        leader's workers, and workers that disconnected while their registration was being
        committed."""
        workers = self._raft.state.tables.workers
        if len(self._registry.sessions) >= len(workers):
            return
        slicer = TimeSlicer(self._clock, is_urgent=True)
        for worker_id in list(workers):
            if worker_id in workers and worker_id not in self._registry.sessions:
                session = Session(worker_id, None, self._clock.monotonic_ms(), self._ttl_ms)
                session.is_inherited = are_inherited
                self._registry.add(session)
            await slicer.step()

    async def _find_overdue(self) -> None:
        """Find attempts whose timer fired, but which the previous leader did not get to fail."""
        tables = self._raft.state.tables
        slicer = TimeSlicer(self._clock, is_urgent=True)
        for worker_id in list(tables.workers):
            worker = tables.workers.get(worker_id)
            for job_id in list(worker.running) if worker is not None else ():
                job = tables.jobs.row(job_id)
                if job is not None and job.state == lifecycle.RUNNING and job.timer is None:
                    self._overdue[job_id, job.attempt] = job.worker_id
                await slicer.step()
        self.tell("check")

    def _round(self) -> None:
        now_ms = self._clock.monotonic_ms()
        late_ms = now_ms - self._round_ms - round(CHECK_S * 1000)
        self._round_ms = now_ms
        if late_ms > STALL_MS:
            self._extend_deadlines(late_ms)
        elif self._are_commits_stalled():
            self._extend_deadlines(late_ms + round(CHECK_S * 1000))
        self._registry.returning.check_load(len(self._registry.sessions))
        self.tell("check")
        self._call_in(CHECK_S, self._round)

    def _are_commits_stalled(self) -> bool:
        """Return whether commands have waited for STALL_MS, and no entry was applied since."""
        was_stalled = self._stalled_rounds * CHECK_S * 1000 >= STALL_MS
        previous_index, self._applied_index = self._applied_index, self._raft.applied_index
        if previous_index != self._applied_index or not (was_stalled or self._proposer.is_busy):
            self._stalled_rounds = 0
            return False
        self._stalled_rounds += 1
        if not self._proposer.is_busy:  # The proposals have timed out. This one shows the recovery.
            self._proposer.tick()
        return was_stalled

    def _extend_deadlines(self, late_ms: int) -> None:
        """Extend all deadlines after this process or its log stalled, because workers' messages are
        still unread or uncommitted."""
        end_ms = self._clock.now_ms()
        start_ms = end_ms - late_ms - 2 * STALL_MS  # A stall is noticed only after it has begun.
        if self._stalls and self._stalls[-1][1] >= start_ms:
            start_ms = self._stalls.pop()[0]
        self._stalls.append((start_ms, end_ms))
        self._registry.returning.note_stall(late_ms)
        for session in self._registry.sessions.values():
            session.seen_ms += late_ms
            session.disconnected_at_ms += late_ms
        for attempt in self._stopping:
            self._stopping[attempt] += late_ms

    def _on_effects(self, effects: Effects, index: int) -> None:
        if effects.jobs_overdue:
            self.end(effects.jobs_overdue)
        if effects.jobs_stopping and self._active:
            self._start_stop_grace(job_id for _, job_id, _ in effects.jobs_stopping)

    def _start_stop_grace(self, job_ids: Iterable[int]) -> None:
        """Start the grace period of cancelled jobs. They keep their slots and limits until their
        workers confirm the stop or this period ends."""
        rows, now_ms = self._raft.state.tables.stopping.by_job, self._clock.monotonic_ms()
        for row in filter(None, map(rows.get, job_ids)):
            self._stopping.setdefault((row.letter.job.id, row.letter.job.attempt), now_ms)

    def end(self, attempts: Iterable[tuple[int, int]]) -> None:
        """Fail these `(job id, attempt)` pairs, whose end no worker will report."""
        if self._active:
            for attempt in attempts:
                job = self._running_job(attempt)
                self._overdue.setdefault(attempt, job.worker_id if job is not None else 0)
            self.tell("check")

    async def receive(self, message: Any) -> None:
        await self._check_sessions()
        self._expire_stop_requests()
        await self._end_overdue()

    async def _all_committed(self, proposals: Iterable[Awaitable[object]]) -> bool:
        """Await the proposals, and return False if any was rejected or has an unknown outcome. The
        next round, or the next leader, tries again."""
        committed = True
        for result in await asyncio.gather(*proposals, return_exceptions=True):
            if isinstance(result, NotLeader | OutcomeUnknown | Overloaded):
                committed = False
            elif isinstance(result, BaseException):
                raise result
        return committed

    # -- workers ---------------------------------------------------------------------------------

    def _schedule_check(self, session: Session) -> None:
        """Schedule a liveness check for the time at which the worker would count as lost."""
        if self._active:
            is_disconnected = session.sink is None
            due_ms = session.disconnected_at_ms if is_disconnected else session.seen_ms
            self._liveness_timers.schedule(
                session, due_ms + (self._grace_ms(session) if is_disconnected else self._ttl_ms)
            )

    def _grace_ms(self, session: Session) -> int:
        """Return how long the worker may stay disconnected."""
        if session.has_exited:
            return session.grace_ms
        grace_ms = self._return_ms if session.is_awaited else session.grace_ms
        if session.is_indirect:  # The proxy may have closed the connection, and not the worker.
            grace_ms = max(grace_ms, self._ttl_ms)
        return max(grace_ms, self._registry.returning.grace_ms(session, self._ttl_ms))

    async def _check_sessions(self) -> None:
        await self._adopt_workers()
        now_ms = self._clock.monotonic_ms()
        lost = []
        hears_workers = cache(lambda: self._hears_workers(now_ms))
        for session in self._liveness_timers.due(now_ms):
            if not self._is_current(session):
                continue
            if not self._why_lost(session, now_ms):
                self._schedule_check(session)
            elif self._is_excused(session, hears_workers):
                self._liveness_timers.schedule(session, now_ms)  # for the next round
            else:
                lost.append(session)
                # Check again in case the removal is not committed.
                self._liveness_timers.schedule(session, now_ms + STALL_MS)
        if len(lost) > NAMED_MAX:
            log.warning("%d workers were lost at the same time", len(lost))
        for first in range(0, len(lost), LOSSES_PER_BATCH):
            await self._remove_lost(lost[first : first + LOSSES_PER_BATCH], len(lost) <= NAMED_MAX)

    def _is_excused(self, session: Session, hears_workers: Callable[[], bool]) -> bool:
        """Return whether the worker may be silent because it cannot reach this leader."""
        if self._own_reach is None or session.has_exited:
            return False
        since_ms = session.disconnected_at_ms if session.sink is None else session.seen_ms
        return self._own_reach.excuses(since_ms, self._ttl_ms, hears_workers)

    def _hears_workers(self, now_ms: int) -> bool:
        sessions = self._registry.sessions.values()
        return any(
            each.sink is not None and now_ms - each.seen_ms < self._ttl_ms for each in sessions
        )

    def _is_current(self, session: Session) -> bool:
        return self._registry.sessions.get(session.worker_id) is session

    async def _remove_lost(self, sessions: Sequence[Session], log_each: bool) -> None:
        """Remove the lost workers that have not come back or left since."""
        now_ms, losses = self._clock.monotonic_ms(), list[Awaitable[object]]()
        for session in sessions:
            reason = self._why_lost(session, now_ms)
            if not reason or not self._is_current(session):
                continue
            if log_each:
                log.warning("worker w%d is lost: %s", session.worker_id, reason)
            if isinstance(session.sink, PollSink) and (unsent := session.sink.jobs):
                ids, attempts = [job.job_id for job in unsent], [job.attempt for job in unsent]
                session.sink.jobs = []
                losses.append(self._registry.release(session.worker_id, ids, attempts))
            silent_ms = self._silent_ms(session, now_ms)
            losses.append(self._registry.remove_lost(session.worker_id, reason, silent_ms))
        await self._all_committed(losses)

    def _silent_ms(self, session: Session, now_ms: int) -> int:
        """Return how long a lost worker has been silent, or 0 if it has exited or disconnected."""
        if session.has_exited:
            return 0
        if session.is_inherited:
            # Only the previous leader knew its last heartbeat, which was up to one TTL old.
            return now_ms - self._started_ms + TAKEOVER_MS + self._ttl_ms
        silent_before_closing_ms = session.disconnected_at_ms - session.seen_ms
        went_silent = session.sink is not None or silent_before_closing_ms >= self._ttl_ms
        return now_ms - session.seen_ms if went_silent else 0

    def _why_lost(self, session: Session, now_ms: int) -> str:
        """Return why this worker counts as lost, or an empty string if it does not."""
        if session.sink is None:
            gone_ms = now_ms - session.disconnected_at_ms
            return f"connection lost for {gone_ms} ms" if gone_ms >= self._grace_ms(session) else ""
        silent_ms = now_ms - session.seen_ms
        return f"no heartbeat for {silent_ms} ms" if silent_ms >= self._ttl_ms else ""

    # -- attempts --------------------------------------------------------------------------------

    def _expire_stop_requests(self) -> None:
        """Mark cancelled attempts as overdue when their grace period ends. `_stopping` is ordered
        oldest first."""
        asked_by_ms = self._clock.monotonic_ms() - STOP_GRACE_MS
        while self._stopping:
            attempt, since_ms = next(iter(self._stopping.items()))
            job = self._running_job(attempt)
            if job is not None and since_ms > asked_by_ms:
                return
            del self._stopping[attempt]
            if job is not None:
                self._overdue.setdefault(attempt, job.worker_id)

    def _defer_still_running(self) -> None:
        """Delay failing overdue attempts that may still be running, so that a retry does not run at
        the same time. Their workers stop them and report it."""
        now_ms, newly_deferred = self._clock.monotonic_ms(), list[int]()
        for attempt in [*self._overdue, *self._deferred]:
            job = self._running_job(attempt)
            deferred = self._deferred.pop(attempt, None)
            since_ms, worker_id = deferred or (now_ms, self._overdue.get(attempt, 0))
            if (
                job is None
                or now_ms - since_ms >= DEFERRED_MAX_MS
                or not (
                    (may_still_run := self._registry.may_still_run(job))
                    or (now_ms - since_ms < OVERDUE_GRACE_MS and self._is_at_deadline(job))
                    or self._is_delayed_in_transit(job)
                )
            ):
                self._overdue.setdefault(attempt, worker_id)
            else:
                if self._overdue.pop(attempt, None) is not None and may_still_run:
                    newly_deferred.append(job.id)
                self._deferred[attempt] = since_ms, worker_id
        if newly_deferred:
            named = ", ".join(map(str, newly_deferred[:NAMED_MAX]))
            log.warning(
                "%d jobs may still be running after their timeout, so their retries wait for "
                "their workers to stop them: %s",
                len(newly_deferred),
                named,
            )

    def _is_delayed_in_transit(self, job: Job) -> bool:
        """Return whether the attempt only seems overdue. Its timer counts from the proposal of its
        assignment, but its timeout counts from the delivery. A stall delays both the delivery and
        the commit of the result, and a polling worker may fetch the job late."""
        now_ms, timeout_ms, extra = self._now_ms(), job.spec_row.spec.timeout_ms, job.extra
        is_ending = extra is not None and (extra.stop_by_ms or 0 < extra.deadline_ms <= now_ms)
        if job.state != lifecycle.RUNNING or is_ending:
            return False
        for start_ms, end_ms in reversed(self._stalls):
            if end_ms < job.started_ms:
                break
            left_ms = timeout_ms if start_ms <= job.started_ms else 0
            if now_ms < end_ms + left_ms + OVERDUE_GRACE_MS:
                return True
        session = self._registry.sessions.get(job.worker_id)
        if session is None or not isinstance(session.sink, PollSink):
            return False
        needed_at_ms = self._clock.monotonic_ms() - timeout_ms - OVERDUE_GRACE_MS
        return session.sink.may_lack((job.id, job.attempt), needed_at_ms)

    def _is_at_deadline(self, job: Job) -> bool:
        """Return whether the job has passed its deadline on a connected worker, which is about to
        report that. Unlike the timer for timeouts, the deadline includes no grace period."""
        deadline_ms = job.extra.deadline_ms if job.extra is not None else 0
        return 0 < deadline_ms <= self._now_ms() and self._registry.is_connected(job.worker_id)

    def _now_ms(self) -> int:
        return max(self._clock.now_ms(), self._raft.state.now_ms)

    def _running_job(self, attempt: tuple[int, int]) -> Job | None:
        tables = self._raft.state.tables
        job, stopping = tables.jobs.get(attempt[0]), tables.stopping.by_job.get(attempt[0])
        if stopping is not None:
            job = stopping.letter.job
        elif job is None or job.state != lifecycle.RUNNING:
            return None
        return job if job is not None and job.attempt == attempt[1] else None

    async def _end_overdue(self) -> None:
        self._defer_still_running()
        while attempts := list(islice(self._overdue, OVERDUE_MAX)):
            errors: dict[int, list[AttemptError]] = {}
            for job_id, attempt in attempts:
                job = self._running_job((job_id, attempt))
                if job is not None:
                    self._overdue[job_id, attempt] = job.worker_id
                    errors.setdefault(job.worker_id, []).append(self._overdue_error(job))
            proposals = (
                self._registry.fail(worker_id, worker_errors)
                for worker_id, worker_errors in errors.items()
            )
            if not await self._all_committed(proposals):
                return
            # Cancel only after the commit. A worker that registers before then still owns the
            # attempt.
            for ended in attempts:
                self._cancel(self._overdue.pop(ended), ended)

    def _cancel(self, worker_id: int, attempt: tuple[int, int]) -> None:
        session = self._registry.sessions.get(worker_id)
        if session is not None and session.sink is not None:
            session.sink.send_cancel([attempt])

    def _overdue_error(self, job: Job) -> AttemptError:
        if job.state == lifecycle.CANCELLED:
            return AttemptError(
                job.id,
                job.attempt,
                "cancelled",
                "the worker did not confirm the cancellation in time",
                retryable=False,
            )
        if job.extra is not None and 0 < job.extra.deadline_ms <= self._now_ms():
            return AttemptError(
                job.id, job.attempt, "timeout", "total_timeout_seconds passed", retryable=False
            )
        timeout_s = job.spec_row.spec.timeout_ms / 1000
        return AttemptError(
            job.id,
            job.attempt,
            "timeout",
            f"the worker reported no result within timeout_seconds={timeout_s:g} plus a "
            f"grace period of {OVERDUE_GRACE_MS} ms",
        )


class LivenessTimers:
    """A timer wheel for workers' liveness checks, so that the leader need not scan all workers.

    Each session is in the slot for the monotonic time at which it would count as lost. A heartbeat
    does not move the session. When the slot is due, a session that is still alive moves to a later
    slot. So a session costs one check per timeout period, however often it sends heartbeats.
    """

    def __init__(self, now_ms: int) -> None:
        self._next_slot = now_ms // WHEEL_SLOT_MS
        self._slots: dict[int, list[Session]] = {}

    def schedule(self, session: Session, due_ms: int) -> None:
        """Schedule a check at or just after `due_ms`, unless an earlier check is scheduled."""
        slot = max(-(-due_ms // WHEEL_SLOT_MS), self._next_slot)
        if session.check_slot is not None and self._next_slot <= session.check_slot <= slot:
            return
        session.check_slot = slot
        self._slots.setdefault(slot, []).append(session)

    def due(self, now_ms: int) -> list[Session]:
        """Remove and return the sessions whose check is due."""
        found = []
        last = now_ms // WHEEL_SLOT_MS
        while self._next_slot <= last:
            for session in self._slots.pop(self._next_slot, ()):
                if (
                    session.check_slot == self._next_slot
                ):  # Otherwise it has moved to an earlier slot.
                    session.check_slot = None
                    found.append(session)
            self._next_slot += 1
        return found
