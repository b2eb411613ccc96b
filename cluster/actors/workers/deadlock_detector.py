"""Detects deadlocks between jobs.

A wait is deadlocked if its target needs something that only the waiting job can release: a lock, a
slot, capacity under a limit, or that job's own completion.

Workers lend out the slots of waiting jobs, but only up to a limit. So a job that calls itself
thousands of levels deep also deadlocks, because waiting jobs end up holding every slot.
"""

from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import NamedTuple

from cluster.actors.workers.deadlock_resource_holders import WaitingResourceHolders
from cluster.actors.workers.live_progress_and_logs import AwaitedJobOrLock, LiveJobOutput
from cluster.actors.workers.registry import WorkerRegistry
from cluster.machine import views
from cluster.machine.reducers.limits.assignment_checks import exemptions_of
from cluster.machine.reducers.locks.interrupted_blocks import reserved_block
from cluster.machine.state import State
from cluster.machine.stored.jobs import lifecycle
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow
from cluster.machine.stored.workflows.rows import Workflow
from cluster.machine.tables import Job
from cluster.policy.dispatch import ExhaustedResource, exhausted_resources
from cluster.policy.queue_windows import closed_until_ms
from cluster.projections.gate_facts_from_job_view import gate_inputs_of

LENT_MAX = 1_000  # The most slots of waiting jobs that a worker lends to other jobs.
SCANNED_MAX = 20_000  # The search gives up on a larger wait-for graph.
ITEMS_SCANNED_MAX = 1_000
ITEMS_MAX = 10  # Jobs sampled from each end of a step's list. One stuck job blocks the whole step.


class StepJobs(NamedTuple):
    """The jobs of one workflow step. The step ends when all of them have ended."""

    ids: tuple[int, ...]


class PermitRequest(NamedTuple):
    """A request for several permits of one lock at once."""

    lock: str
    number: int


# A node of the wait-for graph: a job or workflow id, a lock, a slot for a (queue, task) pair,
# capacity at a gate, or a workflow step.
WaitTarget = AwaitedJobOrLock | PermitRequest | tuple[str, str] | ExhaustedResource | StepJobs
# Every inner list must be satisfied, each by any one of its items.
WaitConditions = Sequence[Sequence[WaitTarget]]
NOT_BLOCKED: WaitConditions = ()


class DeadlockSearch:
    """Searches the current wait-for graph. It caches results, so create a new instance per
    check."""

    def __init__(self, state: State, registry: WorkerRegistry, live: LiveJobOutput) -> None:
        self._state = state
        self._tables = state.tables
        self._registry = registry
        self._awaited = live.awaited
        self._slot_holders = live.slot_holders
        self._waiting_holders = live.waiting
        # A waiter that keeps its slot only lends it after a refusal, so a likely cycle suffices.
        self._may_guess = False
        # A cache, because thousands of similar jobs may wait at the same gates.
        self._gate_cache: dict[tuple[tuple[str, str], KeyRow | None, bool], WaitConditions] = {}

    def find_cycle(self, waiter: int, wanted: AwaitedJobOrLock) -> list[WaitTarget]:
        """Return the cycle from `wanted` back to the job `waiter`, or an empty list if there is
        none.

        A cycle is reported only to a job whose target has not started. Otherwise every job in the
        cycle would fail.
        """
        job = self._tables.jobs.get(wanted) if isinstance(wanted, int) else None
        if job is not None and job.state == lifecycle.RUNNING:
            return []
        self._may_guess = isinstance(wanted, str) and waiter in self._slot_holders
        stuck = self._stuck_nodes(waiter, wanted)
        frontier, predecessor = deque[WaitTarget]([wanted]), dict[WaitTarget, WaitTarget]()
        while frontier and waiter in stuck:
            node = frontier.popleft()
            if node == waiter:
                path: list[WaitTarget] = [node]
                while path[-1] != wanted:
                    path.append(predecessor[path[-1]])
                return [] if self._detects_itself(path[-3:-1]) else path[::-1]
            for other in (each for alternatives in stuck.get(node, ()) for each in alternatives):
                if predecessor.setdefault(other, node) is node:
                    frontier.append(other)
        return []

    def _detects_itself(self, path_tail: Sequence[WaitTarget]) -> bool:
        """Return whether the cycle leads through a workflow step to a running job, which will
        detect the deadlock itself.
        """
        job_id, step = path_tail if len(path_tail) > 1 else (0, 0)
        job = self._tables.jobs.get(job_id) if isinstance(job_id, int) else None
        return isinstance(step, StepJobs) and job is not None and job.state == lifecycle.RUNNING

    def _stuck_nodes(
        self, waiter: int, wanted: AwaitedJobOrLock
    ) -> dict[WaitTarget, WaitConditions]:
        """Return the nodes of the wait-for graph that could never proceed if the job `waiter`
        waited only for `wanted`, each with what it waits for.
        """
        needs: dict[WaitTarget, WaitConditions] = {waiter: [[wanted]]}
        # The number of each node's needs that are not yet known to be met.
        unmet_counts = Counter[WaitTarget]({waiter: 1})
        dependents_of: dict[WaitTarget, list[tuple[WaitTarget, int]]] = {wanted: [(waiter, 0)]}
        discovered, unblocked = list[WaitTarget]([wanted]), list[WaitTarget]()
        for node in discovered:
            if node in needs:
                continue
            if isinstance(node, (str, PermitRequest)):
                needs[node] = self._lock_holders(node, waiter, wanted)
            else:
                needs[node] = self._needs(node)
            unmet_counts[node] = len(needs[node])
            if not needs[node]:
                unblocked.append(node)
            for number, alternatives in enumerate(needs[node]):
                for each in alternatives:
                    dependents_of.setdefault(each, []).append((node, number))
                discovered += alternatives
            if len(needs) > SCANNED_MAX:
                return {}
        met = set[tuple[WaitTarget, int]]()
        for node in unblocked:
            del needs[node]
            for need in dependents_of.get(node, ()):
                if need not in met:
                    met.add(need)
                    unmet_counts[need[0]] -= 1
                    if not unmet_counts[need[0]]:
                        unblocked.append(need[0])
        return needs

    def _lock_holders(
        self, node: str | PermitRequest, waiter: int, wanted: AwaitedJobOrLock
    ) -> WaitConditions:
        """Return the jobs that hold the lock, or NOT_BLOCKED if a holder may release it without
        ending.

        A holder that is not a job may release it at any time. A job that acquired the lock in its
        own code is certain to keep it only while it waits inside the locked section.
        """
        lock, permits = node if isinstance(node, PermitRequest) else (node, 1)
        row, holders = self._tables.locks.by_name.get(lock), list[WaitTarget]()
        if row is None or row.has_room(permits):
            return NOT_BLOCKED
        if (shared := self._tables.shared_locks.lingering(lock)) is not None:
            return [[job_id] for job_id in shared.jobs if job_id in self._awaited]
        for holder in row.holders:
            job_id, is_acquired_in_code = _job_of(holder.owner)
            waits = self._awaited.get(job_id, {})
            held_during_waits = [waits.get(wanted, ())] if job_id == waiter else waits.values()
            if not job_id or (
                is_acquired_in_code
                and not self._likely_awaited(job_id)
                and not any(holder.owner in lock_owners for lock_owners in held_during_waits)
            ):
                return NOT_BLOCKED
            holders.append(job_id)
        return [holders]

    def _likely_awaited(self, job_id: int) -> list[int]:
        """Return the open calls of a running function, which does not report such waits."""
        return self._tables.callers.open_calls(job_id) if self._may_guess else []

    def _needs(self, node: int | tuple[str, str] | ExhaustedResource | StepJobs) -> WaitConditions:
        if isinstance(node, ExhaustedResource):
            return self._one_of(node.jobs)
        if isinstance(node, StepJobs):
            return [[job_id] for job_id in node.ids]
        if isinstance(node, tuple):
            return self._slot_needs(node)
        if (workflow := self._tables.workflows.by_id.get(node)) is not None:
            return self._workflow_needs(workflow)
        job = self._tables.jobs.get(node)
        if job is None:
            return NOT_BLOCKED
        if job.state == lifecycle.RUNNING:
            awaited = self._awaited.get(node) or self._likely_awaited(node)
            return [[*awaited]] if awaited else NOT_BLOCKED
        if job.run_at_ms == lifecycle.BLOCKED_DUE_MS:
            return [*self._prerequisites(job)]
        if job.state == lifecycle.RETRYING:
            return self._call_needs(job)
        return self._gate_needs(job) if job.state == lifecycle.READY else NOT_BLOCKED

    def _call_needs(self, job: Job) -> WaitConditions:
        """Return what a suspended durable function waits for: any one of the jobs that it called.
        Return NOT_BLOCKED if something else, such as a timer, can resume it.
        """
        holder = self._tables.lock_holders.by_job.get(job.id)
        if holder is not None and not holder.only_locks:
            return NOT_BLOCKED  # It waits for a retry or a token.
        functions = self._tables.functions
        row = functions.find(job.id) if functions.is_suspended(job.id, job.attempt) else None
        called = [wait.awaited_job for wait in row.waits] if row is not None else []
        sleeps = row is not None and any(each.at_ms > self._state.now_ms for each in row.records)
        return [called] if called and all(called) and not sleeps else NOT_BLOCKED

    def _gate_needs(self, job: Job) -> WaitConditions:
        """Return what a ready job waits for: a slot, and capacity at each gate that blocks it."""
        exemptions = exemptions_of(self._state, job.id)
        windows = self._tables.controls.windows_of(job.spec_row.lane)
        if not exemptions.from_windows and closed_until_ms(windows, self._state.now_ms):
            return NOT_BLOCKED  # Everything may be different by the time that the window opens.
        is_exempt = exemptions.from_retained
        cache_key = job.spec_row.lane, self._tables.job_keys.jobs.get(job.id), is_exempt
        if cache_key not in self._gate_cache:
            view = views.job(self._state, job.id)
            assert view is not None
            exhausted = exhausted_resources(
                gate_inputs_of(view),
                WaitingResourceHolders(self._state, self._waiting_holders, job),
            )
            self._gate_cache[cache_key] = [[job.spec_row.lane], *([each] for each in exhausted)]
        return self._gate_cache[cache_key]

    def _workflow_needs(self, row: Workflow) -> WaitConditions:
        """Return what a workflow waits for: any one of its running steps. A step that waits for an
        event is never stuck.
        """
        steps = list[StepJobs]()
        for step, plan in zip(row.steps, row.plans, strict=True):
            if step.state == lifecycle.RUNNING and plan.wait is not None:
                return NOT_BLOCKED
            for job_id, runs, state in (
                (step.job_id, step.runs, step.state),
                (step.undo_id, step.undo_runs, step.undo),
            ):
                if state == lifecycle.RUNNING:
                    steps.append(self._jobs_of(job_id, runs))
        return [steps] if steps and not row.paused_ms else NOT_BLOCKED

    def _jobs_of(self, job_id: int, runs: Mapping[int, tuple[int, int]]) -> StepJobs:
        """Sample a step's unfinished jobs from both ends of its list, with bounded effort."""
        jobs = self._tables.jobs
        id_ranges = [range(first, first + count) for first, (count, _) in runs.items()]
        id_ranges = id_ranges or [range(job_id, job_id + 1)]
        reversed_ranges = (reversed(each) for each in reversed(id_ranges))
        found: dict[int, None] = {}
        for ids in (chain.from_iterable(id_ranges), chain.from_iterable(reversed_ranges)):
            live = (each for each in islice(ids, ITEMS_SCANNED_MAX) if jobs.get(each) is not None)
            found.update(dict.fromkeys(islice(live, ITEMS_MAX)))
        return StepJobs(tuple(found))

    def _prerequisites(self, job: Job) -> Iterator[Sequence[WaitTarget]]:
        """Yield the locks that must be free, or the jobs that must end, before this job can
        start."""
        lock_waiter = self._tables.lock_queues.get(job.id)
        if lock_waiter is not None and lock_waiter.place:
            for name, n in self._tables.lock_holders.missing_locks(job.id).items():
                yield [name if n == 1 else PermitRequest(name, n)]
        else:
            yield from ([other] for other in self._tables.dependents.open_dependencies(job.id))

    def _slot_needs(self, lane: tuple[str, str]) -> WaitConditions:
        """Return the jobs that occupy a lane's slots, if no worker can lend out another slot. The
        slots that waiting jobs keep, as in pool processes, are treated like a gate's capacity."""
        members, free = self._registry.capacity.worker_counts(*lane)
        if free or not members:
            return NOT_BLOCKED  # A slot is free, or a worker may still join.
        holders, is_lent = list[int](), False
        for session in self._registry.sessions.values():
            row = self._tables.workers.get(session.worker_id)
            if row is None or session.pool is None or not session.pool.serves(*lane):
                continue
            slot_holders = self._slot_holders & row.running.keys()
            if len(slot_holders) >= row.spec.slots:
                holders += sorted(slot_holders)
                continue
            is_lent = True
            if len(row.running) < row.spec.slots + LENT_MAX:
                return NOT_BLOCKED
            if row.running.keys() - self._awaited.keys():
                return NOT_BLOCKED
            holders += row.running
        return (
            self._one_of(holders) if is_lent else [[ExhaustedResource("slot", "", tuple(holders))]]
        )

    def _one_of(self, waiting: Sequence[int]) -> WaitConditions:
        """Return a wait that ends when any one of these waiting jobs ends. As a shortcut, return
        NOT_BLOCKED if one of them waits for a job that is making progress.
        """
        jobs, awaited = self._tables.jobs, self._awaited
        for node in chain.from_iterable(awaited.get(job_id, ()) for job_id in waiting):
            job = jobs.get(node) if isinstance(node, int) and node not in awaited else None
            if job is not None and job.state == lifecycle.RUNNING:
                return NOT_BLOCKED
        return [waiting]


def _job_of(owner: str) -> tuple[int, bool]:
    """Parse a lock's owner name. Return the job id (0 if the owner is no job), and whether the
    job's own code acquired the lock."""
    if (block := reserved_block(owner)) is not None:
        return block.job_id, False
    kind, _, rest = owner.partition(" ")
    number, _, suffix = rest.partition(" ")
    return int(number) if kind == "job" and number.isdecimal() else 0, bool(suffix)
