"""Computes how many slots each pool needs so that no job waits longer than the target.

A running job keeps its slot for its remaining run time, so short jobs make room and long ones do
not. Jobs that are blocked by anything other than a lack of workers add no demand.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from itertools import chain, islice
from typing import NamedTuple

from cluster.actors.dispatch.queues.keyed_lane import KeyLine
from cluster.actors.dispatch.queues.lanes import Lane
from cluster.actors.dispatch.queues.ready_queues import ReadyQueues
from cluster.actors.dispatch.queues.set_aside_retries import RetryLane
from cluster.history.hourly_and_daily_totals import DUE_STEP_MS
from cluster.insight.scaling.run_time_estimates import RunTimeEstimates
from cluster.insight.scaling.worker_pools import ScalingPool, WorkerPools
from cluster.machine.base.yielding_generators import Yielding
from cluster.machine.reducers.limits.assignment_checks import (
    LimitCheck,
    job_limit_checks,
    without_retained,
)
from cluster.machine.reducers.limits.budgets import holding_budgets
from cluster.machine.reducers.time.jobs_due_soon import JobProfile
from cluster.machine.state import State
from cluster.machine.stored.jobs.tables.limit_keys import KeyRow
from cluster.machine.stored.limits.rows import LimitSubject
from cluster.machine.stored.workers.tables.remembered_pools import PoolKey
from cluster.policy.dispatch import GateInputs, may_start
from cluster.policy.queue_windows import closed_until_ms

KINDS_PER_YIELD = 100  # job kinds processed between yields to the event loop


class SlotDemand:
    """One pool's demand for slots."""

    def __init__(self, pool: ScalingPool, lead_ms: int) -> None:
        self.pool = pool
        self.lead_ms = lead_ms
        self.slots = 0.0  # for jobs that are waiting or due soon
        self.occupied = 0.0  # slots that running jobs keep
        self.avoided = 0  # free slots that waiting retries may not use
        self.waiting = self.due = self.work_s = 0.0
        self.expected_slots = 0.0  # for the jobs that usually arrive at this time
        self.blocked = Counter[str]()  # jobs, by the gate that holds them

    @property
    def wanted_slots(self) -> int:
        """The slots that the pool needs for its running, waiting and soon due jobs. The predicted
        arrivals include jobs that have already arrived, so the prediction is a floor and is not
        added."""
        needed = self.occupied + self.avoided + self.slots
        return max(
            self.pool.busy,
            math.ceil(round(needed, 2)),
            int(self.slots > 0),
            round(self.expected_slots),
        )

    def wanted_workers(self, slots: int = 0) -> int:
        """Returns the workers needed. `slots` is the assumed worker size for a pool that never had
        one, and 0 means the default."""
        return math.ceil(round(self.wanted_slots / self.pool.slots_per_worker(slots), 2))


def occupied_fraction(run_s: float, target_s: float) -> float:
    """Returns the fraction of the next `target_s` seconds for which a running job keeps its slot,
    on average, if such jobs run for `run_s`."""
    return run_s / 2 / target_s if run_s <= target_s else 1 - target_s / 2 / run_s


def compute_demands(
    state: State,
    pools: WorkerPools,
    groups: Iterable[DemandGroup],
    times: RunTimeEstimates,
    target_s: float,
    now_ms: int,
    lead_ms: Callable[[PoolKey], int],
) -> Yielding[dict[PoolKey, SlotDemand]]:
    pool_demands = {pool: SlotDemand(pool, lead_ms(key)) for key, pool in pools.pools.items()}
    occupancy = yield from _estimate_occupancy(state, pools, pool_demands, times, target_s)
    limits = LimitHeadroom(state, occupancy)
    shared = Counter[
        tuple[ScalingPool, ScalingPool]
    ]()  # the first pool's demand that the second could serve
    for count, group in enumerate(groups, 1):
        if not count % KINDS_PER_YIELD:
            yield
        kind = group.kind
        offer = pools.choose_offer(kind)
        if offer is None:
            continue
        pool = offer.pool
        demand = pool_demands.get(pool)
        if demand is None:
            demand = pool_demands[pool] = SlotDemand(pool, lead_ms(pool.key))
        if group.due_ms > now_ms + demand.lead_ms:
            continue
        run_s = times.estimate_s(kind.queue, kind.name)
        requested = min(group.jobs * run_s / target_s, group.jobs)
        is_held = _is_outside_window(state, group, now_ms, demand.lead_ms)
        granted, gate = OUTSIDE_WINDOW if is_held else limits.reserve(group, requested, run_s)
        demand.slots += granted * offer.slots_for(kind.wants)
        if granted:
            demand.avoided = max(demand.avoided, group.avoided_slots)
        if kind.wants is None:
            for other in pools.other_pools(kind, offer):
                shared[pool, other] += granted  # type: ignore[assignment]
        demand.work_s += group.jobs * run_s
        if group.due_ms:
            demand.due += group.jobs
        else:
            demand.waiting += group.jobs
        if gate:
            demand.blocked[gate] += round(group.jobs * (1 - granted / requested))
    _shift_demand(pool_demands, shared)
    return {pool.key: demand for pool, demand in pool_demands.items()}


def _is_outside_window(state: State, group: DemandGroup, now_ms: int, lead_ms: int) -> bool:
    """Returns whether the jobs wait for a window that opens after a new worker would be ready."""
    queue = state.tables.controls.windows_of((group.kind.queue, group.kind.name))
    opens_ms = closed_until_ms(queue, max(now_ms, group.due_ms))
    return opens_ms > now_ms + lead_ms and not group.passes_windows


def add_expected_slots(
    state: State,
    pools: WorkerPools,
    pool_demands: Mapping[PoolKey, SlotDemand],
    expected: Mapping[tuple[str, str], Mapping[int, float]],
    times: RunTimeEstimates,
    now_ms: int,
) -> Yielding[None]:
    """Sets each pool's `expected_slots`: enough to keep up with the busiest 10-minute step from now
    until a new worker would be ready. `expected` has the jobs by lane and step."""
    slots = Counter[tuple[SlotDemand, int]]()
    limits: dict[int, LimitHeadroom] = {}
    for count, (lane, steps) in enumerate(expected.items(), 1):
        if not count % KINDS_PER_YIELD:
            yield
        kind = JobProfile(*lane)
        offer = pools.known_offer(kind)
        demand = None if offer is None else pool_demands.get(offer.pool.key)
        if demand is None:
            continue
        run_s = times.estimate_s(*lane)
        for step in range(now_ms // DUE_STEP_MS, (now_ms + demand.lead_ms) // DUE_STEP_MS + 1):
            group = DemandGroup(kind, steps.get(step, 0), step * DUE_STEP_MS)
            if (jobs := group.jobs) and not _is_outside_window(
                state, group, now_ms, demand.lead_ms
            ):
                if step not in limits:
                    limits[step] = LimitHeadroom(state, {})
                requested = jobs * min(run_s * 1000 / DUE_STEP_MS, 1)
                granted, _ = limits[step].reserve(group, requested, run_s)
                slots[demand, step] += granted  # type: ignore[assignment]
    for (demand, _), step_slots in slots.items():
        demand.expected_slots = max(demand.expected_slots, step_slots)


def _shift_demand(
    pool_demands: dict[ScalingPool, SlotDemand],
    shared: Mapping[tuple[ScalingPool, ScalingPool], float],
) -> None:
    """Moves demand to other pools whose busy slots will soon be free, to avoid scaling up
    needlessly."""
    for (pool, other), slots in shared.items():
        demand, other_demand = pool_demands[pool], pool_demands[other]
        free = other_demand.pool.busy - other_demand.occupied - other_demand.slots
        moved = min(slots, demand.slots, free)
        if moved > 0:
            demand.slots -= moved
            other_demand.slots += moved


def _estimate_occupancy(
    state: State,
    pools: WorkerPools,
    pool_demands: dict[ScalingPool, SlotDemand],
    times: RunTimeEstimates,
    target_s: float,
) -> Yielding[dict[str, float]]:
    """Estimates how many of each pool's slots the running jobs keep during the target wait, and
    stores that in `occupied`. Returns `occupied_fraction` by task."""
    occupancy: dict[str, float] = {}
    running, occupied = Counter[ScalingPool](), dict[ScalingPool, float]()
    for count, row in enumerate(list(state.tables.task_names.values()), 1):
        if not count % KINDS_PER_YIELD:
            yield
        if not row.running:
            continue
        fraction = occupancy[row.name] = occupied_fraction(times.of_task(row.name), target_s)
        for pool in {*pools.of_task(row.name)}:
            running[pool] += row.running
            occupied[pool] = occupied.get(pool, 0.0) + row.running * fraction
    for pool, jobs in running.items():
        pool_demands[pool].occupied = pool.busy * occupied[pool] / jobs
    return occupancy


# -- waiting job counts ----------------------------------------------------------------------------
# Counts the jobs that wait for workers, by kind, and how many of them the limits allow to run.

LANES_PER_YIELD = 100  # lanes processed between yields to the event loop
LANES_MAX = 100_000  # further lanes belong to customers that their own limits block
OUTSIDE_WINDOW = (0.0, "outside_window")  # no slots, and the gate
SAMPLE_SIZE = 50  # entries sampled per lane to estimate its keys


class DemandGroup(NamedTuple):
    """A group of similar jobs. A nonzero `due_ms` means that they are not due yet. `values` is the
    estimated number of key values that the group stands for, each with its own limits."""

    kind: JobProfile
    jobs: float
    due_ms: int = 0
    values: float = 1.0
    waits_for_budget: bool = False
    avoided_slots: int = 0  # See `RetryLane`.
    passes_windows: bool = False


def count_waiting(ready: ReadyQueues, state: State) -> Yielding[list[DemandGroup]]:
    """Returns the jobs that are due and unassigned, in groups."""
    groups, tables = list[DemandGroup](), state.tables
    for count, lane in enumerate(list(islice(ready.lanes(), LANES_MAX)), 1):
        if not count % LANES_PER_YIELD:
            yield
        queue = tables.queues.get(lane.queue)
        # a lane's length includes stale entries
        jobs = min(len(lane), queue.ready if queue is not None else 0)
        if not jobs:
            continue
        if isinstance(lane, RetryLane):
            by_keys = yield from _group_by_keys(state, lane, jobs)
            groups += [each._replace(avoided_slots=lane.avoided_slots) for each in by_keys]
        elif isinstance(lane, KeyLine):
            head = lane.head() if tables.limits.budget_calendars else None
            waits = head is not None and bool(holding_budgets(state, lane.key, head[2]))
            kind = JobProfile.of(lane.key, lane.row)
            passes = lane.exemptions is not None and lane.exemptions.from_windows
            groups.append(DemandGroup(kind, jobs, waits_for_budget=waits, passes_windows=passes))
        elif tables.job_keys.jobs:
            groups += yield from _group_by_keys(state, lane, jobs)
        else:
            groups.append(DemandGroup(JobProfile(*lane.key), jobs))
    return groups


def _group_by_keys(state: State, lane: Lane, jobs: int) -> Yielding[list[DemandGroup]]:
    keyed = state.tables.job_keys.jobs
    samples = Counter[tuple[KeyRow | None, bool]]()  # by keys, and whether a budget holds the job
    weights = Counter[tuple[KeyRow | None, bool]]()
    for entry in [*islice(chain.from_iterable(entries for _, entries in lane.levels), SAMPLE_SIZE)]:
        ids = range(entry.id, entry.end, max((entry.end - entry.id) // SAMPLE_SIZE, 1))
        for job_id in ids:
            sample = keyed.get(job_id), bool(holding_budgets(state, lane.key, job_id))
            samples[sample] += 1
            weights[sample] += entry.live / len(ids)  # type: ignore[assignment]
        if len(ids) > 1:
            yield
    groups, scale = list[DemandGroup](), jobs / (sum(weights.values()) or 1)
    for (row, waits), weight in weights.items():
        share = weight * scale
        values = share if samples[row, waits] == 1 else 1.0
        groups.append(DemandGroup(JobProfile.of(lane.key, row), share, 0, values, waits))
        if not len(groups) % LANES_PER_YIELD:
            yield
    yield
    return groups


class LimitHeadroom:
    """Tracks the capacity that limits leave for waiting jobs, as each group uses some of it.

    `blocked` is, by task, the share of the target wait for which running jobs keep their slots.
    """

    def __init__(self, state: State, occupancy: Mapping[str, float]) -> None:
        self._tables = state.tables
        self._occupancy = occupancy
        self._slots: dict[LimitSubject, float] = {}
        self._starts: dict[LimitSubject, float] = {}  # per second

    def reserve(self, group: DemandGroup, slots: float, run_s: float) -> tuple[float, str]:
        """Reserves up to `slots` for a group. Returns the slots that it can use and the gate that
        blocks the rest."""
        kind, tables = group.kind, self._tables
        queue_paused, task_paused = tables.controls.pauses(kind.queue, kind.name)
        if not may_start(GateInputs(queue_paused, task_paused)):
            return 0.0, "queue_paused" if queue_paused else "task_paused"
        if group.waits_for_budget:
            return 0.0, "budget_spent"
        # The function that retains a place needs a worker to free it.
        limit_demands = without_retained(
            job_limit_checks(tables, (kind.queue, kind.name), kind.asks)
        )
        granted, gate = slots, ""
        for demand in limit_demands:
            headroom = self._headroom(demand, kind.name, run_s) * group.values
            if headroom < granted:
                granted = headroom
                is_breaker = demand.subject.kind == "breaker"
                gate = "breaker_open" if is_breaker else f"{demand.subject.kind}_limit"
        if not granted:  # There is nothing to reserve, and a paused limit has no entries.
            return 0.0, gate
        for limit, subject, _, cost in limit_demands:
            if limit.concurrency:
                self._slots[subject] -= granted / group.values
            if limit.rate.count:
                self._starts[subject] -= granted / group.values / run_s * cost
        return granted, gate

    def _headroom(self, demand: LimitCheck, name: str, run_s: float) -> float:
        limit, subject, running, cost = demand
        if limit.paused_ms:
            return 0.0
        room = float("inf")
        if limit.concurrency:
            free = limit.concurrency - running * self._occupancy.get(name, 0.0)
            room = self._slots.setdefault(subject, free)
        if limit.rate.count:
            starts = limit.rate.count * 1000 / max(limit.rate.period_ms, 1)
            room = min(room, self._starts.setdefault(subject, starts) * run_s / max(cost, 1))
        return max(room, 0.0)
