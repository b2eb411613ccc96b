"""Serves workers that fetch jobs by long polling instead of over a WebSocket.

A poll grants credit while it waits, and withdraws the credit when it ends. Jobs that are assigned
between polls wait in the sink for the next poll, and so do jobs that did not fit in a response.
Heartbeats release the jobs that have waited there for one TTL. Both polls and heartbeats keep a
worker alive.

A poll of a worker with the capability `waking` also ends when there is *news*: a wake-up, or a
reason to send a heartbeat. News is a hint that is handed out once. Heartbeats read the state.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import NamedTuple

from cluster.actors.dispatch.assignment_wire_format import AssignedJobs, UnreadAssignment, in_parts
from cluster.actors.errors import NotLeader
from cluster.actors.time_slicing import TimeSlicer
from cluster.actors.workers.connection_types import AttemptError
from cluster.actors.workers.registry import Attempts, WorkerRegistry, asked_to_stop
from cluster.actors.workers.session import Session
from cluster.clock import Clock
from cluster.machine.stored.workers.capability_labels import (
    ASSUMED_PYTHON,
    LACKS_ALL_REPORTS,
    UNDECLARED,
    WAKING_LABEL,
)
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.raft_state import RaftState
from quorate.wire.frames.from_node import Assignment

POLL_BYTES_MAX = 4 << 20  # limits the payloads and checkpoints in one response
DROPPED_TEXT = (
    "the worker was given this attempt, but neither reported its end nor listed it in its "
    "heartbeats: look for a refused report in the worker's log"
)


def is_stored_without_speaks(labels: Collection[str]) -> bool:
    """Return whether an earlier release registered this worker without knowing its capabilities."""
    return UNDECLARED in labels or ASSUMED_PYTHON in labels


class HeartbeatResponse(NamedTuple):
    """The response to a polling worker's heartbeat."""

    to_cancel: Attempts  # Attempts to stop without a report.
    stopping: Attempts  # Attempts to stop and report.
    drains: bool
    must_resend: bool  # A new leader asks the worker to resend its jobs' live output.
    woken: Attempts  # Attempts whose durable function has a wait that ended.


class PollResponse(NamedTuple):
    """The response to a poll."""

    jobs: list[Assignment]
    woken: Attempts
    heartbeat_now: bool


class PollSink:
    """Buffers the leader's messages until the worker fetches them. Times are monotonic
    milliseconds."""

    def __init__(self, *, takes_news: bool = False) -> None:
        self.takes_news = takes_news
        # If so, news does not end the poll for jobs, which would withdraw its credit each time.
        self.polls_for_news = False
        self._woken: set[tuple[int, int]] = set()
        self._heartbeat_now = False
        self.jobs: list[UnreadAssignment] = []
        # Limits a poll's credit after a full response. Otherwise a slow worker would leave the same
        # jobs behind at every poll, and they would fail for being released too often.
        self.credit_max = sys.maxsize
        self.fetched_ms: dict[tuple[int, int], int] = {}  # when each attempt was handed out
        self.listed: set[tuple[int, int]] = set()  # held attempts that the worker has ever listed
        # The attempts that the last heartbeat omitted, and since when they are missing.
        self.missing_ms: dict[tuple[int, int], int] = {}
        # Cancelled in the last heartbeat response. The worker does not report these.
        self.cancelled: Attempts = []
        self.withdrawn: Attempts = []  # stopped before they were fetched, and not released yet
        self.moved = False
        self._slots = 0  # 0 until the first `send_slots`
        # Whether the worker has yet to resend live output to this leader.
        self.is_new_leader = False
        # The worker may still run jobs that were taken from it, so it must not get them anew.
        self.needs_heartbeat = False
        self._arrived = asyncio.Event()

    def send_jobs(self, jobs: AssignedJobs) -> None:
        self.jobs += jobs.unread()
        self._arrived.set()

    def send_cancel(self, attempts: Attempts) -> None:
        """Drop the attempts that were not fetched yet. The worker learns of the others at its next
        heartbeat."""
        self.drop(attempts)
        self.ask_for_heartbeat()

    def drop(self, attempts: Attempts) -> None:
        cancelled = set(attempts)
        self.jobs = [job for job in self.jobs if (job.job_id, job.attempt) not in cancelled]

    def send_stop(self, attempts: Attempts) -> None:
        """Withdraw the attempts that were not fetched yet. The next heartbeat stops the others."""
        unfetched = {(job.job_id, job.attempt) for job in self.jobs}
        self.withdrawn += [attempt for attempt in attempts if attempt in unfetched]
        self.send_cancel(attempts)

    def send_woken(self, attempts: Attempts) -> None:
        if self.takes_news:
            self._woken.update(attempts)
            self._arrived.set()

    def send_slots(self, slots: int) -> None:
        """Ask for a heartbeat after a change, because its response carries the number."""
        if self._slots not in (0, slots):
            self.ask_for_heartbeat()
        self._slots = slots

    def send_drain(self) -> None:
        self.ask_for_heartbeat()

    def ask_for_heartbeat(self) -> None:
        if self.takes_news:
            self._heartbeat_now = True
            self._arrived.set()

    @property
    def has_news(self) -> bool:
        return self._heartbeat_now or bool(self._woken)

    def with_news(self, jobs: list[Assignment]) -> PollResponse:
        """Hand out the news, together with these jobs."""
        response = PollResponse(jobs, sorted(self._woken), self._heartbeat_now)
        self._woken.clear()
        self._heartbeat_now = False
        return response

    def note_activity(self) -> None:
        """Do nothing, because a polling worker has no connection that could time out."""

    def close_moved(self, leader_http: str | None) -> None:
        self.moved = True
        self._arrived.set()

    def fetch(self, maximum: int, now_ms: int) -> list[Assignment]:
        """Hand out up to `maximum` jobs, as far as they fit in one response."""
        wanted = self.jobs[:maximum]
        taken = [job.read() for job in next(in_parts(wanted, POLL_BYTES_MAX), [])]
        self.jobs = self.jobs[len(taken) :]
        is_full = len(taken) < len(wanted)
        self.credit_max = len(taken) if is_full else max(self.credit_max, 2 * len(taken))
        for job in taken:
            key = job.job_id, job.attempt
            self.fetched_ms[key] = now_ms
            self.missing_ms.pop(key, None)
        return taken

    def may_lack(self, attempt: tuple[int, int], at_ms: int) -> bool:
        """Return whether the worker may not have had the attempt at this time. Its heartbeats
        settle the attempts that it still lacks."""
        if attempt in self.missing_ms:
            return True
        if attempt in self.fetched_ms:
            return self.fetched_ms[attempt] > at_ms
        return any((job.job_id, job.attempt) == attempt for job in self.jobs)

    def known_to_worker(self, labels: Collection[str]) -> set[tuple[int, int]]:
        """Return the attempts that a worker with these labels may have run, even if it omits
        them."""
        if LACKS_ALL_REPORTS in labels or is_stored_without_speaks(labels):
            return self.listed.union(self.fetched_ms)
        return set()  # The worker has promised to report every attempt that it starts.

    def wake(self) -> None:
        """Wake the waiting poll, so that it checks its conditions again."""
        self._arrived.set()

    async def wait_for_wakeup(self, wait_s: float) -> None:
        """Wait until the sink is woken or `wait_s` has passed."""
        self._arrived.clear()
        try:
            async with asyncio.timeout(wait_s):
                await self._arrived.wait()
        except TimeoutError:
            return


class PollingWorkers:
    """Manages the sessions of polling workers through the registry. Methods raise KeyError for an
    unknown worker, and NotLeader on a follower."""

    def __init__(
        self, raft: RaftState, registry: WorkerRegistry, clock: Clock, ttl_ms: int
    ) -> None:
        self._raft = raft
        self._registry = registry
        self._clock = clock
        self._ttl_ms = ttl_ms

    async def register(
        self, spec: WorkerSpec, former_id: int = 0, running: Sequence[tuple[int, int]] = ()
    ) -> int:
        """Register a polling worker and return its new id. `running` has the attempts that it held
        when it was declared lost under `former_id`."""
        if former_id in self._raft.state.tables.workers:
            former_id = 0
        sink = PollSink(takes_news=WAKING_LABEL in spec.labels)
        sink.listed.update(running)
        worker_id, _ = await self._registry.register(
            spec, former_id, [*running], sink, reclaims=True
        )
        return worker_id

    async def poll(
        self,
        worker_id: int,
        maximum: int,
        wait_s: float,
        is_gone: Callable[[], bool] = lambda: False,
        until_fits: Callable[[int], Awaitable[None]] | None = None,
    ) -> PollResponse:
        """Return up to `maximum` jobs, and wait up to `wait_s` for a job or news. If `is_gone`
        reports that the client has disconnected, return no jobs. Call `wake` to have that
        checked at once. `until_fits` waits for the memory for a response of some bytes."""
        session, sink = self._session(worker_id)
        self._registry.note_alive(worker_id)
        if not maximum:
            return await self._poll_for_news(sink, wait_s, is_gone)
        if not sink.jobs and not session.draining:
            try:
                await self._wait(session, sink, min(maximum, sink.credit_max), wait_s, is_gone)
            finally:
                session.credit = 0
        if until_fits is not None:
            size = sum([job.size for job in sink.jobs[:maximum]])
            await until_fits(min(size, POLL_BYTES_MAX))
        if sink.moved:
            raise NotLeader(self._raft.leader_http)
        if is_gone():
            await self._release_unsent(worker_id, sink)
            return PollResponse([], [], False)
        session.seen_ms = self._clock.monotonic_ms()
        return sink.with_news(sink.fetch(maximum, session.seen_ms))

    async def _poll_for_news(
        self, sink: PollSink, wait_s: float, is_gone: Callable[[], bool]
    ) -> PollResponse:
        """Wait without touching the credit and the jobs, which belong to the other poll."""
        sink.polls_for_news = True
        loop = asyncio.get_running_loop()
        until = loop.time() + wait_s
        while loop.time() < until and not (sink.has_news or sink.moved or is_gone()):
            await sink.wait_for_wakeup(until - loop.time())
        if sink.moved:
            raise NotLeader(self._raft.leader_http)
        return PollResponse([], [], False) if is_gone() else sink.with_news([])

    def wake(self, worker_id: int) -> None:
        """Wake the worker's poll, so that it checks whether its client has disconnected."""
        session = self._registry.sessions.get(worker_id)
        if session is not None and isinstance(session.sink, PollSink):
            session.sink.wake()

    def possibly_started(self, worker_id: int) -> Attempts | None:
        """Return the attempts that the worker may have started, or None if it does not poll."""
        row = self._raft.state.tables.workers.get(worker_id)
        if row is None or row.spec.protocol != "poll":
            return None
        _, sink = self._session(worker_id)
        return [*sink.listed.union(sink.known_to_worker(row.spec.labels))]

    async def _release_unsent(self, worker_id: int, sink: PollSink) -> None:
        jobs, sink.jobs = sink.jobs, []
        if jobs:
            ids, attempts = [job.job_id for job in jobs], [job.attempt for job in jobs]
            await self._registry.release(worker_id, ids, attempts)

    async def _release_withdrawn(self, worker_id: int, sink: PollSink) -> None:
        """Release stopped attempts that the worker never fetched, and so will never report."""
        attempts, sink.withdrawn = sink.withdrawn, []
        if attempts:
            ids, numbers = [i for i, _ in attempts], [a for _, a in attempts]
            await self._registry.release(worker_id, ids, numbers)

    async def _wait(
        self,
        session: Session,
        sink: PollSink,
        maximum: int,
        wait_s: float,
        is_gone: Callable[[], bool],
    ) -> None:
        """Wait for jobs in short intervals, so that a long poll keeps the worker alive."""
        loop = asyncio.get_running_loop()
        until = loop.time() + wait_s
        interval_s = self._ttl_ms / 3000
        while not sink.jobs and not sink.moved and not is_gone():
            if sink.withdrawn:
                await self._release_withdrawn(session.worker_id, sink)
                continue
            left_s = until - loop.time()
            if left_s <= 0 or (sink.has_news and not sink.polls_for_news):
                return
            if not sink.needs_heartbeat:
                self._registry.grant(session.worker_id, maximum - session.credit)
            await sink.wait_for_wakeup(min(left_s, interval_s))
            session.seen_ms = self._clock.monotonic_ms()

    async def heartbeat(self, worker_id: int, running: Attempts) -> HeartbeatResponse:
        """Handle a heartbeat that lists the worker's `running` attempts. Attempts that are still
        not listed after one TTL are taken back."""
        session, sink = self._session(worker_id)
        self._registry.note_alive(worker_id)
        now_ms = session.seen_ms
        held = self._registry.held_attempts(worker_id)
        if stale := [(i, a) for i, a in running if held.get(i) != a]:
            await self._registry.reclaim(worker_id, worker_id, stale)
            held = self._registry.held_attempts(worker_id)
        if sink.needs_heartbeat:
            sink.needs_heartbeat = False
            sink.wake()
        await self._take_back_missing(worker_id, sink, held, set(running), now_ms)
        await self._release_cancelled(worker_id, sink, set(running))
        await self._release_withdrawn(worker_id, sink)
        row = self._raft.state.tables.workers.get(worker_id)
        cancelled = self._raft.state.tables.stopping.attempts_on_worker(worker_id)
        sink.cancelled = [(i, a) for i, a in running if cancelled.get(i) == a]
        functions = self._raft.state.tables.functions
        lost = [(i, a) for i, a in running if held.get(i) != a and not functions.is_suspended(i, a)]
        to_cancel = lost + sink.cancelled
        stop_requested, slicer = set[tuple[int, int]](), TimeSlicer(self._clock, is_urgent=True)
        for part in asked_to_stop(self._raft.state, worker_id):
            stop_requested.update(part)
            await slicer.step()
        stopping = [each for each in running if each in stop_requested and each[0] not in cancelled]
        must_resend, sink.is_new_leader = sink.is_new_leader, False
        # Repeat wake-ups for one TTL, because responses may be lost. After that the worker is lost
        # too.
        since_ms = self._raft.state.now_ms - self._ttl_ms
        woken = [(i, a) for i, a in running if functions.is_woken(i, since_ms)]
        return HeartbeatResponse(
            to_cancel, stopping, row is None or row.draining, must_resend, woken
        )

    async def _release_cancelled(
        self, worker_id: int, sink: PollSink, claimed: set[tuple[int, int]]
    ) -> None:
        """Release the cancelled attempts that the worker no longer lists as running."""
        ended = [attempt for attempt in sink.cancelled if attempt not in claimed]
        if ended:
            await self._registry.release(worker_id, [i for i, _ in ended], [a for _, a in ended])

    async def _take_back_missing(
        self,
        worker_id: int,
        sink: PollSink,
        held: dict[int, int],
        claimed: set[tuple[int, int]],
        now_ms: int,
    ) -> None:
        """Take back the attempts that the worker does not list. An attempt fails if the worker may
        have run it, unless the worker was told to cancel it."""
        sink.listed = (sink.listed | claimed) & held.items()
        fetched = sink.fetched_ms = {
            key: at_ms for key, at_ms in sink.fetched_ms.items() if held.get(key[0]) == key[1]
        }
        sink.missing_ms = {
            key: sink.missing_ms.get(key, fetched.get(key, now_ms))
            for key in held.items()
            if key not in claimed
        }
        missing = [key for key, at_ms in sink.missing_ms.items() if now_ms - at_ms >= self._ttl_ms]
        if not missing:
            return
        sink.drop(missing)
        labels = self._raft.state.tables.workers[worker_id].spec.labels
        may_have_run = sink.known_to_worker(labels).difference(sink.cancelled)
        dropped = dict(key for key in missing if key in may_have_run)
        if dropped:
            errors = [AttemptError(*key, "dropped", DROPPED_TEXT) for key in dropped.items()]
            await self._registry.fail(worker_id, errors)
        if unstarted := dict(key for key in missing if key[0] not in dropped):
            await self._registry.release(worker_id, [*unstarted], [*unstarted.values()])

    def _session(self, worker_id: int) -> tuple[Session, PollSink]:
        """Return the worker's session and sink, and recreate them after a failover."""
        if not self._raft.is_leader:
            raise NotLeader(self._raft.leader_http)
        row = self._raft.state.tables.workers.get(worker_id)
        if row is None or row.spec.protocol != "poll":
            raise KeyError(worker_id)
        session = self._registry.sessions.get(worker_id)
        if session is None:
            session = Session(worker_id, None, self._clock.monotonic_ms(), self._ttl_ms)
            self._registry.add(session)
        sink = session.sink
        if not isinstance(sink, PollSink):
            sink = PollSink(takes_news=WAKING_LABEL in row.spec.labels)
            sink.is_new_leader = True
            sink.needs_heartbeat = bool(row.running)
            sink.ask_for_heartbeat()
            self._registry.connect(session, sink)
        session.polls = True
        session.draining = row.draining
        return session, sink
