"""Makes a job's end free its slot and its limits together.

A worker returns a slot with the job's result, but the job's limits are free only once that result
is applied. In between, the slot would go to another job than the one that waits for such a limit.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from cluster.machine.jobs.assignment_limit_checks import limit_checks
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
        row = state.tables.workers.get(session.worker_id)
        count = 0
        for job_id, attempt in attempts:
            if row is None or count == credit:
                break
            if job_id in self.slots or not _holds_awaited_limit(state.tables, job_id):
                continue
            if row.running.get(job_id) == attempt:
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


def _holds_awaited_limit(tables: Tables, job_id: int) -> bool:
    """Return whether the job counts under a full concurrency limit that further jobs may need."""
    limits = tables.limits
    if (row := tables.job_keys.jobs.get(job_id)) is not None:
        for usage in row.places:
            has_others = usage.jobs + usage.sets > 1 or row.jobs > 1
            if has_others and not limits.allows_one_more((usage,), count_uncommitted=True):
                return True
    if not (limits.queues or limits.tasks or limits.tenants):
        return False
    job = tables.jobs.find(job_id)
    if job is None:
        return False
    checks = limit_checks(tables, job.spec_row.lane)
    return any(0 < each.limit.concurrency <= each.running for each in checks)
