"""Makes a job's end free its slot and its limits together.

A worker returns a slot with the job's result, but the job's limits are free only once that result
is applied. In between, the slot would go to another job than the one that waits for such a limit.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from cluster.machine.reducers.limits.assignment_checks import (
    LimitScope,
    has_full_limit,
    limit_checks,
    limit_scope,
)
from cluster.machine.state import State
from cluster.machine.tables import Tables

if TYPE_CHECKING:
    from cluster.actors.workers.connection_types import WorkerSink
    from cluster.actors.workers.session import Session


class WithheldSlot(NamedTuple):
    session: Session
    sink: WorkerSink | None  # Credit belongs to a connection.
    attempt: int


class WithheldCredit:
    def __init__(self) -> None:
        self.slots: dict[int, WithheldSlot] = {}  # By job id.

    def withhold(
        self, state: State, session: Session, attempts: Iterable[tuple[int, int]], credit: int = 1
    ) -> int:
        """Return how much of the `credit` that came with these results must not be granted yet."""
        tables = state.tables
        row = tables.workers.get(session.worker_id)
        checks_lanes = _may_have_full_lane(tables, credit)
        if row is None or not (checks_lanes or tables.job_keys.jobs):
            return 0
        full_scopes: dict[LimitScope, bool] = {}
        count = 0
        for job_id, attempt in attempts:
            if count == credit:
                break
            is_awaited = _holds_awaited_key(tables, job_id) or (
                checks_lanes and _is_in_full_lane(tables, job_id, full_scopes)
            )
            if is_awaited and job_id not in self.slots and row.running.get(job_id) == attempt:
                self.slots[job_id] = WithheldSlot(session, session.sink, attempt)
                count += 1
        return count

    def release(self, state: State) -> bool:
        """Grant the credit of the attempts that have ended. Return whether there were any."""
        count = len(self.slots)
        for job_id, (session, sink, attempt) in [*self.slots.items()]:
            row = state.tables.workers.get(session.worker_id)
            if row is None or session.sink is not sink:
                del self.slots[job_id]
            elif row.running.get(job_id) != attempt:
                del self.slots[job_id]
                session.refund(1)
        return len(self.slots) < count


def _holds_awaited_key(tables: Tables, job_id: int) -> bool:
    """Return whether the job counts under a full key limit that further jobs may need. The
    declared limits of all applications count, because finding the job's own would cost more than
    withholding a slot for one commit."""
    if (row := tables.job_keys.jobs.get(job_id)) is None:
        return False
    for usage in row.places:
        if usage.jobs + usage.sets > 1 or row.jobs > 1:
            places = (usage, *usage.scoped)
            if not tables.limits.allows_one_more(places, count_uncommitted=True):
                return True
    return False


def _may_have_full_lane(tables: Tables, jobs: int) -> bool:
    """Return False if no queue, task or tenant is at its concurrency limit. The limits are read
    only if that is cheaper than looking up so many `jobs`."""
    limits = tables.limits
    if limits.has_tasks_in_code:
        return True
    count = len(limits.queues) + len(limits.tasks) + len(limits.tenants)
    if not count:
        return False
    if count >= jobs or tables.breakers.open:
        return True
    for by_name, rows in ((limits.queues, tables.queues), (limits.tasks, tables.task_names)):
        for name, limit in by_name.items():
            if (row := rows.get(name)) is not None and limit.is_full(row.running):
                return True
    for limit in (limits.tenants | limits.tenant_tasks).values():
        if limit.is_full(tables.tenants_running.get(limit.name, 0)):
            return True
    return False


def _is_in_full_lane(tables: Tables, job_id: int, known: dict[LimitScope, bool]) -> bool:
    job = tables.jobs.find(job_id)
    return job is not None and is_lane_full(tables, job.spec_row.lane, known)


def is_lane_full(tables: Tables, lane: tuple[str, str], known: dict[LimitScope, bool]) -> bool:
    """Return whether the lane's queue, task or tenant is at its concurrency limit. `known` caches
    the answers while the state does not change."""
    scope = limit_scope(tables, lane)
    if scope not in known:
        known[scope] = has_full_limit(limit_checks(tables, lane))
    return known[scope]
