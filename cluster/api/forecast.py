"""/v1/forecast: what becomes of what waits, as the asked node sees it.

Made of everybody's jobs, as they share the workers; told are those that who asks may see.
"""

from __future__ import annotations

import asyncio
from typing import Annotated

from msgspec import Meta

from cluster.api.access.principals import WHO
from cluster.api.access.rights import READ_QUEUE
from cluster.api.access.tenants import own, shown
from cluster.api.errors import ProblemError
from cluster.api.nodes.cluster import ClusterQuery
from cluster.api.render import time_field
from cluster.api.routing import Call, Routes
from cluster.insight.forecast.doubts import COMING
from cluster.insight.forecast.forecasts import ForecastError, Forecasts, Question
from cluster.insight.forecast.left_out import UnknownNameError
from cluster.insight.forecast.telling import QueueTold, RunTold, Told
from cluster.insight.forecast.workforce import UnknownPoolError, Viewer, Wanted
from cluster.machine.access.own_tasks import named
from quorate.wire import forecast as wire
from quorate.wire.base import Time

routes = Routes("stats")

LOOK_S = 0.5  # whether the client is still there
LEFT_OUT = ("queue", "task", "schedule")
RETRY_S = 5
HOUR_MS = 3_600_000
LISTED_MAX = 100
DIGITS_MAX = 9

# Checked below, where the message can say more.
PoolText = Annotated[str, Meta(extra_json_schema={"pattern": "^.+=[0-9]+$"})]
LeftOutText = Annotated[str, Meta(extra_json_schema={"pattern": f"^({'|'.join(LEFT_OUT)}):.+$"})]


class ForecastQuery(ClusterQuery, forbid_unknown_fields=True, frozen=True):
    """`workers`: so many instead of those that are there; `pool`: the same for one pool, as
    `gpu=3`. `without`: as if a queue, task or schedule had no jobs, as `queue:mail`."""

    hours: Annotated[float, Meta(ge=wire.HOURS_MIN, le=wire.HOURS_MAX)] = 12.0
    workers: Annotated[int, Meta(ge=0, le=wire.WORKERS_MAX)] | None = None
    pool: Annotated[tuple[PoolText, ...], Meta(max_length=LISTED_MAX)] = ()
    without: Annotated[tuple[LeftOutText, ...], Meta(max_length=LISTED_MAX)] = ()
    limit: Annotated[int, Meta(ge=1, le=1_000)] = 100


@routes.add(
    "GET",
    "/v1/forecast",
    "Say when queues are empty, and whether schedules and workflows end in time",
    need=READ_QUEUE,
    past=True,
    problems=("unknown_name", "unknown_pool", "overloaded", "history_unavailable"),
)
async def get_forecast(call: Call[None, ForecastQuery]) -> wire.ForecastAnswer:
    """Expects new jobs and workers as in the last two days, and run times and failures as they
    were. Answers are up to half a minute old."""
    told = await _told(call, _question(call.query))
    return _answer(told, call.query.limit)


async def _told(call: Call[None, ForecastQuery], question: Question) -> Told:
    services = call.services
    if services.vitals.memory.is_warned:
        raise ProblemError("overloaded", services.vitals.memory.sentence(), retry_after_s=RETRY_S)
    asked = call.kept(Forecasts).ask(question, services.raft, services.history)
    task = asyncio.ensure_future(asked)
    try:
        while not (await asyncio.wait([task], timeout=LOOK_S))[0]:
            if call.is_gone():
                raise ProblemError("overloaded", "nobody waits for this forecast any more")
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


def _question(query: ForecastQuery) -> Question:
    wanted = [_wanted(text) for text in query.pool]
    if query.workers is not None:
        wanted.append(Wanted("", query.workers))
    who, without = WHO.get(), frozenset(map(_left_out, query.without))
    viewer = Viewer(who.seen, who.prefix)
    return Question(round(query.hours * HOUR_MS), tuple(wanted), without, viewer)


def _wanted(text: str) -> Wanted:
    name, _, count = text.rpartition("=")
    if not (name and count.isascii() and count.isdigit()):
        raise ProblemError("validation", f"a pool is given as gpu=3, not as {text!r}")
    return Wanted(name, min(int(count[:DIGITS_MAX]), wire.WORKERS_MAX))


def _left_out(text: str) -> tuple[str, str]:
    kind, _, name = text.partition(":")
    if kind not in LEFT_OUT or not name:
        kinds = ", ".join(LEFT_OUT)
        raise ProblemError("validation", f"what to leave out is one of {kinds}: queue:mail")
    if kind == "task":
        tenant = WHO.get().tenant
        return kind, named(tenant, name) if tenant else name
    return kind, own(name)


# -- the answer ------------------------------------------------------------------------------------


def _answer(told: Told, limit: int) -> wire.ForecastAnswer:
    pools = [wire.ForecastPool(name, *counts) for name, counts in sorted(told.pools.items())]
    return wire.ForecastAnswer(
        time_field(told.at_ms),
        time_field(round(told.at_ms + told.horizon_ms)),
        [_queue(each) for each in told.queues[:limit]],
        [_run(each) for each in told.runs[:limit]],
        pools[:limit],
        told.waiting,
        _assumed(told),
    )


def _queue(told: QueueTold) -> wire.QueueForecast:
    """When it would be empty if no more jobs came is worth knowing, with that doubt beside it."""
    unsure, is_known = [*told.unknown], told.unknown in ([], [COMING])
    if told.unlike is not None:
        came, usual = told.unlike
        unsure.append(f"{came} jobs came in the last hour, and {usual} a day before")
    left = told.left
    if is_known and (told.empty_ms is not None or left):
        unsure += told.few
    return wire.QueueForecast(
        shown(told.queue), told.waiting,
        _time(told.empty_ms) if is_known else None,
        told.most, _time(told.most_ms), left,
        round(told.growth, 1) if left and is_known else None,
        told.held_by or None, told.more_slots if is_known else None, unsure,
    )  # fmt: skip


def _run(told: RunTold) -> wire.RunForecast:
    unsure, is_known = [*told.unknown], not told.unknown
    if told.waits_for:
        unsure.append(told.waits_for)
    elif is_known and (told.end_ms is not None or told.in_time is False):
        unsure += [*told.guesses, *told.few]
    return wire.RunForecast(
        told.what, shown(told.name), _time(told.start_ms),
        _time(told.end_ms) if is_known else None,
        _time(told.due_ms),
        told.in_time if is_known else None, told.more_slots if is_known else None, unsure,
        _time(told.late_ms) if is_known else None,
    )  # fmt: skip


def _time(at_ms: float | None) -> Time | None:
    return None if at_ms is None else time_field(round(at_ms))


def _assumed(told: Told) -> list[str]:
    found = ["jobs run, fail and are tried again as they did lately"]
    if told.workers_change:
        found.append("workers come and go as in the last two days")
    else:
        found.append("as many workers stay as are there, or as were asked for")
    if told.knows_day:
        found.append("in each hour as many new jobs come as in the same hour of the last two days")
    else:
        found.append("no new jobs come but those of schedules: less than a day is known")
    if any(each.what == "schedule" for each in told.runs):
        found.append("a run waits only for what it calls, or submits with its id first in the key")
    if told.is_cut:
        found.append("there are too many schedules and workflows: some were left out")
    return found
