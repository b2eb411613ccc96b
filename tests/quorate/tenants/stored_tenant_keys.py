"""With release 0.7.0 on PYTHONPATH, `python stored_tenant_keys.py FOLDER` runs a node at feature
level 12 and an application without a name. A job of the tenant `red` submits a job with a key,
which lands outside the tenant. FOLDER keeps the node's data, and its API key in the file `key`."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from quorate import Client, Scheduler, Worker
from quorate.testing import local_node

LISTEN = "127.0.0.1:1"  # The name of the node in the stored data.


async def main(folder: str) -> None:
    async with local_node(Path(folder, "data"), advertise=LISTEN, feature_level_max=12) as url:
        async with Client(url) as anybody:
            key = (await anybody.access.init()).key
        Path(folder, "key").write_text(key)
        app = Scheduler(url, key=key)
        await app.client.access.create("red", role="admin", tenant="red")

        @app.task(name="open")
        async def open_account() -> None:
            await app.submit("account", key="ann", delay="3600d")

        job = await open_account.submit(queue="red.default")
        async with Worker(app, queues=["red.default"]):
            await job.result(30)
        await app.close()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
