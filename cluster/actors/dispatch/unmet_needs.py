"""Finds out what the job of a `Claim` lacks in order to start."""

from itertools import islice

from cluster.actors.dispatch.queues.claims import Claim, Need, Pool
from cluster.actors.dispatch.queues.lanes import Line
from cluster.actors.dispatch.queues.limit_headroom import Headroom
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.worker_resources import WorkerResources
from cluster.actors.workers.registry import WorkerRegistry
from cluster.machine.reducers.limits.assignment_checks import LimitCheck
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.workers.tables.worker_sets import Workers
from cluster.raft_state import RaftState

WORKERS_CHECKED_MAX = 32


class UnmetNeeds:
    def __init__(
        self,
        raft: RaftState,
        registry: WorkerRegistry,
        ready: ReadyQueues,
        headroom: Headroom,
        resources: WorkerResources,
    ) -> None:
        self._raft = raft
        self._pools = registry.capacity
        self._registry = registry
        self._ready = ready
        self._headroom = headroom
        self._resources = resources

    def pool_of(self, line: Line) -> Pool:
        wants = line.wants
        workers = self._pools.suitable(wants, self._pools.serving(line.key, wants))
        return Pool(workers, wants is not None and bool(wants.resources))

    def has_one_slot(self, claim: Claim) -> bool:
        """Return whether the job's workers have a single slot between them."""
        sessions = islice(self._pools.sessions(self.pool_of(claim.line).workers), 2)
        rows = (self._raft.state.tables.workers.get(each.worker_id) for each in sessions)
        return sum(row.spec.slots for row in rows if row is not None) == 1

    def all_of(self, claim: Claim) -> list[Need]:
        return [self.pool_of(claim.line), *[each.subject for each in self._checks(claim)]]

    def _checks(self, claim: Claim) -> list[LimitCheck]:
        head = claim.head()
        return [] if head is None else self._headroom.checks(claim.line.key, head)

    def waited_ms(self, claim: Claim) -> int:
        head = claim.head()
        job = head and self._raft.state.tables.jobs.find(head[2])
        return self._ready.context.now_ms - job.run_at_ms if job else 0

    def free_workers(self, claim: Claim) -> Workers:
        line = claim.line
        workers = self._pools.fitting(line.wants, self._pools.serving(line.key, line.wants))
        if self._resources.reserved and (head := claim.head()) is not None:
            return self._resources.allowed(line, head, workers)
        return workers

    def of(self, claim: Claim, *, has_slot: bool) -> dict[Need, int] | None:
        """Return each need that the job lacks, with the time of its next token or 0. Return None if
        nothing may be kept for the job, as when it is paused or has no worker."""
        ready = self._ready
        line = claim.line
        is_shed = ready.held_from_priority and claim.party.priority >= ready.held_from_priority
        if is_shed or not ready.may_start(*line.key):
            return None
        if ready.windowed and ready.line_opens_ms(line):
            return None
        head = claim.head() if self._headroom.has_budgets else None
        if head is not None and self._headroom.holding_budget(line.key, head[2]):
            return None
        lacks: dict[Need, int] = {}
        for check in self._checks(claim):
            if check.limit.paused_ms or check.is_temporary:
                return None
            room, opens_ms = self._headroom.room_under(check)
            if not room:
                lacks[check.subject] = opens_ms
        if (kept := ready.blocked.kept_from(line)) is not None:
            lacks.setdefault(kept, 0)
        elif not lacks and line.gate is not None and isinstance(line.gate.closed_by, LimitSubject):
            return None  # A rate saves up for the cost of another job.
        if not (has_slot or self.free_workers(claim)):
            pool = self.pool_of(line)
            if not pool.workers:
                return None
            lacks[pool] = 0
        return lacks

    def has_room(
        self, claim: Claim, subject: LimitSubject, after: LimitCheck | None = None
    ) -> bool:
        """Return whether the limit has room for the job, now or `after` another job's start."""
        checks = [each for each in self._checks(claim) if each.subject == subject]
        return all(self._headroom.room_under(each, after)[0] for each in checks)

    def is_held_by_waiting_jobs(self, claim: Claim, need: Need) -> bool:
        """Return whether the need may stay in use until a further job has run. That job could be
        one from which a place is kept."""
        live = self._registry.live
        state = self._raft.state
        if not live.awaited:
            return False
        if not isinstance(need, Pool):
            running = sum(each.running for each in self._checks(claim) if each.subject == need)
            return 0 < running <= len(live.waiting.holders_of(state, need))
        for session in islice(self._pools.sessions(need.workers), WORKERS_CHECKED_MAX):
            waiting = live.waiting.holders_of(state, session.worker_id)
            if need.has_resources and any(map(state.tables.job_keys.wants, waiting)):
                continue
            if live.slot_holders.isdisjoint(waiting):
                return False
        return True
