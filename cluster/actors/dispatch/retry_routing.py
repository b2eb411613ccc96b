"""Keeps retries from the workers that they avoid, by the rules in `past_failures.py`.

A retry waits in its line like any job, so all gates apply to it. If its turn comes on a worker that
it avoids, the retry is *set aside*, and the worker gets the next job. The retry returns to its old
position when another worker is free, or when it no longer avoids any worker.
"""

from collections.abc import Sequence

from cluster.actors.dispatch.past_failures import avoided_workers, failed_tries_of
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.queues.set_aside_retries import RetryGroup
from cluster.actors.workers.registry import WorkerRegistry
from cluster.actors.workers.session import Session
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.stored.workers.tables.worker_sets import Workers
from cluster.machine.tables import Job
from cluster.raft_state import RaftState

REVIEW_MS = 1_000  # No event says that a worker has stopped taking jobs.
RETURNED_AT_ONCE = 1_000  # Of one group.


class RetryRouter:
    def __init__(self, raft: RaftState, registry: WorkerRegistry, ready: ReadyQueues) -> None:
        self._raft = raft
        self._registry = registry
        self._ready = ready
        self._cleaned_ms = 0

    def avoided_by(self, job_id: int) -> Workers:
        """Return the workers that must not get this waiting job now."""
        group = self._group_of(job_id)
        return 0 if group is None else self._avoided(group, job_id)

    def _group_of(self, job_id: int) -> RetryGroup | None:
        tables = self._raft.state.tables
        job = tables.jobs.find(job_id)
        if job is None or (tries := failed_tries_of(tables, job)) is None:
            return None
        return RetryGroup(job.spec_row.lane, tables.job_keys.wants(job_id), tries)

    def _avoided(self, group: RetryGroup, job_id: int) -> Workers:
        now_ms = self._raft.now_ms
        if self._ready.retries.has_waited_too_long(job_id, now_ms):
            return 0
        return avoided_workers(self._registry, *group, now_ms)

    def set_aside(self, session: Session, jobs: Sequence[Job]) -> Sequence[Job]:
        """Set aside those of the taken jobs that avoid this worker, and return the others."""
        failed_steps = self._raft.state.tables.functions.failed_steps.by_job
        aside_ids: list[int] = []
        for job in jobs:
            is_retry = job.failures or job.id in failed_steps
            group = self._group_of(job.id) if is_retry else None
            if group is not None and (avoided := self._avoided(group, job.id)) & session.bit:
                lane = self._ready.retries.add(group, job, self._raft.now_ms)
                lane.avoided_slots = self._free_slots(avoided)
                aside_ids.append(job.id)
        if not aside_ids:
            return jobs
        self._ready.clear_in_flight(aside_ids)
        self._ready.accounts.settle(aside_ids, 0)
        aside = set(aside_ids)
        return [job for job in jobs if job.id not in aside]

    def review(self) -> None:
        """Return as many retries to their lines as may start now."""
        retries = self._ready.retries
        pools = self._registry.capacity
        if self._raft.now_ms >= self._cleaned_ms + REVIEW_MS:
            self._cleaned_ms = self._raft.now_ms
            retries.forget_departed()
        for group, lane in list(retries.lanes.items()):
            head = lane.head()
            avoided = 0 if head is None else self._avoided(group, head[2])
            count = RETURNED_AT_ONCE
            if avoided:
                lane.avoided_slots = self._free_slots(avoided)
                others = pools.serving(group.lane, group.wants) & ~avoided
                count = min(count, self._free_slots(pools.fitting(group.wants, others)))
            self._ready.reinsert(retries.take(group, count))

    def return_all(self) -> None:
        retries = self._ready.retries
        for group in list(retries.lanes):
            self._ready.reinsert(retries.take(group, COUNT_MAX))
        retries.forget_departed()

    def _free_slots(self, workers: Workers) -> int:
        pools = self._registry.capacity
        return sum([session.credit for session in pools.sessions(workers & pools.free)])
