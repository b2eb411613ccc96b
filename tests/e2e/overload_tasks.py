"""An application whose task calls an HTTP service."""

from __future__ import annotations

import aiohttp

from quorate import Scheduler

app = Scheduler(name="shop")


@app.task()
async def call(url: str) -> None:
    async with aiohttp.request("GET", url) as response:
        response.raise_for_status()
