"""Helps deadlock detection find limits and resources that are held only by waiting jobs.

A job releases its share of a limit or resource when it ends. If all holders are waiting for jobs
that need the same limit or resource, none of them can ever continue.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping

from cluster.machine.reducers.gates import wait_reasons
from cluster.machine.reducers.limits.assignment_checks import (
    LimitCheck,
    exemptions_of,
    job_limit_checks,
)
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.requirements import meets_requirements
from cluster.machine.stored.limits.rows import MS_NS, LimitSubject
from cluster.machine.stored.limits.tables.limits import without_scope
from cluster.machine.tables import Job
from cluster.policy.dispatch import ExhaustedResource


class WaitingHolders:
    """An index of waiting jobs by the limits and workers that they occupy. Each query first brings
    it up to date with `awaited`."""

    def __init__(self, awaited: Mapping[int, object]) -> None:
        self._awaited = awaited
        # An int is the id of the worker whose resources the job uses.
        self._held_by_job: dict[int, tuple[LimitSubject | int, ...]] = {}
        self._holders: defaultdict[LimitSubject | int, dict[int, None]] = defaultdict(dict)

    def forget(self) -> None:
        """Clear the index, because the limits have changed."""
        self._held_by_job.clear()
        self._holders.clear()

    def __contains__(self, job_id: int) -> bool:
        return job_id in self._awaited

    def holders_of(self, state: State, resource: LimitSubject | int) -> tuple[int, ...]:
        if self._held_by_job.keys() != self._awaited.keys():
            self._refresh(state)
        return tuple(self._holders.get(resource, ()))

    def _refresh(self, state: State) -> None:
        for job_id in self._held_by_job.keys() - self._awaited.keys():
            for resource in self._held_by_job.pop(job_id):
                del self._holders[resource][job_id]
                if not self._holders[resource]:
                    del self._holders[resource]
        for job_id in self._awaited.keys() - self._held_by_job.keys():
            job = state.tables.jobs.get(job_id)
            if job is not None and job.state == lifecycle.RUNNING:
                held: dict[LimitSubject | int, None] = {job.worker_id: None}
                held.update((demand.subject, None) for demand in _demands(state, job))
                self._held_by_job[job_id] = tuple(held)
                for resource in held:
                    self._holders[resource][job_id] = None


def _demands(state: State, job: Job) -> list[LimitCheck]:
    """Return all limits that apply to this job."""
    tables = state.tables
    return job_limit_checks(tables, job.spec_row.lane, tables.job_keys.asks(job.id))


class WaitingResourceHolders:
    """Finds the waiting jobs that hold what one job needs. Implements the gates' `ResourceHolders`
    protocol."""

    def __init__(self, state: State, waiting: WaitingHolders, job: Job) -> None:
        self._state = state
        self._waiting = waiting
        self._job = job

    def of_limit(self, kind: str) -> Iterator[ExhaustedResource]:
        state, now_ns = self._state, self._state.now_ms * MS_NS
        for demand in exemptions_of(state, self._job.id).apply(_demands(state, self._job)):
            limit, subject, running, _ = demand
            if limit.kind != kind or demand.headroom(state.tables, now_ns):
                continue
            if limit.paused_ms or not limit.is_full(running):
                continue  # An operator or the passing of time unblocks this limit.
            holders = self._waiting.holders_of(state, subject)
            if kind == "breaker":  # Only the circuit breaker's probe job counts.
                probe_id = state.tables.breakers.open[subject].probe_id
                holders = (probe_id,) * (probe_id in self._waiting)
            elif subject.kind == "retained":
                subject = limit.subject
                holders = tuple(wait_reasons.retaining_jobs(state, demand))
            if len(holders) >= running:
                name = without_scope(subject.name)
                name = f"{name}={subject.value}" if subject.value else name
                yield ExhaustedResource(kind, name, holders)

    def of_resources(self) -> Iterator[ExhaustedResource]:
        """Yield the waiting jobs that hold the worker resources that this job needs. Yield nothing
        if a holder on any suitable worker is not waiting, because that holder will release its
        share.
        """
        tables = self._state.tables
        wants, all_holders = tables.job_keys.wants(self._job.id), list[int]()
        if wants is None:
            return
        matching_ids = tables.workers.labels.with_all(wants.requires)
        for worker_id in tables.workers if matching_ids is None else matching_ids:
            row = tables.workers[worker_id]
            if row.draining or not meets_requirements(row.spec.labels, wants):
                continue
            holders = self._waiting.holders_of(self._state, worker_id)
            for name, _ in wants.resources:
                if tables.job_keys.reservations.reserved_amount(
                    worker_id, name
                ) > self._held_amount(holders, name):
                    return
            all_holders += holders
        names = ", ".join(name for name, _ in wants.resources)
        yield ExhaustedResource("resource", names, tuple(all_holders))

    def _held_amount(self, job_ids: tuple[int, ...], name: str) -> int:
        wants = map(self._state.tables.job_keys.wants, job_ids)
        return sum(dict(each.resources).get(name, 0) for each in wants if each is not None)
