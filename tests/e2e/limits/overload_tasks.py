"""An application whose tasks call an HTTP service."""

import aiohttp

from quorate import Context, Scheduler

app = Scheduler(name="shop")


@app.task()
async def call(url: str) -> None:
    async with aiohttp.request("GET", url) as response:
        response.raise_for_status()


@app.task(breaker=3, probe_seconds=5)
async def call_in_a_step(ctx: Context, url: str) -> None:
    await ctx.run("request", call.function, url)
