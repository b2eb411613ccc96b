"""Reserves workers for jobs with large resource requirements, to prevent starvation.

Small jobs could fill every gap forever. So after a large job has waited for a minute, one worker is
reserved for it. Other jobs that need resources may start there only if they will time out before
the worker becomes free anyway (backfilling).
"""

from __future__ import annotations

from collections.abc import Callable, Container
from heapq import heappop, heappush
from itertools import count
from typing import NamedTuple

from cluster.actors.dispatch.queues.keyed_lane import KeyedLane
from cluster.actors.workers.registry import WorkerRegistry
from cluster.machine.workers.job_requirements import Wants, meets_requirements
from cluster.raft_state import RaftState

TIMEOUT_MS = 60_000
MISSES_MAX, AGAIN_MS = 3, 10_000  # After MISSES_MAX failed reservations, pause for AGAIN_MS.


class Reservation(NamedTuple):
    """A reservation: the lane that it is for, and the latest time at which the worker is free."""

    lane: KeyedLane
    free_ms: int


class ReservedWorkers:
    """The current reservations. `opens_ms` is when the next lane qualifies for one, or 0. `freed`
    holds the workers whose reservation has ended."""

    def __init__(
        self, raft: RaftState, registry: WorkerRegistry, may_start: Callable[[KeyedLane], bool]
    ) -> None:
        self._raft = raft
        self._registry = registry
        self._may_start = may_start
        self._kept: dict[int, Reservation] = {}
        self._queued: dict[KeyedLane, None] = {}  # The lanes in the heap below.
        # By the time at which each qualifies.
        self._due_heap: list[tuple[int, int, KeyedLane]] = []
        self._numbers = count()  # Breaks ties, because lanes are not comparable.
        self._misses, self._again_ms = 0, 0  # Counts failed reservations.
        self.freed: set[int] = set()
        self.opens_ms = 0

    def __bool__(self) -> bool:
        return bool(self._kept)

    def forget(self) -> None:
        self._kept.clear()
        self._queued.clear()
        self._due_heap.clear()

    def review(self) -> None:
        """End reservations whose worker has left or whose lane cannot start a job."""
        for worker_id, kept in list(self._kept.items()):
            if worker_id not in self._registry.sessions or not self._may_start(kept.lane):
                self.let_go(worker_id)
                self.wait(kept.lane, AGAIN_MS)

    def may_use(self, worker_id: int, lane: KeyedLane, wants: Wants) -> bool:
        kept = self._kept.get(worker_id)
        if kept is None or kept.lane is lane or not wants.resources:
            return True
        return self._raft.now_ms + lane.next_timeout_ms() <= kept.free_ms

    def let_go(self, worker_id: int) -> None:
        """End the worker's reservation, if it has one."""
        kept = self._kept.pop(worker_id, None)
        if kept is not None:
            self.freed.add(worker_id)
            self._misses = 0

    def wait(self, lane: KeyedLane, pause_ms: int = 0) -> None:
        """Queue the lane for a reservation, behind the lanes that already qualify."""
        if (head := lane.head()) is not None and lane not in self._queued:
            self._queued[lane] = None
            at_ms = max(head[1] + TIMEOUT_MS, self._raft.now_ms + pause_ms)
            heappush(self._due_heap, (at_ms, next(self._numbers), lane))

    def keep_one(self, resting: Container[KeyedLane]) -> None:
        """Reserve a worker for one lane whose first job has waited too long. This scans all
        workers, so each pass tries only one lane."""
        now_ms = self._raft.now_ms
        if self._misses >= MISSES_MAX and now_ms >= self._again_ms:
            self._misses = 0
        while self._misses < MISSES_MAX and self._due_heap and self._due_heap[0][0] <= now_ms:
            lane = heappop(self._due_heap)[2]
            del self._queued[lane]
            if lane not in resting or any(k.lane is lane for k in self._kept.values()):
                continue  # The lane is queued again when it is next parked.
            if not self._may_start(lane):
                self.wait(lane, AGAIN_MS)
                continue
            if not self._keep(lane):
                self.wait(lane)
                self._misses += 1
                self._again_ms = now_ms + AGAIN_MS
            break
        self.opens_ms = self._due_heap[0][0] if self._due_heap else 0
        if self.opens_ms and self._misses >= MISSES_MAX:
            self.opens_ms = max(self.opens_ms, self._again_ms)

    def _keep(self, lane: KeyedLane) -> bool:
        tables, wants, now_ms = self._raft.state.tables, lane.wants, self._raft.now_ms
        assert wants is not None
        some = tables.workers.labels.with_all(wants.requires)
        best: tuple[int, int] | None = None
        for worker_id in list(self._registry.sessions if some is None else some):
            session, row = self._registry.sessions.get(worker_id), tables.workers.get(worker_id)
            if row is None or session is None or session.pool is None or worker_id in self._kept:
                continue
            if not session.pool.serves(*lane.key) or not meets_requirements(row.spec.labels, wants):
                continue
            ends = [
                job.started_ms + job.kind.spec.timeout_ms
                for job_id in row.running
                if tables.job_keys.wants(job_id) and (job := tables.jobs.row(job_id)) is not None
            ]
            free_ms = max(ends, default=now_ms)
            if best is None or free_ms < best[0]:
                best = free_ms, worker_id
        if best is not None:
            self._kept[best[1]] = Reservation(lane, best[0])
        return best is not None
