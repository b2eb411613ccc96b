"""Restate with its Python SDK, served by Hypercorn over HTTP/2."""

import asyncio
import sys
from urllib.parse import urlsplit

import aiohttp
import kit
import restate
import uvloop
from hypercorn.asyncio import serve
from hypercorn.config import Config

INGRESS, ADMIN, SERVICE = kit.URL.split(",")
service = restate.Service("peers")


async def step(number: int, index: int) -> int:
    return kit.step(number, index)


@service.handler()
async def ten_steps(ctx: restate.Context, number: int) -> int:
    total = 0
    for index in range(kit.STEPS):
        total += await ctx.run_typed(str(index), step, number=number, index=index)
    return total


async def work() -> None:
    config = Config()
    config.bind = [urlsplit(SERVICE).netloc]
    config.h2_max_concurrent_streams = config.keep_alive_max_requests = 2**31 - 1
    await serve(restate.app([service]), config)


async def drive() -> None:
    async with aiohttp.ClientSession() as session:
        registering, is_registered = asyncio.Lock(), False

        async def register() -> None:
            """Restate calls the worker to list its handlers, so this fails until it listens."""
            nonlocal is_registered
            async with registering, asyncio.timeout(kit.RESULT_S):
                while not is_registered:
                    async with session.post(f"{ADMIN}/deployments", json={"uri": SERVICE}) as reply:
                        is_registered = reply.ok
                    await asyncio.sleep(0.2)

        async def run(number: int) -> object:
            if not is_registered:
                await register()
            async with session.post(f"{INGRESS}/peers/ten_steps", json=number) as reply:
                return await reply.json()

        await kit.run_functions(run)


if __name__ == "__main__":
    uvloop.run(work() if sys.argv[1:] == ["work"] else drive())
