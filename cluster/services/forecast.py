"""Predicts when queues drain and whether schedules and workflows finish in time.

The forecast covers all tenants' jobs, because they share the workers. The response shows only what
the caller may see.
"""

import asyncio
from collections.abc import Callable
from typing import Annotated

from msgspec import Meta

from cluster.actors.node_parts import NodeParts
from cluster.insight.forecast.excluded_queues_and_tasks import UnknownNameError
from cluster.insight.forecast.forked_forecast_runner import (
    ForecastError,
    ForecastParameters,
    ForecastService,
)
from cluster.insight.forecast.results_and_slot_search import (
    UNKNOWN_ARRIVALS_NOTE,
    ForecastResult,
    QueueResult,
    RunResult,
)
from cluster.insight.forecast.worker_pools import CallerVisibility, RequestedSize, UnknownPoolError
from cluster.machine.stored.tenants.task_names import qualified_task_name
from cluster.services.access.principals import PRINCIPAL
from cluster.services.access.tenant_name_prefixes import with_tenant, without_tenant
from cluster.services.base.errors import ProblemError
from cluster.services.base.parameters import ClusterQuery
from cluster.services.base.times import time_field
from cluster.vitals.vitals import WARN_SHARE
from quorate.wire import forecast as wire
from quorate.wire.base import Time

CHECK_INTERVAL_S = 0.5  # how often to check that the client is still connected
EXCLUSION_KINDS = ("queue", "task", "schedule")
RETRY_S = 5
HOUR_MS = 3_600_000
LISTED_MAX = 100
DIGITS_MAX = 9

# Checked below, where the message can say more.
PoolText = Annotated[str, Meta(extra_json_schema={"pattern": "^.+=[0-9]+$"})]
LeftOutText = Annotated[
    str, Meta(extra_json_schema={"pattern": f"^({'|'.join(EXCLUSION_KINDS)}):.+$"})
]


class ForecastQuery(ClusterQuery, forbid_unknown_fields=True, frozen=True):
    """What-if options. `workers` assumes this many workers instead of the current ones. `pool` does
    so for one pool, as in `gpu=3`. `without` leaves out the jobs of a queue, task or schedule, as
    in `queue:mail`."""

    hours: Annotated[float, Meta(ge=wire.HOURS_MIN, le=wire.HOURS_MAX)] = 12.0
    workers: Annotated[int, Meta(ge=0, le=wire.WORKERS_MAX)] | None = None
    pool: Annotated[tuple[PoolText, ...], Meta(max_length=LISTED_MAX)] = ()
    without: Annotated[tuple[LeftOutText, ...], Meta(max_length=LISTED_MAX)] = ()
    limit: Annotated[int, Meta(ge=1, le=1_000)] = 100


async def get_forecast(
    node: NodeParts, query: ForecastQuery, has_disconnected: Callable[[], bool]
) -> wire.ForecastAnswer:
    result = await _compute_forecast(node, has_disconnected, _parameters_of(query))
    return _forecast_view(result, query.limit)


async def _compute_forecast(
    node: NodeParts, has_disconnected: Callable[[], bool], parameters: ForecastParameters
) -> ForecastResult:
    memory = node.vitals.memory  # The forecast's fork may copy the whole state.
    is_short = memory.real_share >= WARN_SHARE
    if is_short or 0 < memory.limit < memory.used + node.storage.state_memory:
        raise ProblemError(
            "overloaded",
            f"too little memory is free for a forecast: {memory.describe()}",
            retry_after_s=RETRY_S,
        )
    computation = node.singletons.of(ForecastService).ask(parameters, node.raft, node.history)
    task = asyncio.ensure_future(computation)
    try:
        while not (await asyncio.wait([task], timeout=CHECK_INTERVAL_S))[0]:
            if has_disconnected():
                raise ProblemError(
                    "overloaded", "the forecast was cancelled because the client disconnected"
                )
        return await task
    except UnknownPoolError as error:
        raise ProblemError("unknown_pool", str(error)) from None
    except UnknownNameError as error:
        raise ProblemError("unknown_name", str(error)) from None
    except ForecastError as error:
        raise ProblemError("overloaded", str(error), retry_after_s=RETRY_S) from None
    finally:
        task.cancel()


# -- the question ----------------------------------------------------------------------------------


def _parameters_of(query: ForecastQuery) -> ForecastParameters:
    pool_sizes = [_parse_pool_size(text) for text in query.pool]
    if query.workers is not None:
        pool_sizes.append(RequestedSize("", query.workers))
    principal, without = PRINCIPAL.get(), frozenset(map(_parse_exclusion, query.without))
    viewer = CallerVisibility(principal.visible_queues, principal.prefix)
    return ForecastParameters(round(query.hours * HOUR_MS), tuple(pool_sizes), without, viewer)


def _parse_pool_size(text: str) -> RequestedSize:
    name, _, count = text.rpartition("=")
    if not (name and count.isascii() and count.isdigit()):
        raise ProblemError(
            "validation",
            "a pool must be given as a name and a number of workers, such as gpu=3, not as "
            f"{text!r}",
        )
    return RequestedSize(name, min(int(count[:DIGITS_MAX]), wire.WORKERS_MAX))


def _parse_exclusion(text: str) -> tuple[str, str]:
    kind, _, name = text.partition(":")
    if kind not in EXCLUSION_KINDS or not name:
        kinds = ", ".join(EXCLUSION_KINDS)
        raise ProblemError(
            "validation",
            f"the forecast's parameter `without` must start with one of {kinds}, followed by a "
            "colon and a name, as in queue:mail",
        )
    if kind == "task":
        tenant = PRINCIPAL.get().tenant
        return kind, qualified_task_name(tenant, name) if tenant else name
    return kind, with_tenant(name)


# -- the answer ------------------------------------------------------------------------------------


def _forecast_view(result: ForecastResult, limit: int) -> wire.ForecastAnswer:
    pools = [wire.ForecastPool(name, *counts) for name, counts in sorted(result.pools.items())]
    return wire.ForecastAnswer(
        at=time_field(result.at_ms),
        until=time_field(round(result.at_ms + result.horizon_ms)),
        queues=[_queue_forecast(each) for each in result.queues[:limit]],
        runs=[_run_forecast(each) for each in result.runs[:limit]],
        pools=pools[:limit],
        waiting=result.waiting,
        assumed=_assumptions(result),
    )


def _queue_forecast(result: QueueResult) -> wire.QueueForecast:
    """Converts a queue's forecast to its API form. If only future arrivals are unknown, the drain
    time is still shown, with that caveat."""
    caveats, is_known = [*result.unknown], result.unknown in ([], [UNKNOWN_ARRIVALS_NOTE])
    if result.unlike is not None:
        arrivals, usual_arrivals = result.unlike
        caveats.append(
            f"arrivals are unusual: {arrivals} jobs came in the last hour, and {usual_arrivals} in "
            "the same hour a day before"
        )
    jobs_left = result.left
    if is_known and (result.empty_ms is not None or jobs_left):
        caveats += result.sample_warnings
    return wire.QueueForecast(
        queue=without_tenant(result.queue),
        waiting_jobs=result.waiting,
        empty_at=_time(result.empty_ms) if is_known else None,
        most_jobs=result.most,
        most_at=_time(result.most_ms),
        jobs_at_end=jobs_left,
        growth_per_hour=round(result.growth, 1) if jobs_left and is_known else None,
        held_by=result.held_by or None,
        more_slots=result.more_slots if is_known else None,
        unsure=caveats,
    )


def _run_forecast(result: RunResult) -> wire.RunForecast:
    caveats, is_known = [*result.unknown], not result.unknown
    if result.waits_for:
        caveats.append(result.waits_for)
    elif is_known and (result.end_ms is not None or result.in_time is False):
        caveats += [*result.guesses, *result.sample_warnings]
    return wire.RunForecast(
        kind=result.what,
        name=without_tenant(result.name),
        starts_at=_time(result.start_ms),
        ends_at=_time(result.end_ms) if is_known else None,
        due_at=_time(result.due_ms),
        in_time=result.in_time if is_known else None,
        more_slots=result.more_slots if is_known else None,
        unsure=caveats,
        ends_by=_time(result.late_ms) if is_known else None,
    )


def _time(at_ms: float | None) -> Time | None:
    return None if at_ms is None else time_field(round(at_ms))


def _assumptions(result: ForecastResult) -> list[str]:
    assumptions = ["run times, failures and retries stay as they were recently"]
    if result.workers_change:
        assumptions.append("workers come and go as in the last two days")
    else:
        assumptions.append("the number of workers stays as it is now, or as requested")
    if result.knows_day:
        assumptions.append(
            "in each hour as many new jobs come as in the same hour of the last two days"
        )
    else:
        assumptions.append(
            "no new jobs come except from schedules, because there is less than a day of history"
        )
    if any(each.what == "schedule" for each in result.runs):
        assumptions.append(
            "a scheduled run waits only for the jobs that it calls, or whose unique key "
            "starts with its id"
        )
    if result.is_cut:
        assumptions.append("there are too many schedules and workflows: some were left out")
    return assumptions
