"""Computes how many slots each pool needs so that no job waits longer than the target.

A running job keeps its slot for its remaining run time, so short jobs make room and long ones do
not. Jobs that are blocked by anything other than a lack of workers add no demand.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from cluster.history.hourly_and_daily_totals import DUE_STEP_MS
from cluster.insight.scaling.run_time_estimates import RunTimes
from cluster.insight.scaling.waiting_job_counts import DemandGroup, Limits
from cluster.insight.scaling.worker_pools import Pool, WorkerPools
from cluster.machine.base.yielding_generators import Steps
from cluster.machine.state import State
from cluster.machine.time.soon_due_estimate import Kind
from cluster.machine.workers.remembered_pools import PoolKey

PORTION = 100  # job kinds processed between yields to the event loop


class SlotDemand:
    """One pool's demand for slots."""

    def __init__(self, pool: Pool, lead_ms: int) -> None:
        self.pool = pool
        self.lead_ms = lead_ms
        self.slots = 0.0  # for jobs that are waiting or due soon
        self.kept = 0.0  # slots that running jobs keep
        self.waiting = self.due = self.work_s = 0.0
        self.expected_slots = 0.0  # for the jobs that usually arrive at this time
        self.held = Counter[str]()  # jobs, by the gate that holds them

    @property
    def wanted_slots(self) -> int:
        """The expected jobs include those that have already arrived, so the prediction is a floor
        and is not added."""
        asked = self.kept + self.slots
        return max(
            self.pool.busy,
            math.ceil(round(asked, 2)),
            int(self.slots > 0),
            round(self.expected_slots),
        )

    def wanted_workers(self, slots: int = 0) -> int:
        """Returns the workers needed. `slots` is the assumed worker size for a pool that never had
        one, and 0 means the default."""
        return math.ceil(round(self.wanted_slots / self.pool.slots_each(slots), 2))


def kept_part(run_s: float, target_s: float) -> float:
    """Returns the average share of the target wait for which a running job keeps its slot."""
    return run_s / 2 / target_s if run_s <= target_s else 1 - target_s / 2 / run_s


def needs(
    state: State,
    pools: WorkerPools,
    groups: Iterable[DemandGroup],
    times: RunTimes,
    target_s: float,
    now_ms: int,
    lead_ms: Callable[[PoolKey], int],
) -> Steps[dict[PoolKey, SlotDemand]]:
    found = {pool: SlotDemand(pool, lead_ms(key)) for key, pool in pools.pools.items()}
    held = yield from _keep(state, pools, found, times, target_s)
    limits = Limits(state, held)
    shared = Counter[tuple[Pool, Pool]]()  # the first pool's demand that the second could serve
    for count, group in enumerate(groups, 1):
        if not count % PORTION:
            yield
        kind = group.kind
        taker = pools.taker(kind)
        if taker is None:
            continue
        pool = taker.pool
        need = found.get(pool)
        if need is None:
            need = found[pool] = SlotDemand(pool, lead_ms(pool.key))
        if group.due_ms > now_ms + need.lead_ms:
            continue
        run_s = times.usual_s(kind.queue, kind.name)
        asked = min(group.jobs * run_s / target_s, group.jobs)
        let, gate = limits.let(group, asked, run_s)
        need.slots += let * taker.slots_for(kind.wants)
        if kind.wants is None:
            for other in pools.others(kind, taker):
                shared[pool, other] += let  # type: ignore[assignment]
        need.work_s += group.jobs * run_s
        if group.due_ms:
            need.due += group.jobs
        else:
            need.waiting += group.jobs
        if gate:
            need.held[gate] += round(group.jobs * (1 - let / asked))
    _share(found, shared)
    return {pool.key: need for pool, need in found.items()}


def expect(
    state: State,
    pools: WorkerPools,
    found: Mapping[PoolKey, SlotDemand],
    expected: Mapping[tuple[str, str], Mapping[int, float]],
    times: RunTimes,
    now_ms: int,
) -> Steps[None]:
    """Sets each pool's `expected_slots`: enough to keep up with the busiest 10-minute step from now
    until a new worker would be ready. `expected` has the jobs by lane and step."""
    slots = Counter[tuple[SlotDemand, int]]()
    limits: dict[int, Limits] = {}
    for count, (lane, steps) in enumerate(expected.items(), 1):
        if not count % PORTION:
            yield
        kind = Kind(*lane)
        taker = pools.known_taker(kind)
        need = None if taker is None else found.get(taker.pool.key)
        if need is None:
            continue
        run_s = times.usual_s(*lane)
        for step in range(now_ms // DUE_STEP_MS, (now_ms + need.lead_ms) // DUE_STEP_MS + 1):
            if jobs := steps.get(step):
                if step not in limits:
                    limits[step] = Limits(state, {})
                asked = jobs * min(run_s * 1000 / DUE_STEP_MS, 1)
                let, _ = limits[step].let(DemandGroup(kind, jobs), asked, run_s)
                slots[need, step] += let  # type: ignore[assignment]
    for (need, _), much in slots.items():
        need.expected_slots = max(need.expected_slots, much)


def _share(found: dict[Pool, SlotDemand], shared: Mapping[tuple[Pool, Pool], float]) -> None:
    """Moves demand to other pools whose busy slots will soon be free, to avoid scaling up
    needlessly."""
    for (pool, other), slots in shared.items():
        need, helper = found[pool], found[other]
        free = helper.pool.busy - helper.kept - helper.slots
        moved = min(slots, need.slots, free)
        if moved > 0:
            need.slots -= moved
            helper.slots += moved


def _keep(
    state: State,
    pools: WorkerPools,
    found: dict[Pool, SlotDemand],
    times: RunTimes,
    target_s: float,
) -> Steps[dict[str, float]]:
    """Sets each pool's `kept` slots from the mix of running tasks. Returns `kept_part` by task."""
    held: dict[str, float] = {}
    running, kept = Counter[Pool](), dict[Pool, float]()
    for count, row in enumerate(list(state.tables.task_names.values()), 1):
        if not count % PORTION:
            yield
        if not row.running:
            continue
        part = held[row.name] = kept_part(times.of_task(row.name), target_s)
        for pool in {*pools.of_task(row.name)}:
            running[pool] += row.running
            kept[pool] = kept.get(pool, 0.0) + row.running * part
    for pool, jobs in running.items():
        found[pool].kept = pool.busy * kept[pool] / jobs
    return held
