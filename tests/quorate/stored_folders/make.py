"""Writes the data folders beside this file. Run it with release 0.7.0 on PYTHONPATH, because later
releases do not serve these feature levels."""

from __future__ import annotations

import asyncio
import tarfile
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from quorate import Client, Scheduler, Worker
from quorate.deploys.deploying import deploy
from quorate.testing import local_node

LISTEN = "127.0.0.1:17801"  # A data folder records its node's address.


async def job_without_public_id(url: str) -> None:
    async with Client(url) as client:
        await client.submit("identify")


async def task_without_record_of_callers(url: str) -> None:
    app = Scheduler(url, name="shop")

    async def run(value: Any = None) -> None: ...

    app.every("2s", id="cleanup")(app.task("cleanup")(run))
    app.task("ship")(run)
    await deploy(app, app.client, release="1")
    async with Worker(app, release="1"):
        await asyncio.sleep(5)
    await app.close()


async def store(level: int, work: Callable[[str], Awaitable[None]]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with local_node(Path(folder), listen=LISTEN, feature_level_max=level) as url:
            await work(url)
        with tarfile.open(Path(__file__).with_name(f"{work.__name__}.tar.xz"), "w:xz") as archive:
            archive.add(folder, ".")


if __name__ == "__main__":
    asyncio.run(store(13, job_without_public_id))
    asyncio.run(store(16, task_without_record_of_callers))
