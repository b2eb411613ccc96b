"""Reports how many workers each pool needs, and drains workers to scale a pool in."""

import asyncio
import math
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Annotated

from msgspec import Meta
from msgspec.structs import replace

from cluster.actors.node_parts import NodeParts
from cluster.actors.time_slicing import TimeSlicer
from cluster.insight.scaling.recommendation_service import ScalingService, pool_names
from cluster.insight.scaling.slot_demand import SlotDemand
from cluster.machine.stored.workers.rows import WorkerRow
from cluster.machine.stored.workers.tables.remembered_pools import PoolKey
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import ReadQuery
from quorate.wire import scaling as wire
from quorate.wire.parsing.pool_minimum_schedule import (
    MINIMUMS_PATTERN,
    PoolMinimums,
    parse_pool_minimums,
)

POOLS_LISTED_MAX = 10  # the most pools that an error message lists


Minimums = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=2_000,
        description=(
            "The least number of workers by time of day: optional days, a period and a number. "
            "Separate several minimums with semicolons."
        ),
        examples=["mon-fri 08:00-18:00=5; 00:00-24:00=1"],
        extra_json_schema={"pattern": MINIMUMS_PATTERN},
    ),
]
ZoneOfMinimums = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=100,
        description="The IANA time zone of `minimum`, and only valid with it. Default: UTC.",
        examples=["Europe/Berlin"],
    ),
]


class ScalingQuery(ReadQuery, forbid_unknown_fields=True, frozen=True):
    """`pool` selects one pool. `target_seconds` is the longest that a job should wait, and defaults
    to the cluster's setting. `worker_slots` is the number of slots per worker for pools that never
    had a worker (default 16)."""

    pool: wire.PoolName | None = None
    target_seconds: Annotated[float, Meta(ge=1, le=wire.TARGET_SECONDS_MAX)] | None = None
    worker_slots: Annotated[int, Meta(ge=1, le=10_000)] | None = None
    minimum: Minimums | None = None
    timezone: ZoneOfMinimums | None = None


async def pools_of(
    scaling: ScalingService, target_s: float = 0, *, misses_one: bool = False
) -> dict[str, SlotDemand]:
    """Returns the needs of the pools whose queues the caller may all see, by pool name."""
    principal, slicer = PRINCIPAL.get(), TimeSlicer(scaling.clock)
    visible: dict[PoolKey, SlotDemand] = {}
    recommended = await scaling.recommend(target_s, check_worker_changes=misses_one)
    for (label, queues, tasks), demand in recommended.items():
        await slicer.step()
        if all(map(principal.sees, queues)):
            visible[label, tuple(map(without_tenant, queues)), tasks] = demand
    names = pool_names(visible)
    return {names[key]: visible[key] for key in sorted(visible, key=names.__getitem__)}


async def _demand_of_pool(scaling: ScalingService, name: str, target_s: float = 0) -> SlotDemand:
    """Returns the need of the pool with this name. Raises unknown_pool or ambiguous_pool."""
    pools = await pools_of(scaling, target_s)
    if name not in pools:  # Its first workers may have just registered.
        pools = await pools_of(scaling, target_s, misses_one=True)
    if name in pools:
        return pools[name]
    candidates = [each for each in pools if each.startswith(f"{name}#")]
    if candidates:
        message = (
            f"several pools are called {name}: say {' or '.join(candidates[:POOLS_LISTED_MAX])}, "
            "or "
        ) + (
            "use a key of one tenant, because several tenants use this label"
            if all(pools[each].pool.key[0] for each in candidates)
            else "start the workers of each with `--label pool=NAME`"
        )
        raise ProblemError("ambiguous_pool", message)
    known_pools = ", ".join([*pools][:POOLS_LISTED_MAX]) or "none yet"
    raise ProblemError(
        "unknown_pool",
        f"no workers of a pool {name!r:.250} have ever registered, and no queue of that name has "
        f"jobs; the known pools are: {known_pools}",
    )


async def get_scaling(node: NodeParts, query: ScalingQuery) -> wire.ScalingAnswer:
    minimums = _minimums(query)
    now = datetime.fromtimestamp(node.raft.now_ms / 1000, UTC)
    scaling, target_s = node.scaling, query.target_seconds or 0
    if query.pool is None:
        pools = all_pools = await pools_of(scaling, target_s)
    else:
        pools = {query.pool: await _demand_of_pool(scaling, query.pool, target_s)}
        all_pools = await pools_of(scaling, target_s)
    slots, slicer = query.worker_slots or 0, TimeSlicer(node.clock)
    views = list[wire.PoolView]()
    pool_by_queue: dict[str, str] = {}  # by queue: a pool that serves it and has waiting jobs
    for name, demand in all_pools.items():  # Each queue that was never served counts as a pool.
        await slicer.step()
        pool_by_queue.update(dict.fromkeys(demand.pool.key[1] if demand.waiting else (), name))
    for name, demand in pools.items():
        await slicer.step()
        minimum = minimums.at(now, demand.lead_ms / 1000) if minimums.periods else 0
        view = render_pool(name, demand, slots, pool_by_queue, minimum)
        views.append(_with_usage(node, view, demand.pool.worker_ids))
    return wire.ScalingAnswer(views)


def _with_usage(node: NodeParts, view: wire.PoolView, worker_ids: list[int]) -> wire.PoolView:
    """Adds the total CPU and memory use of those workers that have reported it."""
    usages = [*map(node.registry.usage, worker_ids)]
    cores = [each for each, _ in usages if each is not None]
    memory = [each for _, each in usages if each is not None]
    return replace(
        view,
        cpu_cores=round(sum(cores), 3) if cores else None,
        memory_bytes=sum(memory) if memory else None,
    )


def _minimums(query: ScalingQuery) -> PoolMinimums:
    """Parses the minimums by time of day. The error points at the parameter that is wrong."""
    periods, pointer = [] if query.minimum is None else [query.minimum], "/minimum"
    try:
        parse_pool_minimums(periods)
        pointer = "/timezone"
        return parse_pool_minimums(periods, query.timezone)
    except ValueError as error:
        raise ProblemError("validation", str(error), pointer=pointer) from None


def render_pool(
    name: str,
    demand: SlotDemand,
    worker_slots: int = 0,
    pool_by_queue: Mapping[str, str] = {},
    minimum: int = 0,
) -> wire.PoolView:
    pool, why = demand.pool, _explain_demand(demand, pool_by_queue)
    slots = max(
        demand.wanted_slots, math.ceil(round(minimum * pool.slots_per_worker(worker_slots), 2))
    )
    if minimum:
        why += f"; minimum at this time of day: {minimum}"
    return wire.PoolView(
        pool=name,
        queues=[*map(without_tenant, pool.key[1])],
        wanted_slots=slots,
        present_slots=pool.slots,
        busy_slots=pool.busy,
        wanted_workers=max(demand.wanted_workers(worker_slots), minimum),
        workers=pool.workers,
        waiting_jobs=round(demand.waiting),
        due_jobs=round(demand.due),
        held_jobs=demand.blocked.total(),
        held_by=sorted(demand.blocked),
        work_seconds=round(demand.work_s, 1),
        lead_seconds=demand.lead_ms / 1000,
        why=why,
        expected_slots=round(demand.expected_slots),
        minimum_workers=minimum,
    )


def _explain_demand(demand: SlotDemand, pool_by_queue: Mapping[str, str]) -> str:
    reasons = [f"busy slots: {demand.pool.busy}"] if demand.pool.busy else []
    if demand.waiting:
        reasons.append(f"jobs that wait: {demand.waiting:.0f}")
    if demand.due:
        reasons.append(f"due within {demand.lead_ms / 1000:.0f} s: {demand.due:.0f}")
    if demand.waiting or demand.due:
        reasons.append(f"work: about {demand.work_s:.0f} s")
    if demand.blocked:
        reasons.append(f"held by {', '.join(sorted(demand.blocked))}: {demand.blocked.total()}")
    if round(demand.expected_slots):
        reasons.append(f"slots usually needed at this time: {round(demand.expected_slots)}")
    label, queues, _ = demand.pool.key
    other = next((pool_by_queue[queue] for queue in queues if queue in pool_by_queue), None)
    if other is not None and not (reasons or label or demand.pool.workers):
        return (
            f"jobs wait in pool {other}, which serves some of the same queues. If that pool "
            "replaced this one, start its workers with `--label pool=NAME`, so that its name no "
            "longer changes with its queues"
        )
    return "; ".join(reasons) or "nothing waits"


async def release_workers(node: NodeParts, body: wire.PoolReleaseRequest) -> wire.ReleasedAnswer:
    key = (await _demand_of_pool(node.scaling, body.pool)).pool.key
    drained = await scale_in(node, key, body.count or 1, body.keep)
    return wire.ReleasedAnswer(
        [wire.ReleasedView(f"w{row.id}", row.spec.name, len(row.running)) for row in drained]
    )


async def scale_in(node: NodeParts, pool: PoolKey, count: int, keep: int | None) -> list[WorkerRow]:
    """Drains `count` workers of a pool or, with `keep`, all but that many, and returns them. With
    `keep`, the result includes workers that were already draining, so that a repeated call gives
    the same result."""
    async with node.scale_in_lock:
        chosen, draining = await node.scaling.choose_to_drain(pool, count, keep)
        known = await asyncio.gather(*(node.registry.drain(row.id) for row in chosen))
    drained = [row for row, is_known in zip(chosen, known, strict=True) if is_known]
    return sorted(drained if keep is None else drained + draining, key=lambda row: row.id)
