"""An index of the workers that the leader can give jobs to.

It adds groups and credit to the sets of `WorkerSets`. So the best worker for a job is found with a
few operations on integers, however many workers there are.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

from cluster.actors.dispatch.failed_releases import FailedReleases
from cluster.actors.dispatch.preemption_costs import PreemptionCosts
from cluster.actors.dispatch.rest_gates import RestGates
from cluster.actors.dispatch.start_order import Viewpoint
from cluster.actors.workers.session import Session
from cluster.machine.stored.jobs.requirements import Labels, Wants
from cluster.machine.stored.workers.capability_labels import CELERY_LABEL
from cluster.machine.stored.workers.release_restrictions import Code, code_of
from cluster.machine.stored.workers.rows import WorkerSpec
from cluster.machine.stored.workers.tables.worker_sets import (
    Workers,
    WorkerSets,
    positions_of,
    resources_of,
)
from cluster.machine.tables import Job
from cluster.policy.dispatch.rendezvous_hashing import Rendezvous
from quorate.wire.parsing.worker_price_label import PREEMPTIBLE_LABEL
lazy from cluster.actors.dispatch.order_index import Label, Order, OrderKey
lazy from cluster.machine.state import State

ANY_QUEUE = "*"
PREEMPTIBLE = PREEMPTIBLE_LABEL, "true"
CACHE_SIZE_MAX = 10_000  # Bounds the caches, because users choose the names.
PAST_POOLS_MAX = 100
GOLDEN_RATIO = 0.618_034  # The fractional parts of its multiples are evenly spread.

LaneKey = tuple[str, str]

_as_set: Callable[[tuple[str, ...]], frozenset[str]] = lru_cache(maxsize=100)(frozenset)


class Recipient(NamedTuple):
    """A worker and the number of jobs that it will get."""

    session: Session
    share: int


class WorkerShare(NamedTuple):
    """Jobs that were taken from the ready queues for a worker, and deducted from its credit."""

    session: Session
    jobs: Sequence[Job]


class GroupKey(NamedTuple):
    queues: tuple[str, ...]
    tasks: frozenset[str]
    fleet: str  # See `ShareAccounts`.
    takes_turns: bool
    runs_celery: bool
    is_preemptible: bool
    code: Code | None


class WorkerGroup:
    """Workers that serve some queues with the same code, and so share the order of their jobs. A
    worker with shared queues and a private queue is a member of two groups."""

    def __init__(self, key: GroupKey) -> None:
        self.key = key
        self.queues, self.tasks, self.fleet, self.takes_turns, self.runs_celery, _, self.code = key
        self.members: Workers = 0
        self.pool_count = 0
        self.viewpoint = Viewpoint()
        self.orders: dict[Label | None, dict[OrderKey, Order]] = {}  # See `OrderIndex`.


class DispatchPool:
    """Workers with the same queues, tasks and labels. Their queues take turns together."""

    def __init__(
        self, capacity: DispatchPools, key: Hashable, spec: WorkerSpec, groups: list[WorkerGroup]
    ) -> None:
        self.capacity = capacity
        self.key = key
        self.labels = spec.labels
        self.resources = resources_of(spec.labels)
        self.groups = groups
        self.size = 0
        # Where its turns begin, as a fraction of the cycle, so that pools do not move in step.
        self.first_turn = max([each.pool_count for each in groups], default=0) * GOLDEN_RATIO % 1
        self.viewpoint: Viewpoint | None = None

    def serves(self, queue: str, name: str) -> bool:
        return any(group in self.groups for group in self.capacity.groups_serving((queue, name)))


class DispatchPools(WorkerSets):
    """All eligible workers of this leader."""

    def __init__(self, state: Callable[[], State] | None = None) -> None:
        self._state = state
        self.preemption_costs = PreemptionCosts(state)
        self.failed_releases = FailedReleases()
        self._sessions: dict[int, Session] = {}  # By the position of their bits.
        self.clear()

    def clear(self) -> None:
        for session in self._sessions.values():
            session.pool = None
            session.bit = 0
        super().__init__()
        self._sessions = {}
        self._pools: dict[Hashable, DispatchPool] = {}
        self._past_viewpoints: dict[Hashable, Viewpoint] = {}  # A restart keeps the turns.
        self.groups: dict[GroupKey, WorkerGroup] = {}
        self._groups_by_queue: dict[str, list[WorkerGroup]] = {}
        self._serving: dict[LaneKey, list[WorkerGroup]] = {}
        self._by_credit: dict[int, Workers] = {}
        self._next_positions: dict[tuple[int, int], int] = {}  # See `most_credit`.
        self._deprioritised: Workers = 0  # They have recently failed or lagged.
        self.rests = RestGates()
        self.free: Workers = 0  # The workers with credit.
        self.homes = Rendezvous()
        self.is_mixed = False  # Whether some workers are preemptible and others are not.
        # What the dispatcher has not seen yet.
        self.has_new_restrictions = False
        self.new_groups: dict[WorkerGroup, None] = {}
        self.newly_free: dict[Session, None] = {}

    # -- changes ---------------------------------------------------------------------------------

    def check_deploys(self) -> None:
        if self._state is not None and self.follow_deploys(self._state()):
            self.has_new_restrictions = True

    def admit(self, session: Session, spec: WorkerSpec) -> None:
        """Make the worker eligible for the queues and tasks in `spec`."""
        key = spec.queues, _as_set(spec.tasks), tuple(sorted(spec.labels.items()))
        if session.pool is None or session.pool.key != key:
            pool = self._pools.get(key) or self._new_pool(key, spec)
            self.dismiss(session)
            self.check_deploys()
            position = self._enter(pool.labels)
            if self._state is not None:
                self.follow_deploys(self._state())  # New code has new groups, which have no jobs.
            self._sessions[position] = session
            self.homes.put(position, session.worker_id)
            session.bit = 1 << position
            session.pool = pool
            pool.size += 1
            self._toggle_membership(session, pool)
            self.change_credit(session, 0, session.credit)
        if session.is_last != bool(self._deprioritised & session.bit):
            self._deprioritised ^= session.bit

    def dismiss(self, session: Session) -> None:
        """Remove the worker from the index, so that it gets no jobs."""
        pool = session.pool
        if pool is None:
            return
        self.failed_releases.remember(session.worker_id, pool.labels)
        self._exit(session.position, pool.labels)
        self._toggle_membership(session, pool)
        self.change_credit(session, session.credit, 0)
        self._deprioritised &= self._everybody
        self.rests.remove(session.bit)
        del self._sessions[session.position]
        self.newly_free.pop(session, None)
        session.pool = None
        session.bit = 0
        pool.size -= 1
        if not pool.size:
            self._drop_pool(pool)

    def _toggle_membership(self, session: Session, pool: DispatchPool) -> None:
        for group in pool.groups:
            group.members ^= session.bit
        self.is_mixed = self.labelled(PREEMPTIBLE) not in (0, self._everybody)

    def change_credit(self, session: Session, old: int, new: int) -> None:
        bit, by_credit = session.bit, self._by_credit
        if old > 0 and (others := by_credit.pop(old) ^ bit):
            by_credit[old] = others
        if new > 0:
            by_credit[new] = by_credit[new] | bit if new in by_credit else bit
        if (old > 0) is not (new > 0):
            self.free ^= bit
            if new > 0:
                self.newly_free[session] = None

    def _new_pool(self, key: Hashable, spec: WorkerSpec) -> DispatchPool:
        queues = [ANY_QUEUE] if ANY_QUEUE in spec.queues else sorted({*spec.queues})
        # Queues that the same groups serve so far are likely to stay together.
        parts: dict[tuple[WorkerGroup, ...], list[str]] = {}
        for queue in queues:
            parts.setdefault(tuple(self._groups_by_queue.get(queue, ())), []).append(queue)
        takes_turns = len(queues) > 1 or ANY_QUEUE in queues
        fleet = next((groups[0].fleet for groups in parts if groups), min(queues, default=""))
        traits = fleet, takes_turns, CELERY_LABEL in spec.labels, PREEMPTIBLE in spec.labels.items()
        code = code_of(spec.labels)
        keys = [
            GroupKey(tuple(part), _as_set(spec.tasks), *traits, code) for part in parts.values()
        ]
        groups = [self.groups.get(each) or self._new_group(each) for each in keys]
        pool = self._pools[key] = DispatchPool(self, key, spec, groups)
        pool.viewpoint = self._past_viewpoints.pop(key, None)
        for group in groups:
            group.pool_count += 1
        return pool

    def _new_group(self, key: GroupKey) -> WorkerGroup:
        group = self.groups[key] = WorkerGroup(key)
        if key.is_preemptible:
            group.viewpoint.delay_ms = self._overtake_window_ms
        for queue in group.queues:
            self._groups_by_queue.setdefault(queue, []).append(group)
        self.new_groups[group] = None
        self._serving.clear()
        return group

    def _drop_pool(self, pool: DispatchPool) -> None:
        del self._pools[pool.key]
        if pool.viewpoint is not None:
            self._past_viewpoints[pool.key] = pool.viewpoint
            if len(self._past_viewpoints) > PAST_POOLS_MAX:
                del self._past_viewpoints[next(iter(self._past_viewpoints))]
        for group in pool.groups:
            group.pool_count -= 1
            if group.pool_count:
                continue
            del self.groups[group.key]
            group.orders.clear()
            self.new_groups.pop(group, None)
            self._serving.clear()
            for queue in group.queues:
                self._groups_by_queue[queue].remove(group)
                if not self._groups_by_queue[queue]:
                    del self._groups_by_queue[queue]

    # -- filters ---------------------------------------------------------------------------------

    def groups_serving(self, lane: LaneKey, wants: Wants | None = None) -> list[WorkerGroup]:
        """Return the groups that offer this queue and task, and whose release may take the job. No
        worker is in two of them."""
        groups = self._serving.get(lane)
        if groups is None:
            if len(self._serving) >= CACHE_SIZE_MAX:
                self._serving.clear()
            groups = self._serving[lane] = [
                group
                for queue in dict.fromkeys((lane[0], ANY_QUEUE))
                for group in self._groups_by_queue.get(queue, ())
                if lane[1] in group.tasks
            ]
        if not self.restrictions:
            return groups
        return [
            group
            for group in groups
            if group.code is None
            or group.code not in self.restrictions
            or self.restrictions[group.code].allows(lane, wants)
        ]

    def serving(self, lane: LaneKey, wants: Wants | None = None) -> Workers:
        """Return the members of `groups_serving`, busy or not, unless they rest from such a job
        and may not take a probe."""
        workers = 0
        for group in self.groups_serving(lane, wants):
            workers |= group.members
        if workers & self.rests.workers:
            resting = self.rests.resting(lane, self.suitable(wants, workers))
            workers ^= resting & ~self.rests.probing(lane)
        return workers

    def offering(self, lane: LaneKey, wants: Wants | None = None) -> Workers:
        """Return all members of `groups_serving`, including those that rest."""
        return sum([group.members for group in self.groups_serving(lane, wants)])

    def resting(self, lane: LaneKey, wants: Wants | None) -> Workers:
        """Return the workers that get such a job only as a probe, now or after a pause."""
        if not self.rests:
            return 0
        return self.rests.resting(lane, self.suitable(wants, self.offering(lane, wants)))

    def fitting(self, wants: Wants | None, workers: Workers) -> Workers:
        """Return those of the workers that have a free slot and meet the requirements now."""
        workers &= self.free
        if wants is None or not workers:
            return workers
        if wants.requires or wants.avoids:
            workers = self.with_labels(wants, workers)
        return self.unused.having(wants, workers)

    def is_any_taking_jobs(self, workers: Workers, wants: Wants | None, since_ms: int) -> bool:
        """Return whether one of the workers has room for such a job, or has started any job since
        that time."""
        if self.fitting(wants, workers):
            return True
        return any(session.started_ms >= since_ms for session in self.sessions(workers))

    def with_credit(self, credit: int) -> Workers:
        return self._by_credit.get(credit, 0)

    def rarest(self, labels: Labels) -> tuple[str, str] | None:
        """Return the label that the fewest workers have."""
        return min(labels, key=lambda each: self.labelled(each).bit_count(), default=None)

    def sessions(self, workers: Workers) -> Iterator[Session]:
        return map(self._sessions.__getitem__, positions_of(workers))

    def worker_counts(
        self, queue: str, name: str, wants: Wants | None = None, avoided: Workers = 0
    ) -> tuple[int, int]:
        """Return how many workers suit such a job, and how many of them have credit."""
        workers = self.suitable(wants, self.serving((queue, name), wants)) & ~avoided
        return workers.bit_count(), (workers & self.free).bit_count()

    def free_for(self, queue: str, name: str, wants: Wants | None) -> Iterable[Session]:
        """Return the workers with credit that serve this queue and task."""
        return self.sessions(self.serving((queue, name), wants) & self.free)

    # -- ranks -----------------------------------------------------------------------------------

    def preferred(
        self,
        workers: Workers,
        wants: Wants | None = None,
        is_preemptible: bool | None = None,
        *,
        last: Workers | None = None,
        failed: Workers = 0,
    ) -> Workers:
        """Return the best of these workers: by the number of preferred labels, then by health, then
        by whether their code is current, then by whether the job has `failed` on them, and then by
        whether they are preemptible. If `last` is given, those workers take the lower rank instead
        of the workers of earlier code."""
        if wants is not None and wants.prefers:
            at_least = [workers]  # By a number of preferences, the workers that meet that many.
            for label in wants.prefers:
                labelled = self.labelled(label)
                pairs = zip(at_least, [*at_least[1:], 0], strict=True)
                at_least = [workers, *[same | (fewer & labelled) for fewer, same in pairs]]
            workers = next(filter(None, reversed(at_least)), 0)
        if self._deprioritised:
            workers = workers & ~self._deprioritised or workers
        if last is None:
            last = self.superseded
        if last:
            workers = workers & ~last or workers
        if failed:
            workers = workers & ~failed or workers
        if is_preemptible is not None:
            preemptible = workers & self.labelled(PREEMPTIBLE)
            workers = (preemptible if is_preemptible else workers ^ preemptible) or workers
        return workers

    def has_choice_of_release(self, lane: LaneKey, wants: Wants | None) -> bool:
        """Return whether both current and earlier code have a free worker for such a job."""
        if not self.superseded:
            return False
        workers = self.serving(lane, wants) & self.free
        return workers & self.superseded not in (0, workers)

    def most_credit(self, workers: Workers, among: Workers) -> Session:
        """Return the one of these free workers that has the most credit. Equal workers take turns,
        which are kept for the more stable set `among`: see `end_turn`."""
        if workers & (workers - 1):
            for credit in sorted(self._by_credit, reverse=True):
                if best := workers & self._by_credit[credit]:
                    break
            start = self._next_positions.get(_digest(among), 0)
            best = best >> start << start or best
            workers = best ^ (best - 1)
        return self._sessions[workers.bit_length() - 1]

    def end_turn(self, session: Session, among: Workers) -> None:
        """Put the worker behind its equals in the set `among`."""
        if len(self._next_positions) >= CACHE_SIZE_MAX:
            self._next_positions.clear()
        self._next_positions[_digest(among)] = session.bit.bit_length()

    def _may_be_probe(self, lane: LaneKey) -> bool:
        return bool(self.rests.probing(lane) & self.resting(lane, None))

    def choose_worker(self, lane: LaneKey, is_preemptible: bool | None = None) -> Session | None:
        """Choose the worker for one new job without requirements. Its credit is not changed. While
        the choice depends on the job, only the dispatcher chooses."""
        if self.rests and self._may_be_probe(lane):
            return None
        serving = self.serving(lane)
        workers = serving & self.free
        if not workers:
            return None
        if not serving & (serving - 1):
            return self._sessions[serving.bit_length() - 1]
        session = self.most_credit(self.preferred(workers, None, is_preemptible), serving)
        self.end_turn(session, serving)
        return session

    def choose_recipients(
        self,
        queue: str,
        name: str,
        count: int,
        jobs_max: int,
        recipients_max: int,
        is_preemptible: bool | None = None,
    ) -> list[Recipient]:
        """Divide `count` new jobs without requirements among the best workers, with one share for
        each. Their credit is not changed. While the choice depends on the job, return none."""
        if self.rests and self._may_be_probe((queue, name)):
            return []
        serving = self.serving((queue, name))
        workers = self.preferred(serving & self.free, None, is_preemptible)
        recipients: list[Recipient] = []
        while count and workers and len(recipients) < recipients_max:
            session = self.most_credit(workers, serving)
            self.end_turn(session, serving)
            share = min(-(-count // workers.bit_count()), session.credit, jobs_max)
            recipients.append(Recipient(session, share))
            count -= share
            workers ^= session.bit
        return recipients

    def _overtake_window_ms(self, lane: LaneKey, priority: float) -> int:
        """Return how long a preemptible worker passes over this lane's jobs in favour of newer
        jobs, because a stable worker may soon be free."""
        if all(group.key.is_preemptible for group in self.groups_serving(lane)):
            return 0
        return self.preemption_costs.overtake_window_ms(lane, priority)


def _digest(workers: Workers) -> tuple[int, int]:
    """Return a short key for a set. The hash alone repeats after every 61 bits."""
    return workers.bit_length(), hash(workers)
