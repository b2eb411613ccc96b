"""Durable functions on real event loops, with real connections that several attempts share."""

import asyncio
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from attempts import Attempts
from functions_of_users import RETURNS
from users_function_job import job

from quorate import Context, Scheduler
from quorate.testing import run_task
from quorate.testing.memory_step_store import MemoryStepStore


async def common_patterns() -> None:
    for function, returned in RETURNS:
        attempts, _ = job(function, MemoryStepStore(idle="leave"))
        assert await attempts.result() == returned


async def respond(_: web.BaseRequest) -> web.Response:
    return web.Response(text="ok")


async def test_a_test_does_not_wait_for_the_housekeeping_of_a_library() -> None:
    @Scheduler(name="shop").task()
    async def fetch(ctx: Context) -> str:
        async with aiohttp.ClientSession() as session:
            text = await (await session.get(server.make_url("/"))).text()
            cleaner = asyncio.create_task(asyncio.sleep(600))
            await ctx.sleep("trial", "14d")
        cleaner.cancel()
        return text

    async with RawTestServer(respond) as server:
        assert await run_task(fetch) == "ok"


async def requests_between_steps() -> None:
    httpx, done = pytest.importorskip("httpx"), list[Any]()

    async def branch(ctx: Context, number: int) -> None:
        url = str(server.make_url("/"))
        try:
            async with session.get(url) as response:
                await ctx.run(("first", number), done.append, await response.text())
            await client.get(url)
            await asyncio.wait_for(ctx.event(number, "paid", timeout="1d"), seconds)
        except TimeoutError:
            await ctx.run(("late", number), done.append, (await client.get(url)).text)

    async def function(ctx: Context) -> None:
        await asyncio.gather(*(branch(ctx, number) for number in range(3)))
        if ctx.attempt == 1:
            raise ConnectionError

    server, client = RawTestServer(respond), httpx.AsyncClient(trust_env=False, timeout=60)
    async with server, client, aiohttp.ClientSession() as session:
        attempts, seconds = Attempts(function, MemoryStepStore(idle="stay")), 0.01
        await attempts.attempt()
        seconds = 600  # The replay must not wait for the timers.
        assert await attempts.attempt() == ("done", None)
    assert done == ["ok"] * 6


@pytest.mark.counts_work
@pytest.mark.real
@pytest.mark.parametrize("scenario", [common_patterns, requests_between_steps])
@pytest.mark.parametrize("loop", ["asyncio", "uvloop", "eager"])
def test_functions_replay_on_every_loop(scenario: Any, loop: str) -> None:
    module = pytest.importorskip("uvloop") if loop == "uvloop" else asyncio
    with asyncio.Runner(loop_factory=module.new_event_loop) as runner:
        if loop == "eager":
            runner.get_loop().set_task_factory(asyncio.eager_task_factory)
        runner.run(scenario())
