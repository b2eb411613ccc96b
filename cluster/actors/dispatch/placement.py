"""Places jobs that have requirements (labels or resources) on suitable workers.

Such jobs are placed first, the most urgent first, so that a plain job does not take the only
suitable slot. Priority and age still apply: a plain job that is ahead in line gets the slot if it
has no free slot elsewhere.

There may be a lane for each of ten thousand hosts. So a lane is examined when it gets a job, and is
then parked until a suitable worker has new capacity.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from heapq import heappop, heappush, merge
from itertools import count, islice
from operator import itemgetter
from typing import Any, NamedTuple

from sortedcontainers import SortedList

from cluster.actors.dispatch.available_worker_index import DispatchPool, WorkerShare
from cluster.actors.dispatch.queues.fair_share import FairShareGroup
from cluster.actors.dispatch.queues.keyed_lane import KeyedLane
from cluster.actors.dispatch.queues.lane_heaps import (
    NO_HELD_PRIORITY,
    AnyLane,
    LaneEntry,
    LaneHeaps,
    headroom_of,
)
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.sticky_routing import sticky_value
from cluster.actors.workers.registry import WorkerRegistry
from cluster.actors.workers.session import Session
from cluster.machine.base.schedule_timing_types import COUNT_MAX
from cluster.machine.jobs.storage.waiting_job_ranges import HeadKey
from cluster.machine.tables import Job, Tables
from cluster.machine.workers.job_requirements import (
    Amounts,
    Labels,
    ResourceReservations,
    Wants,
    covers,
    meets_requirements,
    offered_amount,
    preferences_met,
)
from cluster.policy.dispatch.hash_ring import RING_SIZE, HashRing
from cluster.raft_state import RaftState

LANES_AT_ONCE = 2_000  # Lanes that one pass sorts by their first jobs.
CHECKS_AT_ONCE = 5_000  # The work budget of one pass, in worker checks.
LANES_PER_CHECK = 4  # Checking this many parked lanes costs as much as one worker check.
CHECKS_FOR_SHARE = 20  # The cost of building one share, in worker checks.
# Use the label index if it yields fewer than a quarter of the free workers.
INDEX_SELECTIVITY_MIN = 4

LaneKey = tuple[str, str]
# The candidate workers for a lane. None means all workers.
CandidateSessions = dict[Session, None] | None
DemandKey = tuple[LaneKey, Labels, Labels, tuple[str, ...]]

Label = tuple[str, str]
ParkedEntry = tuple[HeadKey, int, KeyedLane]
SWEEP_THRESHOLD_MIN = (
    1_000  # With fewer parked lanes, sweeping out the empty ones is not worthwhile.
)
NO_LABEL = ("", "")


def _no_preference(session: Session) -> int:
    return 0


class Placement:
    """Matches jobs with requirements to workers. `opens_ms` is when the next lane qualifies for a
    reserved worker, or 0. `has_more_work` means that the last pass ran out of its budget."""

    def __init__(self, raft: RaftState, registry: WorkerRegistry, ready: ReadyQueues) -> None:
        self._raft = raft
        self._registry = registry
        self._ready = ready
        self._in_flight_jobs: dict[int, tuple[int, Wants]] = {}  # Assignments in flight, by job id.
        self._in_flight_resources = ResourceReservations()
        self._reserved_workers = ReservedWorkers(raft, registry, self._may_start)
        self._awake: dict[LaneKey, dict[KeyedLane, CandidateSessions]] = {}  # Lanes to examine.
        self._parked = ParkedLanes()
        self._rotation = count()  # Rotates the order of equally good workers.
        # Workers to check against parked lanes, each with the lane after which to resume.
        self._changed_workers: dict[Session, ParkedEntry | None] = {}
        self._deferred_workers: dict[Session, ParkedEntry | None] = {}
        self._settled_workers: set[int] = set()  # Workers whose in-flight resources were settled.
        self._unmet_demands: dict[
            DemandKey, Amounts
        ] = {}  # Demands that no worker could meet in this pass.
        self._budget = 0
        self.has_more_work = False

    @property
    def opens_ms(self) -> int:
        return self._reserved_workers.opens_ms

    @property
    def has_freed_resources(self) -> bool:
        """Whether workers have freed resources that waiting jobs may need. A worker's credit
        returns before its resources do, so the dispatcher needs a separate wake-up for this.
        """
        return len(self._parked) > 0 and bool(self._tables.job_keys.reservations.freed)

    @property
    def _tables(self) -> Tables:
        return self._raft.state.tables

    def forget(self) -> None:
        """Drop all in-flight assignments, and stop tracking changes."""
        self._in_flight_jobs.clear()
        self._in_flight_resources = ResourceReservations()
        self.pause()

    def pause(self) -> None:
        """Stop tracking changes to lanes and workers, and drop the worker reservations. The next
        placement pass starts from scratch.
        """
        self._reserved_workers.forget()
        self._ready.changed_placed_lanes = self._registry.capacity.news = None
        self._tables.job_keys.reservations.freed = None

    def clear_in_flight(self, job_ids: Iterable[int]) -> None:
        """Stop counting these jobs' resources as in flight, because the replicated state now shows
        whether the jobs were assigned.
        """
        for job_id in job_ids if self._in_flight_jobs else ():
            if (assignment := self._in_flight_jobs.pop(job_id, None)) is not None:
                self._in_flight_resources.reserve(*assignment, -1)
                self._settled_workers.add(assignment[0])

    def place_jobs(self, jobs_max: int) -> list[WorkerShare]:
        """Match ready jobs that require labels or resources to workers, and return each worker's
        share. If there is no share and `has_more_work` is False, no job can be placed.
        """
        self._budget, self.has_more_work = CHECKS_AT_ONCE, False
        self._unmet_demands.clear()
        self._collect_changes()
        shares: list[WorkerShare] = []
        for _, lane, candidates in sorted(self._startable_lanes(), key=itemgetter(0)):
            if self._budget <= 0:
                self.has_more_work = True
                break
            lane_shares = self._serve(lane, candidates, jobs_max)
            shares += lane_shares
            if not lane_shares and not self._is_blocked(lane.key):
                self._park_lane(lane)
        self._reserved_workers.reserve_one(self._parked)
        self._changed_workers.update(
            (each, resume_after)
            for each, resume_after in self._deferred_workers.items()
            if each.credit > 0
        )
        self._deferred_workers.clear()
        self.has_more_work |= bool(self._changed_workers)
        # In that case only the next round can find more.
        self.has_more_work &= not self._ready.has_more_work
        return shares

    # -- who is looked at ------------------------------------------------------------------------

    def _collect_changes(self) -> None:
        """Collect the lanes and workers that have changed since the last pass."""
        reservations, capacity = self._tables.job_keys.reservations, self._registry.capacity
        lanes, changed_workers, freed = (
            self._ready.changed_placed_lanes,
            capacity.news,
            reservations.freed,
        )
        self._ready.changed_placed_lanes, capacity.news, reservations.freed = {}, {}, set()
        self._reserved_workers.end_obsolete()
        if (
            lanes is None or changed_workers is None or freed is None
        ):  # Tracking was off, so start over.
            self._awake, self._parked = {}, ParkedLanes()
            self._reserved_workers.forget()
            lanes, changed_workers, freed = dict.fromkeys(self._ready.all_placed()), {}, set()
        for lane in lanes:
            self._parked.drop(lane)
            self._awake.setdefault(lane.key, {})[lane] = None
        freed |= self._settled_workers | self._reserved_workers.freed
        self._settled_workers.clear()
        self._reserved_workers.freed.clear()
        sessions = self._registry.sessions
        self._changed_workers.update(changed_workers)
        self._changed_workers.update((sessions[each], None) for each in freed if each in sessions)
        if not self._parked:
            self._changed_workers.clear()
        while self._changed_workers and self._budget > 0:
            self._wake_for(*self._changed_workers.popitem())

    def _wake_for(self, session: Session, after: ParkedEntry | None) -> None:
        """Wake parked lanes that fit this worker, up to one per free slot. Any further lanes are
        woken in the next pass."""
        row, pool = self._tables.workers.get(session.worker_id), session.pool
        if row is None or pool is None:
            return
        free_slots, unused, blocked = session.credit, dict[str, int](), dict[LaneKey, bool]()
        held_from = self._ready.held_from_priority or NO_HELD_PRIORITY
        for scanned, entry in enumerate(self._parked.matching(pool, row.spec.labels, after), 1):
            if free_slots <= 0 or self._budget <= 0:
                self._deferred_workers[session] = after
                break
            self._budget -= not scanned % LANES_PER_CHECK
            after, (head, _, lane) = entry, entry
            assert lane.wants is not None
            for name, amount in lane.wants.resources:
                if name not in unused:
                    unused[name] = self._unused_amount(session.worker_id, row.spec.labels, name)
                if unused[name] < amount:
                    break
            else:
                if not meets_requirements(row.spec.labels, lane.wants):
                    continue
                if lane.key not in blocked:
                    blocked[lane.key] = self._is_blocked(lane.key)
                free_slots -= (
                    not blocked[lane.key] and head[0] < held_from
                )  # A blocked lane uses no slot.
                candidates = self._awake.setdefault(lane.key, {}).setdefault(lane, {})
                if candidates is not None:
                    candidates[session] = None

    def _startable_lanes(self) -> Iterator[tuple[HeadKey, KeyedLane, CandidateSessions]]:
        """Yield the lanes that are not parked and can start a job now, each with its first job's
        sort key and its candidate workers.
        """
        held_from = self._ready.held_from_priority or NO_HELD_PRIORITY
        # In an overload, held-back lanes stay awake and must not use up the budget.
        lanes_left = LANES_AT_ONCE if held_from == NO_HELD_PRIORITY else COUNT_MAX
        for key, lanes in list(self._awake.items()):
            if self._is_blocked(key):
                continue
            if lanes_left <= 0:
                self.has_more_work = True
                break
            batch = [*islice(lanes.items(), lanes_left)]
            lanes_left -= len(batch)
            self.has_more_work |= len(batch) < len(lanes)
            for lane, candidates in batch:
                head = lane.head()
                if head is not None and head[0] < held_from:
                    yield head, lane, candidates
                elif head is None and not self._ready.has_more_work:
                    self._remove_from_awake(
                        lane
                    )  # The lane reports when it has a job that can start.
                    self._parked.drop(lane)

    def _is_blocked(self, key: LaneKey) -> bool:
        """Return whether a pause or limit blocks all jobs of this queue and task."""
        headroom = self._ready.headroom
        return not self._ready.may_start(*key) or (
            headroom is not None and not headroom.for_lane(key)
        )

    def _may_start(self, lane: KeyedLane) -> bool:
        """Return whether the lane's first job could start on a free worker."""
        head, held_from = lane.head(), self._ready.held_from_priority or NO_HELD_PRIORITY
        return head is not None and head[0] < held_from and not self._is_blocked(lane.key)

    def _remove_from_awake(self, lane: KeyedLane) -> None:
        lanes = self._awake.get(lane.key, {})
        lanes.pop(lane, None)
        if not lanes:
            self._awake.pop(lane.key, None)

    def _park_lane(self, lane: KeyedLane) -> None:
        """Park the lane until a worker that may suit it has capacity."""
        self._remove_from_awake(lane)
        wants, head = lane.wants, lane.head()
        if wants is None or head is None:
            return
        if lane not in self._parked:
            labels = self._tables.workers.labels
            rarest_label = min(
                wants.requires, key=lambda label: len(labels.with_all([label]) or ()), default=None
            )
            self._parked.add(lane, head, rarest_label)
        if wants.resources:
            self._reserved_workers.wait(lane)

    # -- who takes it ----------------------------------------------------------------------------

    def _candidates(self, lane: KeyedLane, wants: Wants) -> Iterator[Session]:
        """Yield the workers with a free slot: preferred workers first, then by credit."""
        capacity, labels = self._registry.capacity, self._tables.workers.labels
        free = capacity.worker_counts(*lane.key)[1]
        if not free:
            return
        score_of, best_score = self._scoring(lane, wants)
        matching_ids = labels.with_all(wants.requires)
        if matching_ids is not None and INDEX_SELECTIVITY_MIN * len(matching_ids) < free:
            yield from self._ranked(matching_ids, lane, wants)
            return
        preferred = [labels.values(name).get(value, ()) for name, value in wants.prefers]
        if best_score == len(preferred) and INDEX_SELECTIVITY_MIN * sum(map(len, preferred)) < free:
            preferred_ids = dict.fromkeys(worker_id for each in preferred for worker_id in each)
            yield from self._ranked(preferred_ids, lane, wants)
            yield from (s for s in capacity.free_for(*lane.key) if s.worker_id not in preferred_ids)
            return
        for score in range(best_score, -1, -1):
            for session in capacity.free_for(*lane.key):
                if score_of(session) == score:
                    yield session

    def _ranked(self, worker_ids: Iterable[int], lane: KeyedLane, wants: Wants) -> list[Session]:
        """Sort these workers by preference and credit, and drop those without credit. Ties
        rotate."""
        sessions = self._registry.sessions
        found = [
            session
            for worker_id in worker_ids
            if (session := sessions.get(worker_id)) is not None
            and session.credit > 0
            and session.pool is not None
            and session.pool.serves(*lane.key)
        ]
        rotation = next(self._rotation) % len(found) if found else 0
        score_of, _ = self._scoring(lane, wants)
        return sorted(
            found[rotation:] + found[:rotation],
            key=lambda each: (-score_of(each), each.is_last, -each.credit),
        )

    def _scoring(self, lane: KeyedLane, wants: Wants) -> tuple[Callable[[Session], int], int]:
        """Return a function that scores a worker for the lane's next job, and the highest score.
        Preferred labels count more than whether the worker is preemptible."""
        capacity, workers = self._registry.capacity, self._tables.workers
        head = lane.head() if capacity.is_mixed else None
        job = self._tables.jobs.get(head[2]) if head is not None else None
        wants_preemptible = (
            capacity.preemption_costs.prefer_placed(job, wants) if job is not None else None
        )
        if wants_preemptible is None and not wants.prefers:
            return _no_preference, 0

        def score(session: Session) -> int:
            row = workers.get(session.worker_id)
            met = preferences_met(row.spec.labels, wants) if row is not None else 0
            if wants_preemptible is None:
                return met
            matches_kind = (
                session.pool is not None and session.pool.is_preemptible is wants_preemptible
            )
            return 2 * met + matches_kind

        preference_count = len(wants.prefers)
        return score, preference_count if wants_preemptible is None else 2 * preference_count + 1

    def _eligible_workers(
        self, lane: KeyedLane, wants: Wants, candidates: CandidateSessions, workers_max: int
    ) -> list[Session]:
        """Return up to `workers_max` workers that can take a job of the lane now, in the order of
        `_candidates`."""
        names = tuple([name for name, _ in wants.resources])
        demand_key, found = (lane.key, wants.requires, wants.avoids, names), list[Session]()
        failed = self._unmet_demands.get(demand_key)
        if (
            candidates is None
            and failed is not None
            and not self._reserved_workers
            and covers(wants.resources, failed)
        ):
            return found  # An equal or smaller demand has already failed.
        workers = self._tables.workers
        sessions = (
            self._candidates(lane, wants)
            if candidates is None
            else self._ranked([s.worker_id for s in candidates], lane, wants)
        )
        for session in sessions:
            self._budget -= 1
            row = workers.get(session.worker_id)
            if row is None or not meets_requirements(row.spec.labels, wants):
                continue
            if self._jobs_that_fit(session, wants) > 0 and self._reserved_workers.may_use(
                session.worker_id, lane, wants
            ):
                found.append(session)
                if len(found) >= workers_max:
                    break
        if candidates is None and not found:
            self._unmet_demands[demand_key] = wants.resources
        return found

    def _serve(
        self, lane: KeyedLane, candidates: CandidateSessions, jobs_max: int
    ) -> list[WorkerShare]:
        wants, shares = lane.wants, list[WorkerShare]()
        assert wants is not None
        if lane.queue in self._ready.sticky:
            return self._serve_by_key(
                lane, wants, self._eligible_workers(lane, wants, candidates, COUNT_MAX), jobs_max
            )
        score_of, _ = self._scoring(lane, wants)
        eligible = [
            (score_of(session), session)
            for session in self._eligible_workers(lane, wants, candidates, len(lane))
        ]
        workers_by_score = Counter(score for score, _ in eligible)
        suitable = {session for _, session in eligible}
        for score, session in eligible:
            if lane.head() is None:
                break
            # Less preferred workers get jobs only when these are full.
            even_share = -(-len(lane) // workers_by_score[score])
            workers_by_score[score] -= 1
            placed_max = min(self._jobs_that_fit(session, wants), even_share)
            if jobs := self._take(lane, session, suitable, placed_max, jobs_max):
                shares.append(WorkerShare(session, jobs))
        return shares

    def _take(
        self, lane: KeyedLane, session: Session, suitable: Container[Session], placed_max: int,
        jobs_max: int,
    ) -> Sequence[Job]:  # fmt: skip
        """Takes up to `placed_max` jobs of the lane for a worker, and the plain jobs that are ahead
        of them in line; at most `jobs_max` in all. `suitable` are the workers that suit the
        lane."""
        assert lane.wants is not None and session.pool is not None
        plain_lanes, count = session.pool.served_lanes(self._ready), min(session.credit, jobs_max)
        taken: list[Job] = []
        placed: list[Job] = []
        competing_lanes: set[AnyLane] = set()  # plain lanes that need this worker's slots
        is_contested = plain_lanes.begin_round()
        while len(taken) < count and len(placed) < placed_max and (head := lane.head()) is not None:
            plain_entry = self._first_plain(plain_lanes, lane) if is_contested else None
            if plain_entry is not None and plain_entry[0] < head:
                # `take` keeps the turns of tenants and weighted queues, and charges them.
                if plain_entry[2] not in competing_lanes and not self._fits_elsewhere(
                    plain_entry[2], suitable
                ):
                    competing_lanes.add(plain_entry[2])
                jobs = plain_lanes.take(1) if plain_entry[2] in competing_lanes else ()
                is_contested = bool(jobs)
                taken += jobs
                continue
            wanted = (
                1 if plain_entry is not None else min(count - len(taken), placed_max - len(placed))
            )
            jobs = self._ready.take([lane], wanted)
            taken += jobs
            placed += jobs
            if plain_entry is None or not jobs:
                break
        session.credit -= len(taken)
        if placed:
            self._reserve_for_jobs(session.worker_id, lane.wants, placed)
        return taken

    def _first_plain(self, plain: LaneHeaps, lane: KeyedLane) -> LaneEntry | None:
        """Return the heap entry of the first job without worker requirements that may start.
        Priorities count only within the lane's tenant, or within its queue if queues have weights.
        """
        firsts = (self._first_of_group(plain, group) for group in plain.rivals_of(lane))
        return min(filter(None, firsts), default=None)

    def _first_of_group(self, plain: LaneHeaps, group: FairShareGroup) -> LaneEntry | None:
        headroom = self._ready.headroom
        while (first := plain.first(group)) is not None:
            if headroom is None or headroom_of(headroom, first[2]):
                break
            plain.take_first(group, 0)  # sets the lane aside until its limit has room again
        return first

    def _fits_elsewhere(self, plain: AnyLane, suitable: Container[Session]) -> bool:
        """Return whether all jobs of `plain`, a lane without requirements, fit into the free slots
        of workers that are not in `suitable`.
        """
        jobs_left = self._ready.startable_count(plain)
        for session in self._registry.capacity.free_for(*plain.key):
            self._budget -= 1
            if session not in suitable:
                jobs_left -= session.credit
                if jobs_left <= 0:
                    return True
        return False

    def _serve_by_key(
        self, lane: KeyedLane, wants: Wants, eligible: list[Session], jobs_max: int
    ) -> list[WorkerShare]:
        """Assign the jobs of a queue with sticky routing. Among equally preferred workers, each job
        goes to the one that is nearest to its key on the hash ring.
        """
        ring, jobs_by_worker = HashRing(), dict[Session, list[Job]]()
        score_of, _ = self._scoring(lane, wants)
        scores = {session: score_of(session) for session in eligible}
        for session in eligible:
            ring.add(session.worker_id)
        suitable = set(eligible)
        while eligible and jobs_max and (head := lane.head()) is not None:
            value = sticky_value(self._raft.state, self._ready, lane.queue, head[2])
            nearest = ring.nearest(value) if value is not None else []
            distances = {worker_id: distance for distance, worker_id in reversed(nearest)}
            session = min(
                eligible,
                key=lambda e: (-scores[e], distances.get(e.worker_id, RING_SIZE), -e.credit),
            )
            if session.credit <= 0 or self._jobs_that_fit(session, wants) <= 0:
                eligible.remove(session)
                continue
            jobs = self._take(lane, session, suitable, 1, jobs_max)
            if not jobs:
                break
            jobs_max -= len(jobs)
            jobs_by_worker.setdefault(session, []).extend(jobs)
        return [WorkerShare(session, jobs) for session, jobs in jobs_by_worker.items()]

    def _jobs_that_fit(self, session: Session, wants: Wants) -> int:
        """Return how many jobs with these requirements fit into the worker's free resources."""
        if not wants.resources:
            return COUNT_MAX
        worker_id = session.worker_id
        labels = self._tables.workers[worker_id].spec.labels
        fit_counts = (
            self._unused_amount(worker_id, labels, name) // amount
            for name, amount in wants.resources
            if amount
        )
        return max(min(fit_counts, default=COUNT_MAX), 0)

    def _unused_amount(self, worker_id: int, labels: Mapping[str, str], name: str) -> int:
        """Return the worker's unused amount of a resource."""
        reserved = self._tables.job_keys.reservations.reserved_amount(worker_id, name)
        return (
            offered_amount(labels, name)
            - reserved
            - self._in_flight_resources.reserved_amount(worker_id, name)
        )

    def _reserve_for_jobs(self, worker_id: int, wants: Wants, jobs: Sequence[Job]) -> None:
        self._reserved_workers.end_reservation(worker_id)
        self._budget -= CHECKS_FOR_SHARE
        for job in jobs:
            self._in_flight_jobs[job.id] = worker_id, wants
            self._in_flight_resources.reserve(worker_id, wants, +1)


class ParkedLanes:
    """The lanes whose requirements no free worker meets, indexed by queue and task, and by one
    label that their jobs require.

    A parked lane costs nothing until a suitable worker has capacity. The lanes that may fit that
    worker are then looked up, the most urgent first.
    """

    def __init__(self) -> None:
        self._entries: dict[KeyedLane, tuple[Label, ParkedEntry]] = {}
        self._lanes: dict[tuple[str, str], dict[str, dict[str, Any]]] = {}
        self._tie_breakers = count()  # Breaks ties, because lanes are not comparable.
        self._sweep_threshold = SWEEP_THRESHOLD_MIN

    def __contains__(self, lane: object) -> bool:
        return lane in self._entries

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, lane: KeyedLane, head: HeadKey, label: Label | None) -> None:
        self.drop(lane)
        if len(self._entries) >= self._sweep_threshold:
            for other in [other for other in self._entries if other.is_empty]:
                self.drop(other)
            self._sweep_threshold = 2 * len(self._entries) + SWEEP_THRESHOLD_MIN
        name, value = label or NO_LABEL
        entry = head, next(self._tie_breakers), lane
        self._entries[lane] = (name, value), entry
        values = self._lanes.setdefault(lane.key, {}).setdefault(name, {})
        values.setdefault(value, SortedList()).add(entry)

    def drop(self, lane: KeyedLane) -> None:
        if lane not in self._entries:
            return
        (name, value), entry = self._entries.pop(lane)
        names = self._lanes[lane.key]
        names[name][value].remove(entry)
        if not names[name][value]:
            del names[name][value]
        if not names[name]:
            del names[name]
        if not names:
            del self._lanes[lane.key]

    def matching(
        self, pool: DispatchPool, labels: Mapping[str, str], after: ParkedEntry | None
    ) -> Iterator[ParkedEntry]:
        """Yield the lanes after `after` that may fit a worker with this pool and these labels."""
        found: list[Any] = []
        for key, names in self._lanes.items():
            if pool.serves(*key):
                for name, values in names.items():
                    value = labels.get(name) if name else ""
                    if value is not None and value in values:
                        found.append(values[value].irange(after, None, (False, True)))
        return merge(*found)


# -- large job reservations ------------------------------------------------------------------------
# Reserves workers for jobs with large resource requirements, to prevent starvation.
#
# Small jobs could fill every gap forever. So after a large job has waited for a minute, one worker
# is reserved for it. Other jobs that need resources may start there only if they will time out
# before the worker becomes free anyway (backfilling).

RESERVE_AFTER_MS = 60_000
MISSES_MAX, RESERVATION_RETRY_MS = (
    3,
    10_000,
)  # After MISSES_MAX failed reservations, pause for RESERVATION_RETRY_MS.


class WorkerReservation(NamedTuple):
    """A worker's reservation for a job that needs many resources: the job's lane, and the latest
    time at which the worker is free.
    """

    lane: KeyedLane
    free_ms: int


class ReservedWorkers:
    """Reserves workers for jobs that need many resources, so that small jobs cannot starve them.
    `opens_ms` is when the next lane qualifies for a reservation, or 0. `freed` holds the workers
    whose reservation has ended.
    """

    def __init__(
        self, raft: RaftState, registry: WorkerRegistry, may_start: Callable[[KeyedLane], bool]
    ) -> None:
        self._raft = raft
        self._registry = registry
        self._may_start = may_start
        self._reservations: dict[int, WorkerReservation] = {}
        self._queued: dict[KeyedLane, None] = {}  # The lanes in the heap below.
        # By the time at which each qualifies.
        self._due_heap: list[tuple[int, int, KeyedLane]] = []
        self._tie_breakers = count()  # Breaks ties, because lanes are not comparable.
        self._misses, self._retry_at_ms = 0, 0  # Counts failed reservations.
        self.freed: set[int] = set()
        self.opens_ms = 0

    def __bool__(self) -> bool:
        return bool(self._reservations)

    def forget(self) -> None:
        self._reservations.clear()
        self._queued.clear()
        self._due_heap.clear()

    def end_obsolete(self) -> None:
        """End reservations whose worker has left or whose lane cannot start a job."""
        for worker_id, reservation in list(self._reservations.items()):
            if worker_id not in self._registry.sessions or not self._may_start(reservation.lane):
                self.end_reservation(worker_id)
                self.wait(reservation.lane, RESERVATION_RETRY_MS)

    def may_use(self, worker_id: int, lane: KeyedLane, wants: Wants) -> bool:
        reservation = self._reservations.get(worker_id)
        if reservation is None or reservation.lane is lane or not wants.resources:
            return True
        return self._raft.now_ms + lane.next_timeout_ms() <= reservation.free_ms

    def end_reservation(self, worker_id: int) -> None:
        """End the worker's reservation, if it has one."""
        reservation = self._reservations.pop(worker_id, None)
        if reservation is not None:
            self.freed.add(worker_id)
            self._misses = 0

    def wait(self, lane: KeyedLane, pause_ms: int = 0) -> None:
        """Queue the lane for a reservation, behind the lanes that already qualify."""
        if (head := lane.head()) is not None and lane not in self._queued:
            self._queued[lane] = None
            at_ms = max(head[1] + RESERVE_AFTER_MS, self._raft.now_ms + pause_ms)
            heappush(self._due_heap, (at_ms, next(self._tie_breakers), lane))

    def reserve_one(self, parked: Container[KeyedLane]) -> None:
        """Reserve a worker for one lane whose first job has waited too long. This scans all
        workers, so each pass tries only one lane."""
        now_ms = self._raft.now_ms
        if self._misses >= MISSES_MAX and now_ms >= self._retry_at_ms:
            self._misses = 0
        while self._misses < MISSES_MAX and self._due_heap and self._due_heap[0][0] <= now_ms:
            lane = heappop(self._due_heap)[2]
            del self._queued[lane]
            if lane not in parked or any(k.lane is lane for k in self._reservations.values()):
                continue  # The lane is queued again when it is next parked.
            if not self._may_start(lane):
                self.wait(lane, RESERVATION_RETRY_MS)
                continue
            if not self._reserve_for(lane):
                self.wait(lane)
                self._misses += 1
                self._retry_at_ms = now_ms + RESERVATION_RETRY_MS
            break
        self.opens_ms = self._due_heap[0][0] if self._due_heap else 0
        if self.opens_ms and self._misses >= MISSES_MAX:
            self.opens_ms = max(self.opens_ms, self._retry_at_ms)

    def _reserve_for(self, lane: KeyedLane) -> bool:
        tables, wants, now_ms = self._raft.state.tables, lane.wants, self._raft.now_ms
        assert wants is not None
        matching_ids = tables.workers.labels.with_all(wants.requires)
        best: tuple[int, int] | None = None
        for worker_id in list(self._registry.sessions if matching_ids is None else matching_ids):
            session, row = self._registry.sessions.get(worker_id), tables.workers.get(worker_id)
            if (
                row is None
                or session is None
                or session.pool is None
                or worker_id in self._reservations
            ):
                continue
            if not session.pool.serves(*lane.key) or not meets_requirements(row.spec.labels, wants):
                continue
            timeouts_ms = [
                job.started_ms + job.spec_row.spec.timeout_ms
                for job_id in row.running
                if tables.job_keys.wants(job_id) and (job := tables.jobs.row(job_id)) is not None
            ]
            free_ms = max(timeouts_ms, default=now_ms)
            if best is None or free_ms < best[0]:
                best = free_ms, worker_id
        if best is not None:
            self._reservations[best[1]] = WorkerReservation(lane, best[0])
        return best is not None
