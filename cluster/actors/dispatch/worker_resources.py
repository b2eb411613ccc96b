"""Tracks the unused resources of workers, and reserves workers for large jobs.

Small jobs could fill every gap forever. So when a job with resources is about to overtake a larger
job that has waited for a minute, one worker is reserved for the larger job. Other jobs that need
resources may start there only if they will time out before the worker is free anyway (backfilling).
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import NamedTuple

from cluster.actors.dispatch.available_worker_index import DispatchPool
from cluster.actors.dispatch.queues.claims import IDLE_MAX_MS
from cluster.actors.dispatch.queues.lanes import Line
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.workers.completion_merging import CompletionReport
from cluster.actors.workers.registry import WorkerRegistry
from cluster.actors.workers.session import Session
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.reducers.jobs.storage.waiting_job_ranges import HeadKey
from cluster.machine.stored.jobs.requirements import ResourceReservations, Wants
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.workers.tables.worker_sets import Workers
from cluster.raft_state import RaftState

RESERVE_AFTER_MS = 60_000
WORKERS_COMPARED_MAX = 32
WORKERS_PER_RESERVATION = 4
RESERVATIONS_MAX = 16
SEARCHES_PER_SECOND = 16


class Reservation(NamedTuple):
    """A worker that is kept for a line, and the latest time at which the worker is free."""

    line: Line
    free_ms: int


class WorkerResources:
    def __init__(self, raft: RaftState, registry: WorkerRegistry, ready: ReadyQueues) -> None:
        self._raft = raft
        self._registry = registry
        self._pools = registry.capacity
        self._ready = ready
        self._in_flight_jobs: dict[int, tuple[int, Wants]] = {}  # By job id.
        self._in_flight = ResourceReservations()
        self._changed: set[int] = set()  # Worker ids. The state adds to this set.
        # By worker id and job id, the attempts whose success is on its way into the log.
        self._completing: dict[int, dict[int, int]] = {}
        self.reserved: dict[Session, Reservation] = {}
        self._searches = Counter[DispatchPool]()
        self._search_second = 0

    @property
    def has_changes(self) -> bool:
        """Whether resources may have been freed since the last pass."""
        return bool(self._changed)

    def stop(self) -> None:
        self.reserved.clear()
        self._completing.clear()
        self._registry.completions.on_queued = None
        self._raft.state.tables.job_keys.reservations.changed = None

    def forget_in_flight(self) -> None:
        self._in_flight_jobs.clear()
        self._in_flight = ResourceReservations()

    def begin_pass(self) -> None:
        """Report the workers on which other jobs may fit now, and end obsolete reservations."""
        sessions, running = self._registry.sessions, self._raft.state.tables.job_keys.reservations
        if running.changed is None:
            running.changed = self._changed
            self._changed.update(sessions)
        while self._changed:
            worker_id = self._changed.pop()
            if (session := sessions.get(worker_id)) is not None and session.pool is not None:
                self._pools.newly_free[session] = None
            else:
                self._completing.pop(worker_id, None)
        for session, (line, _) in list(self.reserved.items()) if self.reserved else ():
            head = line.head()
            is_suitable = self._pools.suitable(
                line.wants, self._pools.serving(line.key, line.wants) & session.bit
            )
            if head is None or not is_suitable:
                self._release(session)
                continue
            if not (self._ready.blocked.room(line, head) or self.awaits_turn(line)):
                self._release(session)

    def _note_completing(self, report: CompletionReport) -> None:
        """Count the resources of completed jobs as free, because any new assignment follows their
        results in the log. Otherwise their slots would go to jobs that need no resources."""
        wants_of = self._raft.state.tables.job_keys.wants
        session = self._registry.sessions.get(report.worker_id)
        if session is None or session.pool is None or not session.pool.resources:
            return
        for job_id, attempt in zip(report.job_ids, report.attempts, strict=False):
            if (wants := wants_of(job_id)) is not None and wants.resources:
                self._completing.setdefault(report.worker_id, {})[job_id] = attempt
                self._changed.add(report.worker_id)

    def note_refusal(self, session: Session) -> None:
        """Trust only the state again, because a result may have failed to reach the log."""
        self._completing.pop(session.worker_id, None)

    def refresh(self, session: Session) -> None:
        """Update the worker's unused resources in the index."""
        self._registry.completions.on_queued = self._note_completing
        tables, worker_id = self._raft.state.tables, session.worker_id
        row = tables.workers.get(worker_id)
        freed: dict[str, int] = defaultdict(int)
        for job_id, attempt in self._completing.pop(worker_id, {}).items():
            wants = tables.job_keys.wants(job_id)
            if row is not None and wants is not None and row.running.get(job_id) == attempt:
                self._completing.setdefault(worker_id, {})[job_id] = attempt
                for name, amount in wants.resources:
                    freed[name] += amount
        for name, offered in session.pool.resources.items() if session.pool is not None else ():
            used = tables.job_keys.reservations.reserved_amount(worker_id, name) - freed[name]
            used += self._in_flight.reserved_amount(worker_id, name)
            self._pools.unused.put(name, session.position, max(offered - used, 0))

    def jobs_that_fit(self, session: Session, wants: Wants) -> int:
        """Return how many jobs may start at once. Reservations are checked job by job."""
        unused = self._pools.unused
        counts = [
            unused.get(name, session.position) // amount
            for name, amount in wants.resources
            if amount
        ]
        return 1 if self.reserved else min(counts, default=COUNT_MAX)

    def take(self, session: Session, wants: Wants, job_ids: Sequence[int]) -> None:
        """Count the resources of jobs whose assignment will be proposed."""
        self._in_flight_jobs.update(dict.fromkeys(job_ids, (session.worker_id, wants)))
        self._in_flight.reserve(session.worker_id, wants, len(job_ids))
        self.refresh(session)
        for other, reservation in list(self.reserved.items()):
            if reservation.line.wants == wants:
                self._release(other)

    def keep(self, session: Session, wants: Wants | None, count: int) -> None:
        """Count the resources of a kept slot as used, or with a `count` of -1 as free again."""
        if wants is not None and wants.resources:
            self._in_flight.reserve(session.worker_id, wants, count)
            self.refresh(session)

    def clear_in_flight(self, job_ids: Iterable[int]) -> None:
        """Stop counting these jobs, because the state now shows whether they were assigned."""
        for job_id in job_ids if self._in_flight_jobs else ():
            if (assignment := self._in_flight_jobs.pop(job_id, None)) is not None:
                self._in_flight.reserve(*assignment, -1)
                self._changed.add(assignment[0])

    # -- large jobs ------------------------------------------------------------------------------

    @property
    def reserved_workers(self) -> Workers:
        return sum([session.bit for session in self.reserved])

    @property
    def review_ms(self) -> int:
        """When a reserved worker has waited long enough for its job's limit, or 0."""
        lines = [each.line for each in self.reserved.values() if self.awaits_turn(each.line)]
        return min(map(self._turn_due_ms, lines), default=0)

    def awaits_turn(self, line: Line) -> bool:
        """Return whether the line is blocked by a limit at which it has recently been overtaken.
        It can use a turn there only if a worker has room at that moment."""
        return self._turn_due_ms(line) > self._ready.context.now_ms

    def _turn_due_ms(self, line: Line) -> int:
        claim = line.claim
        limit = line.gate.closed_by if line.gate is not None else None
        if claim is None or not isinstance(limit, LimitSubject) or not claim.overtaken.get(limit):
            return 0
        place = self._ready.claims.limits.get(limit)
        if place is None or place.last_start is None:
            return 0
        taker, started_ms, _ = place.last_start
        return started_ms + IDLE_MAX_MS if taker.priority >= claim.party.priority else 0

    def may_search(self, pool: DispatchPool) -> bool:
        """Count a search for a starving job, unless the pool has had enough in this second."""
        second = self._ready.context.now_ms // 1_000
        if second != self._search_second:
            self._search_second = second
            self._searches.clear()
        self._searches[pool] += 1
        return self._searches[pool] <= SEARCHES_PER_SECOND

    def _may_reserve(self, line: Line) -> bool:
        """In a long backlog every job is old, so only a part of the workers may be reserved."""
        suitable = self._pools.suitable(line.wants, self._pools.serving(line.key, line.wants))
        count_max = min(suitable.bit_count() // WORKERS_PER_RESERVATION, RESERVATIONS_MAX)
        return (suitable & self.reserved_workers).bit_count() < max(count_max, 1)

    def allowed(self, line: Line, head: HeadKey, workers: Workers) -> Workers:
        """Return those of the workers that no reservation keeps from the line's first job."""
        return self.unreserved(line.wants, head[2], workers)

    def unreserved(self, wants: Wants | None, job_id: int, workers: Workers) -> Workers:
        """Do what `allowed` does, for any waiting job."""
        if wants is None or not wants.resources or not workers & self.reserved_workers:
            return workers
        job = self._raft.state.tables.jobs.find(job_id)
        ends_ms = self._raft.now_ms + (job.spec_row.spec.timeout_ms if job is not None else 0)
        for session, reservation in self.reserved.items():
            if reservation.line.wants != wants and ends_ms > reservation.free_ms:
                workers &= ~session.bit
        return workers

    def is_starving(self, line: Line, head: HeadKey) -> bool:
        """Return whether the line's first job has waited too long, and has no worker yet."""
        job = self._raft.state.tables.jobs.find(head[2])
        return (
            job is not None
            and job.run_at_ms + RESERVE_AFTER_MS <= self._raft.now_ms
            and all(each.line.wants != line.wants for each in self.reserved.values())
            and self._may_reserve(line)
            and not self._pools.fitting(line.wants, self._pools.serving(line.key, line.wants))
        )

    def reserve_for(self, line: Line, session: Session) -> None:
        """Reserve this worker for the line, or another one that is free sooner."""
        suitable = self._pools.suitable(line.wants, self._pools.serving(line.key, line.wants))
        others = (each for each in self._pools.sessions(suitable) if each not in self.reserved)
        best = min([session, *islice(others, WORKERS_COMPARED_MAX)], key=self._free_ms)
        self.reserved[best] = Reservation(line, self._free_ms(best))

    def _free_ms(self, session: Session) -> int:
        tables = self._raft.state.tables
        row = tables.workers.get(session.worker_id)
        timeouts_ms = [
            job.started_ms + job.spec_row.spec.timeout_ms
            for job_id in (row.running if row is not None else ())
            if (wants := tables.job_keys.wants(job_id)) is not None and wants.resources
            if (job := tables.jobs.row(job_id)) is not None
        ]
        return max(timeouts_ms, default=self._raft.now_ms)

    def _release(self, session: Session) -> None:
        del self.reserved[session]
        self._pools.newly_free[session] = None
