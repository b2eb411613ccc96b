"""An event that has reached only a cancelled wait is still there after `BeginAgain`."""

import asyncio
from typing import Any

import pytest

from quorate import BeginAgain, Client, Context, Scheduler, Worker
from quorate.testing import local_node, simulated


async def lose_race(ctx: Context, name: str, *, cancels: bool = True) -> None:
    """Lets a wait get the event `tick`, and goes on without looking at it."""
    await ctx.event((name, "look"), "other", timeout=0)  # The worker knows all that has ended.
    loser = asyncio.create_task(ctx.event(name, "tick", timeout="1d"))
    await asyncio.sleep(0)  # The wait is on its way to the cluster.
    if cancels:
        loser.cancel()
        await asyncio.wait((loser,))


async def ticks(ctx: Context) -> list[Any]:
    got = [await ctx.event(number, "tick", timeout=0) for number in range(3)]
    return [each and each.payload for each in got]


def clock(app: Scheduler) -> Any:
    @app.task(name="clock")
    async def run(ctx: Context, rounds: list[str]) -> list[Any]:
        ctx.log(f"{len(rounds)} rounds are left")
        if not rounds:
            return await ticks(ctx)
        if rounds[0] != "ignores":
            await lose_race(ctx, "first", cancels=rounds[0] != "leaves it open")
        if rounds[0] == "loses twice":
            await lose_race(ctx, "second")
            await ctx.sleep("rest", "1h")  # The next attempt has to find the event again.
        if rounds[0] == "takes it":
            await ctx.event("again", "tick", timeout=0)
        raise BeginAgain({"rounds": rounds[1:]})

    return run


@pytest.mark.parametrize(
    ("rounds", "expected"),
    [
        (["loses"], [1, 2, None]),
        (["leaves it open"], [1, 2, None]),
        (["loses twice"], [1, 2, None]),
        (["loses", "ignores", "loses"], [1, 2, None]),
        (["takes it"], [2, None, None]),
        (["loses", "takes it"], [2, None, None]),
    ],
)
async def test_the_next_round_gets_each_event_once(rounds: list[str], expected: list[Any]) -> None:
    app = Scheduler(name="shop")
    task = clock(app)
    async with simulated(app, nodes=1):
        await app.client.queues.pause("default")
        job = await task.submit(rounds=rounds)
        for number in (1, 2):
            await app.client.events.send("tick", number)
        await app.client.queues.resume("default")
        assert await job.result() == expected


async def test_an_encrypted_tenant_gets_the_event_and_the_log_of_the_next_round() -> None:
    async with local_node(encryption_key=f"red={'ab' * 32}") as url:
        async with Client(url) as anybody:
            first = await anybody.access.init()
        app = Scheduler(url, name="shop", key=first.key)
        await app.client.access.encrypt("red")
        clock(app)
        key = (await app.client.access.create("a", "admin", tenant="red")).key
        async with Client(url, key=key) as red:
            job = await red.submit("clock", {"rounds": ["loses"]})
            await red.events.send("tick", "secret")
            async with Worker(app, queues=["red.default"]):
                assert await job.result(30) == ["secret", None, None]
            assert "0 rounds are left" in str(await red.jobs.logs(job.id))
        await app.close()
