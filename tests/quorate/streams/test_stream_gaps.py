"""A reader gets every piece or a `Gap`, however late it comes."""

import asyncio
from typing import Any

import pytest

from quorate import Context, Gap, Handle
from tests.quorate.observed_nodes import ObservedCluster, simulation


async def read(job: Handle[Any]) -> list[Any]:
    return [piece async for piece in job.stream()]


@pytest.mark.parametrize("greeting", [[], ["hello"]])
@simulation(nodes=3)
async def test_a_waiting_chat_after_a_deploy_and_a_change_of_leader(
    cluster: ObservedCluster, greeting: list[str]
) -> None:
    @cluster.app.task()
    async def chat(ctx: Context) -> None:
        async def say(words: list[str]) -> None:
            for word in words:
                await ctx.send(word)

        await ctx.run("greet", say, greeting)
        await ctx.sleep("first pause", 30)
        await ctx.sleep("second pause", 30)
        await ctx.run("part", say, ["bye"])

    worker = await cluster.start_worker()
    job = await chat.submit()
    early = asyncio.create_task(read(job))
    await asyncio.sleep(10)
    worker.stop()
    await cluster.until(lambda: not cluster.workers)
    await asyncio.sleep(1)
    await cluster.move_leader(1)
    await cluster.start_worker()
    assert await read(job) == ([Gap(), "bye"] if greeting else ["bye"])
    assert await early == [*greeting, "bye"]
    await asyncio.sleep(70)
    assert await read(job) == [Gap()]


@pytest.mark.parametrize("loses_worker", [False, True])
@simulation(nodes=3)
async def test_an_attempt_that_runs_through_a_change_of_leader(
    cluster: ObservedCluster, loses_worker: bool
) -> None:
    @cluster.app.task()
    async def talk(ctx: Context) -> None:
        await ctx.send(ctx.attempt)
        await asyncio.sleep(20)

    worker = await cluster.start_worker()
    job = await talk.submit()
    await asyncio.sleep(1)
    if loses_worker:
        cluster.kill_worker(worker)
    await cluster.move_leader(1)
    await cluster.start_worker()
    assert await read(job) == ([Gap(), 2] if loses_worker else [1])


@simulation(nodes=3)
async def test_a_new_leader_knows_which_finished_jobs_streamed(cluster: ObservedCluster) -> None:
    @cluster.app.task()
    async def talk(ctx: Context, count: int) -> None:
        for number in range(count):
            await ctx.send(number)

    worker = await cluster.start_worker()
    silent = await talk.submit(0)
    streamed = await talk.submit(2)
    await asyncio.sleep(1)
    cluster.kill_worker(worker)
    await cluster.move_leader(1)
    assert await read(silent) == []
    assert await read(streamed) == [Gap()]
