"""A circuit breaker counts the steps of durable functions, which then wait out an outage."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import pytest

from quorate import Context, Handle, Scheduler
from quorate.testing import simulated
from tests.nightly import first
from tests.quorate.observed_nodes import ObservedCluster, simulation


class Refused(Exception):
    status_code = 429

    def __init__(self, retry_after: int) -> None:
        self.headers = {"Retry-After": str(retry_after)}


class Provider:
    def __init__(self, retry_after: int = 0) -> None:
        self.is_down = True
        self.retry_after = retry_after
        self.refused = 0

    async def call(self) -> None:
        await asyncio.sleep(0.1)
        if self.is_down:
            self.refused += 1
            raise Refused(self.retry_after)


async def statuses(handles: Sequence[Handle[Any]], seconds: float = 200) -> list[str]:
    return [(await handle.wait(seconds)).status for handle in handles]


def is_open(cluster: ObservedCluster) -> bool:
    return bool(cluster.leader.raft.state.tables.breakers.open)


@pytest.mark.parametrize("limit", ["task", "adaptive", "key"])
@pytest.mark.parametrize("seed", first(1, range(50)))
async def test_functions_wait_out_an_outage(seed: int, limit: str) -> None:
    app, provider = Scheduler(name="shop"), Provider()
    options: Any = {"breaker": 3}
    if limit == "adaptive":
        options |= {"concurrency": 8, "adaptive": True}
    elif limit == "key":
        app.limit("provider", breaker=3)
        options = {"keys": {"provider": "a"}}

    @app.task(**options)
    async def ask(ctx: Context, number: int) -> None:
        await ctx.run("request", provider.call)

    async with simulated(app, seed=seed, nodes=1, workers=2, slots=4) as world:
        handles = await ask.submit_many(range(8))
        await world.run(100)
        assert provider.refused <= 8 + 2 + 3  # the first tries, their retries and the probes
        provider.is_down = False
        assert await statuses(handles) == ["completed"] * 8


@simulation()
async def test_a_long_outage_does_not_fill_the_journal(cluster: ObservedCluster) -> None:
    provider = Provider()

    @cluster.app.task(breaker=1, probe_seconds=1, max_retries=1)
    async def ask(ctx: Context) -> None:
        await ctx.run("request", provider.call)

    await cluster.start_worker()
    handle = await ask.submit()
    await asyncio.sleep(150)
    assert provider.refused > 25
    assert len(cluster.leader.raft.state.tables.functions.by_job[int(handle.id)].records) <= 11
    provider.is_down = False
    assert await statuses([handle]) == ["completed"]


@pytest.mark.parametrize("is_durable", [False, True])
@simulation()
async def test_a_probe_waits_for_retry_after(cluster: ObservedCluster, is_durable: bool) -> None:
    provider = Provider(retry_after=100)

    @cluster.app.task(breaker=1, max_retries=1)
    async def ask(ctx: Context) -> None:
        await (ctx.run("request", provider.call) if is_durable else provider.call())

    await cluster.start_worker()
    await ask.submit()
    await asyncio.sleep(250)
    assert provider.refused == 3


@pytest.mark.parametrize("loses_answer", [False, True])
@simulation()
async def test_a_step_without_retries_counts_once_and_is_not_repeated(
    cluster: ObservedCluster, loses_answer: bool
) -> None:
    provider = Provider()

    async def request() -> None:
        cluster.lose_answers = int(loses_answer)
        await provider.call()

    @cluster.app.task(breaker=2)
    async def ask(ctx: Context) -> None:
        await ctx.now()  # It has no effect, and so does not reset the count.
        await ctx.with_options(max_retries=0).run("request", request)

    await cluster.start_worker()
    for count in (1, 2):
        assert await statuses([await ask.submit()]) == ["failed"]
        assert provider.refused == count
        assert is_open(cluster) == (count == 2)


@simulation()
async def test_a_completed_step_resets_the_count(cluster: ObservedCluster) -> None:
    provider = Provider()

    @cluster.app.task(breaker=2, max_retries=0)
    async def ask(ctx: Context) -> None:
        await ctx.run("prepare", asyncio.sleep, 0)
        await ctx.run("request", provider.call)

    await cluster.start_worker()
    for _ in range(3):
        assert await statuses([await ask.submit()]) == ["failed"]
        assert not is_open(cluster)


@simulation()
async def test_only_a_step_of_the_probe_closes_the_breaker(cluster: ObservedCluster) -> None:
    @cluster.app.task(breaker=1)
    async def ask(ctx: Context) -> None:
        await ctx.now()
        await ctx.run("request", asyncio.sleep, 20)
        await ctx.sleep("rest", "1d")

    await cluster.start_worker()
    await cluster.until_running(await ask.submit())
    await cluster.app.client.task_names.open_breaker("ask")
    await ask.submit()
    await asyncio.sleep(40)
    assert is_open(cluster)
    await asyncio.sleep(20)
    assert not is_open(cluster)


@simulation()
async def test_the_replayed_error_of_a_step_does_not_count_again(cluster: ObservedCluster) -> None:
    provider = Provider()

    @cluster.app.task(breaker=2, on_error="fail")
    async def ask(ctx: Context) -> None:
        try:
            await ctx.with_options(max_retries=0).run("request", provider.call)
        except Refused as error:
            raise LookupError("no answer") from error

    await cluster.start_worker()
    assert await statuses([await ask.submit()]) == ["failed"]
    assert not is_open(cluster)


@simulation()
async def test_other_errors_use_their_retries(cluster: ObservedCluster) -> None:
    tries = []

    async def parse() -> None:
        tries.append(None)
        raise KeyError("total")

    @cluster.app.task(breaker=1, max_retries=2)
    async def ask(ctx: Context) -> None:
        with suppress(KeyError):
            await ctx.run("parse", parse)
        await ctx.sleep("rest", "1d")

    await cluster.start_worker()
    await ask.submit()
    await asyncio.sleep(20)
    assert len(tries) == 3
    assert not is_open(cluster)


@pytest.mark.parametrize("limit", ["task", "key", "ordered queue"])
@pytest.mark.parametrize("ending", ["undo", "clean-up"])
@simulation()
async def test_undos_and_clean_up_pass_an_open_breaker(
    cluster: ObservedCluster, ending: str, limit: str
) -> None:
    provider, released = Provider(), list[int]()
    refusals = [Refused(retry_after=200)]  # The function is suspended for so long.

    async def release(number: int) -> None:
        if ending == "undo" and refusals:
            raise refusals.pop()
        released.append(number)

    options: Any = {"breaker": 1, "probe_seconds": 3_600, "concurrency": 5}
    if limit == "key":
        cluster.app.limit("provider", **options)
        options = {"keys": {"provider": "a"}}

    @cluster.app.task(**options)
    async def book(ctx: Context, number: int) -> None:
        if ending == "undo":
            await ctx.with_options(undo=release).run("reserve", int, number)
            await ctx.with_options(max_retries=0).run("request", provider.call)
        await ctx.run("reserve", int, number)
        try:
            await ctx.run("request", provider.call)
        finally:
            await ctx.run("release", release, number)

    if limit == "ordered queue":
        await cluster.app.client.queues.change("default", by_deadline=True)
    await cluster.start_worker()
    handle = await book.submit(1)
    await asyncio.sleep(10)
    held_back = await book.submit(2)
    await asyncio.sleep(100)
    assert cluster.status(handle.id) != "running"
    if ending == "clean-up":
        await handle.cancel()
    assert await statuses([handle], 150) == ["failed" if ending == "undo" else "cancelled"]
    assert released == [1]
    assert is_open(cluster)
    assert cluster.job(held_back.id)["attempt"] == 0


@pytest.mark.parametrize("has_key", [False, True])
@pytest.mark.parametrize("cause", ["cancellation", "total_timeout"])
@simulation()
async def test_a_function_that_is_queued_at_an_open_breaker_cleans_up_at_once(
    cluster: ObservedCluster, cause: str, has_key: bool
) -> None:
    released: list[int] = []
    options: Any = {"total_timeout": 160} if cause == "total_timeout" else {}
    if has_key:
        options["keys"] = {"customer": "a"}

    @cluster.app.task(**options)
    async def book(ctx: Context) -> None:
        await ctx.run("reserve", int, 1)
        try:
            await ctx.sleep("rest", 150)
            await ctx.run("request", int, 2)
        finally:
            await ctx.run("release", released.append, 1)

    await cluster.start_worker()
    handle = await book.submit()
    await asyncio.sleep(5)
    await cluster.app.client.task_names.change("book", breaker=1, probe_seconds=3_600)
    await cluster.app.client.task_names.open_breaker("book")
    await asyncio.sleep(150)
    assert not released
    if cause == "cancellation":
        await handle.cancel()
    await handle.wait(15)
    assert released == [1]
    assert is_open(cluster)


@pytest.mark.parametrize("is_durable", [False, True])
@simulation()
async def test_why_names_the_breaker_of_a_job_that_is_its_only_probe(
    cluster: ObservedCluster, is_durable: bool
) -> None:
    provider = Provider()

    @cluster.app.task(breaker=1, probe_seconds=2, max_retries=1)
    async def ask(ctx: Context) -> None:
        await (ctx.run("request", provider.call) if is_durable else provider.call())

    await cluster.start_worker()
    handle = await ask.submit()
    explanations = []
    while provider.refused < 14:  # The journal keeps only ten of these tries.
        await asyncio.sleep(0.7)
        if provider.refused and (why := await handle.why()).status == "pending":
            explanations.append(why.explanation)
    assert explanations
    assert [each for each in explanations if "circuit breaker of ask" not in each] == []
