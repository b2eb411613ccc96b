"""Tests that an operation takes about the same instructions with ten times as many objects."""

import asyncio
import gc
import math
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from steps import Steps

from bench import growth
from cluster.history.hourly_and_daily_totals import HOUR_MS
from cluster.insight.forecast.forked_forecast_runner import ForecastParameters, compute_forecast
from cluster.machine.stored.jobs.commands import KeyColumns, SubmitLinked
from cluster.machine.stored.jobs.rows import Dependency, JobSpec, LinkedGroup
from cluster.machine.stored.limits.commands import SetLimit
from cluster.machine.stored.queues.commands import SetControl
from tests.insight.forecast.forecast_rig import NOW_MS, PAST, jobs, state_of, tell
from tests.stopped_clock import stopped_clock

MOST = 1.5
ROUNDS = 3


@contextmanager
def counted(costs: growth.Costs, what: str, count: int) -> Iterator[None]:
    """Counts the instructions of only every third round, because counting is slow."""
    steps, found = Steps(), costs.setdefault(what, [])
    if len(found) % ROUNDS < ROUNDS - 1:
        yield
        found.append(math.inf)
        return
    with steps.counting():
        yield
    found.append(steps.total / count)


@pytest.mark.parametrize(
    ("subject", "size"),
    [(growth.keys, 3_000), (growth.schedules, 200), (growth.workers, 60)],
    ids=["keys", "schedules", "workers"],
)
def test_ten_times_as_many_cost_an_operation_no_more(
    subject: growth.Subject, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(growth, "ROUNDS", ROUNDS)
    monkeypatch.setattr(growth, "timed", counted)
    with stopped_clock():
        few, many = asyncio.run(subject(size)), asyncio.run(subject(10 * size))
    gc.unfreeze()
    ratios = {what: min(many[what]) / min(few[what]) for what in few}
    assert max(ratios.values()) <= MOST, ratios


def test_a_few_jobs_with_keys_or_locks_do_not_make_a_forecast_visit_all_jobs() -> None:
    def steps_among(count: int) -> int:
        state = state_of(SetControl("queue", "shut", paused=True), jobs("shut", count))
        tell(state, SetLimit("key", "customer", concurrency=1))
        tell(state, jobs("api", 1), KeyColumns(("customer",), [["ann"]]))
        behind = LinkedGroup(JobSpec("send", "etl"), [b"1"], depends_on=(Dependency(500),))
        tell(state, SubmitLinked([behind, LinkedGroup(behind.spec, [b"1"], locks=("db",))]))
        with stopped_clock(), (steps := Steps()).counting():
            told = compute_forecast(state, PAST, NOW_MS, ForecastParameters(HOUR_MS))
        assert {each.queue: each.waiting for each in told.queues}["shut"] == count
        return steps.total

    assert steps_among(10_000) <= MOST * steps_among(1_000)
