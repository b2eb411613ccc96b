"""Moves jobs between preemptible workers, such as spot instances, and stable workers.

The dispatcher has already decided which jobs start. Jobs with little to lose, such as short ones,
then move to preemptible workers, and the others to stable workers. A job moves only into a free
slot or by a swap, so no job waits for this.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterator, Sequence
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple, Protocol

from cluster.machine.jobs.storage.submit_commands import JobGroup
from cluster.machine.tables import Job
from cluster.machine.workers.job_requirements import Wants
from cluster.policy.dispatch.spot_worker_preference import (
    PreemptionCost,
    overtake_window_ms,
    prefers_preemptible,
)
from quorate.wire.parsing.worker_price_label import PREEMPTIBLE_LABEL

if TYPE_CHECKING:
    from cluster.actors.dispatch.available_worker_index import DispatchPools
    from cluster.actors.workers.session import Session
    from cluster.machine.state import State

SWAP_CANDIDATES_MAX = 8  # Swap partners that are tried per job.

LaneKey = tuple[str, str]


class RunTimeSource(Protocol):
    def known_s(self, queue: str, name: str) -> float | None: ...
    def reload_if_due(self) -> object:
        """Refresh the run times in the background if they are out of date."""


class PreemptionCosts:
    """Estimates each job's stake: how much is lost if its worker is preempted. `run_times` is None
    if no run times are available."""

    def __init__(self, state: Callable[[], State] | None) -> None:
        self._state = state
        self.run_times: RunTimeSource | None = None

    def reload_if_due(self) -> None:
        if self.run_times is not None:
            self.run_times.reload_if_due()

    def overtake_window_ms(self, lane: LaneKey, priority: float) -> int:
        return overtake_window_ms(self._run_time_s(lane), priority)

    def prefer_new(self, group: JobGroup) -> bool | None:
        """Return whether new jobs should prefer preemptible workers, or None for no preference."""
        self.reload_if_due()
        spec = group.spec
        run_time_s = self._run_time_s((spec.queue, spec.name))
        cost = PreemptionCost(run_time_s, spec.priority, spec.max_retries, group.deadline_ms > 0)
        return prefers_preemptible(cost.cost_s)

    def prefer_placed(self, job: Job, wants: Wants) -> bool | None:
        """Return whether a waiting job with worker requirements should prefer preemptible workers,
        or None for no preference. If the job itself names the preemptible label, that takes
        precedence.
        """
        self.reload_if_due()
        if (PREEMPTIBLE_LABEL, "false") in wants.prefers:
            return False  # Stable workers lack the label, so label matching would not find them.
        if any(
            name == PREEMPTIBLE_LABEL
            for name, _ in (*wants.requires, *wants.avoids, *wants.prefers)
        ):
            return None
        return prefers_preemptible(self.cost_of(job))

    def cost_of(self, job: Job) -> float:
        spec, extra = job.spec_row.spec, job.extra
        return PreemptionCost(
            self._run_time_s(job.spec_row.lane),
            spec.priority,
            spec.max_retries - job.failures,
            extra is not None and extra.deadline_ms > 0,
            self._is_awaited(job.id),
        ).cost_s

    def _run_time_s(self, lane: LaneKey) -> float | None:
        return self.run_times.known_s(*lane) if self.run_times is not None else None

    @property
    def any_awaited(self) -> bool:
        """Whether any job depends on another job."""
        return self._state is not None and bool(self._state().tables.watched)

    def _is_awaited(self, job_id: int) -> bool:
        if self._state is None or not self.any_awaited:
            return False
        return bool(self._state().tables.dependents.queued_behind(job_id))


class PreemptibleRebalancer:
    """One pass that rearranges shares between preemptible and stable workers."""

    def __init__(self, capacity: DispatchPools, sticky: Container[str]) -> None:
        """Set up the rebalancer. Jobs of `sticky` queues have a home worker, and are never
        moved."""
        self._capacity = capacity
        self._sticky = sticky
        # Lanes known to have no free slot, on preemptible (True) and on stable (False) workers.
        self._full: dict[bool, set[LaneKey]] = {True: set(), False: set()}
        self._moved: dict[int, Session] = {}  # The new worker, by job id.

    def rebalance(
        self, shares: Sequence[tuple[Session, Sequence[Job]]]
    ) -> dict[Session, list[Job]] | None:
        """Return the rearranged jobs by worker, or None if no job moved."""
        preemptible, stable = list[_CostedAssignment](), list[_CostedAssignment]()
        for session, jobs in shares:
            if session.pool is not None:
                assignments = preemptible if session.pool.is_preemptible else stable
                assignments += self._costed_assignments(session, jobs)
        preemptible.sort(key=attrgetter("cost"), reverse=True)
        stable.sort(key=attrgetter("cost"))
        swap_candidates = deque(stable)
        for assignment in preemptible:
            if prefers_preemptible(assignment.cost) is not False:
                break
            if not self._move(assignment, is_preemptible=False):
                self._swap(assignment, swap_candidates)
        for assignment in stable:
            if not prefers_preemptible(assignment.cost):
                break
            if assignment.job.id not in self._moved:
                self._move(assignment, is_preemptible=True)
        if not self._moved:
            return None
        jobs_by_worker: dict[Session, list[Job]] = {}
        for session, jobs in shares:
            for job in jobs:
                jobs_by_worker.setdefault(self._moved.get(job.id, session), []).append(job)
        return jobs_by_worker

    def _costed_assignments(
        self, session: Session, jobs: Sequence[Job]
    ) -> Iterator[_CostedAssignment]:
        costs, cost_by_spec = self._capacity.preemption_costs, dict[int, float]()
        any_awaited = costs.any_awaited
        for job in jobs:
            if job.spec_row.spec.queue in self._sticky:
                continue
            if job.extra is not None or job.failures or any_awaited:
                yield _CostedAssignment(costs.cost_of(job), session, job)
                continue
            spec_id = id(job.spec_row)  # Jobs with the same spec share this object.
            if spec_id not in cost_by_spec:
                cost_by_spec[spec_id] = costs.cost_of(job)
            yield _CostedAssignment(cost_by_spec[spec_id], session, job)

    def _move(self, assignment: _CostedAssignment, *, is_preemptible: bool) -> bool:
        """Move a job to a free slot on a preemptible or stable worker. Return whether there was
        one."""
        lane = assignment.job.spec_row.lane
        if lane in self._full[is_preemptible]:
            return False
        session = self._capacity.first_free(lane, is_preemptible=is_preemptible)
        if session is None:
            self._full[is_preemptible].add(lane)
            return False
        session.credit -= 1
        assignment.session.credit += 1
        self._full[not is_preemptible].clear()  # The job's old slot is free now.
        self._moved[assignment.job.id] = session
        return True

    def _swap(
        self, assignment: _CostedAssignment, swap_candidates: deque[_CostedAssignment]
    ) -> None:
        """Swap workers between a job on a preemptible worker and the job in `swap_candidates` that
        would lose least by preemption, if both workers can run both jobs.
        """
        for position, other in enumerate(islice(swap_candidates, SWAP_CANDIDATES_MAX)):
            if other.cost >= assignment.cost:
                return
            if _serves(assignment.session, other.job) and _serves(other.session, assignment.job):
                self._moved[assignment.job.id] = other.session
                self._moved[other.job.id] = assignment.session
                del swap_candidates[position]
                return


class _CostedAssignment(NamedTuple):
    cost: float
    session: Session
    job: Job


def _serves(session: Session, job: Job) -> bool:
    return session.pool is not None and session.pool.serves(*job.spec_row.lane)
