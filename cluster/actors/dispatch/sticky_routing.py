"""Sticky routing: sends jobs with the same key value to the same worker, their *home*.

The dispatcher has already decided how many jobs start. This module only rearranges them, so it
never leaves a slot idle. If there is a backlog, jobs whose home has a free slot may overtake jobs
whose home is full, for a limited time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from cluster.actors.dispatch.available_worker_index import WorkerShare
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.workers.registry import WorkerRegistry
from cluster.actors.workers.session import Session
from cluster.machine.state import State
from cluster.machine.tables import Job
from cluster.raft_state import RaftState

OVERTAKE_MS = 5_000  # How long other jobs may overtake a job.
OVERTAKEN_TTL_MS = 600_000  # Overtaken jobs are forgotten after this time, as some get cancelled.
SCANNED_PER_WORKER = 3  # Waiting jobs examined per worker, so that most workers find their own.
SCANNED_MAX = 64
SCANNED_AT_ONCE = 16  # The batch size for examining them. One batch is usually enough.

LaneKey = tuple[str, str]
PreferredSessions = list[Session]


def sticky_value(state: State, ready: ReadyQueues, queue: str, job_id: int) -> str | None:
    """Return the job's value for its queue's sticky key, or None if it has none."""
    row, name = state.tables.job_keys.jobs.get(job_id), ready.sticky.get(queue)
    subjects = [usage.subject for usage in row.places] if row is not None else []
    return next((subject.value for subject in subjects if subject.name == name), None)


class StickyRouter:
    def __init__(self, raft: RaftState, registry: WorkerRegistry, ready: ReadyQueues) -> None:
        self._raft = raft
        self._registry = registry
        self._ready = ready
        self._overtaken_since: dict[
            int, int
        ] = {}  # By job id, when the job was first overtaken. Oldest first.

    def forget(self) -> None:
        """Forget which jobs were overtaken."""
        self._overtaken_since.clear()

    def _preferred_workers(self, lane: LaneKey, job_id: int) -> PreferredSessions:
        """Return the job's workers in order of preference, or an empty list if it has no home."""
        value = sticky_value(self._raft.state, self._ready, lane[0], job_id)
        if value is None:
            return []
        sessions = self._registry.sessions
        found = self._registry.capacity.nearest_workers(lane, value, sessions.values())
        return [sessions[worker_id] for worker_id in found]

    def route_to_home_workers(self, shares: Sequence[WorkerShare]) -> list[WorkerShare]:
        """Rearrange the shares so that jobs go to their home workers. The job count stays the
        same."""
        lanes: dict[LaneKey, list[tuple[Session, Job]]] = {}
        jobs_by_worker: dict[Session, list[Job]] = {}
        for session, jobs in shares:
            for job in jobs:
                if (lane := job.spec_row.lane)[0] in self._ready.sticky:
                    lanes.setdefault(lane, []).append((session, job))
                else:
                    jobs_by_worker.setdefault(session, []).append(job)
        for lane, assignments in lanes.items():
            for session, job in self._reassign_lane(lane, assignments):
                jobs_by_worker.setdefault(session, []).append(job)
                self._overtaken_since.pop(job.id, None)
        return [WorkerShare(session, jobs) for session, jobs in jobs_by_worker.items()]

    def _reassign_lane(
        self, lane: LaneKey, assignments: Sequence[tuple[Session, Job]]
    ) -> Iterator[tuple[Session, Job]]:
        """Reassign one lane's jobs. All workers in `assignments` serve the lane, so every job finds
        a slot."""
        slots = [session for session, _ in assignments]
        for session in slots:
            session.credit += 1
        displaced: list[tuple[PreferredSessions, Job]] = []
        for _, job in assignments:
            preferred = self._preferred_workers(lane, job.id)
            if preferred and preferred[0].credit > 0:
                preferred[0].credit -= 1
                yield preferred[0], job
            else:
                displaced.append((preferred, job))
        if displaced:
            yield from self._overtake(lane, displaced)
        for preferred, job in displaced:
            while slots[-1].credit <= 0:
                slots.pop()
            session = next((each for each in preferred if each.credit > 0), slots[-1])
            session.credit -= 1
            yield session, job

    def _overtake(
        self, lane: LaneKey, displaced: list[tuple[PreferredSessions, Job]]
    ) -> Iterator[tuple[Session, Job]]:
        """Yield waiting jobs whose home worker (the worker for their key) has a free slot. Each
        replaces a job in `displaced`, whose home is full and which goes back to the queue to wait
        for it.
        """
        now_ms, overtaken_since = self._raft.now_ms, self._overtaken_since
        while (
            overtaken_since
            and now_ms - overtaken_since[first := next(iter(overtaken_since))] > OVERTAKEN_TTL_MS
        ):
            del overtaken_since[first]
        priority = displaced[-1][1].spec_row.spec.priority
        overtakable = [
            position
            for position, (preferred, job) in enumerate(displaced)
            if preferred
            and job.spec_row.spec.priority == priority
            and now_ms - overtaken_since.get(job.id, now_ms) < OVERTAKE_MS
        ]
        skipped: list[Job] = []
        overtaken: list[Job] = []
        overtaken_count = 0  # How many of the jobs in `skipped` were overtaken.
        for job in self._take_overtakers(lane, overtakable):
            preferred = self._preferred_workers(lane, job.id) if overtakable else []
            if preferred and preferred[0].credit > 0 and job.spec_row.spec.priority == priority:
                preferred[0].credit -= 1
                overtaken.append(displaced.pop(overtakable.pop())[1])
                overtaken_count = len(skipped)
                yield preferred[0], job
            else:
                skipped.append(job)
        for job in (*overtaken, *skipped[:overtaken_count]):
            overtaken_since.setdefault(job.id, now_ms)
        self._requeue([*reversed(overtaken), *skipped])

    def _take_overtakers(self, lane: LaneKey, overtakable: list[int]) -> Iterator[Job]:
        """Take further jobs from the lane, as candidates to start ahead of jobs whose home worker
        is full. Stop when `overtakable`, the list of jobs that may still be overtaken, is empty.
        """
        members, _ = self._registry.capacity.worker_counts(*lane)
        scan_budget = min(SCANNED_PER_WORKER * members, SCANNED_MAX)
        while overtakable and scan_budget > 0:
            yield from self._ready.take_keyed(lane, min(scan_budget, SCANNED_AT_ONCE))
            scan_budget -= SCANNED_AT_ONCE

    def _requeue(self, jobs: Iterable[Job]) -> None:
        """Return jobs to the queue in reverse order, because each is put at the front."""
        ordered = [*jobs]
        self._ready.clear_in_flight([job.id for job in ordered])
        self._ready.requeue(ordered[::-1])
