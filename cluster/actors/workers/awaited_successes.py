"""Decides whether anybody waits for a reported success.

A success that nobody waits for is deferred, so that it shares the next log entry and its disk sync.
The proposer asks whenever successes would have an entry to themselves. In doubt, somebody waits.

The leader defers a success by up to 20 ms, and only while it has at least 50 other entries a
second. The job's end time is then up to 20 ms late. A read or wait on a follower does not end the
deferral, because the leader does not know of it. The test kit does not defer.
"""

from cluster.actors.dispatch.queues.withheld_credit import is_lane_full
from cluster.actors.proposals.result_waiters import ResultWaiters
from cluster.actors.storage.room_gate import RoomGate
from cluster.actors.workers.completion_merging import CompletionReport
from cluster.actors.workers.registry import WorkerRegistry
from cluster.machine.reducers.limits.assignment_checks import (
    LimitScope,
    has_full_limit,
    key_limit_checks,
)
from cluster.machine.stored.jobs.storage.rows import NO_TIMING
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow
from cluster.machine.tables import Job, Tables
from cluster.raft_state import RaftState


class AwaitedSuccesses:
    def __init__(
        self, raft: RaftState, registry: WorkerRegistry, waiters: ResultWaiters, room: RoomGate
    ) -> None:
        self._raft = raft
        self._registry = registry
        self._waiters = waiters
        self._room = room

    def is_awaited(self, report: CompletionReport) -> bool:
        """Return whether a caller, another job or the worker may be waiting for this report."""
        tables = self._raft.state.tables
        if not report.may_defer or self._room.is_short or self._is_worker_waiting(report.worker_id):
            return True
        full_scopes: dict[LimitScope, bool] = {}
        for job_id in report.job_ids:
            job = tables.jobs.get(job_id)
            if job is None or self._has_caller(job_id) or _holds_up_work(tables, job):
                return True
            if is_lane_full(tables, job.spec_row.lane, full_scopes):
                return True
        return False

    def _is_worker_waiting(self, worker_id: int) -> bool:
        """Return whether the worker is leaving, is on trial, or is billed for the delay."""
        session = self._registry.sessions.get(worker_id)
        return (
            session is None
            or session.draining
            or session.is_reserved
            or bool(session.bit & self._registry.capacity.rests.workers)
            or worker_id in self._raft.state.tables.workers.rates
        )

    def _has_caller(self, job_id: int) -> bool:
        return self._waiters.has_waiter(job_id) or self._registry.live.streams.has_reader(job_id)


def _holds_up_work(tables: Tables, job: Job) -> bool:
    """Return whether the job's end may start other work, or must come before a timer."""
    keys = tables.job_keys.jobs.get(job.id)
    return (
        job.id in tables.watched  # by a parent, a workflow, a follow-up or a dependent job
        or job.id in tables.lock_queues.by_job
        or job.id in tables.functions.by_job
        or (job.extra is not None and job.extra.timing is not NO_TIMING)  # a schedule or deadline
        or (keys is not None and _holds_resources_or_full_key(tables, job, keys))
    )


def _holds_resources_or_full_key(tables: Tables, job: Job, keys: KeyRow) -> bool:
    """A full limit counts even if no job waits for it. The next job with that key could otherwise
    not start in the entry that creates it."""
    if keys.wants is not None and keys.wants.resources:
        return True
    asks = tables.declared_limits.with_scoped(job.spec_row.lane, keys.asks)
    checks = key_limit_checks(tables, asks)
    return has_full_limit(checks)
