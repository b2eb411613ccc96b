"""With release 0.7.0 on PYTHONPATH, `python stored_tenant_children.py FOLDER` runs an application
without a name. A job of the encrypted tenant `red` submits a job and a workflow, which land in the
paused queue `default`. FOLDER keeps the node's data, and its API key in the file `key`."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from quorate import Client, Scheduler, Worker
from quorate.testing import local_node

LISTEN = "127.0.0.1:1"  # The name of the node in the stored data.
TEXT = "planted-result"
IS_PAID = {"step": "check", "when": {"pointer": "/is_paid", "op": "==", "value": True}}
STEPS = [
    {"id": "check", "name": "echo", "payload": {"is_paid": True}},
    {"id": "list", "name": "echo", "payload": [{"text": "a"}], "after": [IS_PAID]},
    {"id": "items", "name": "record", "each": "list", "after": ["list"]},
    {"id": "last", "name": "echo", "payload": TEXT, "after": ["items"]},
]


async def main(folder: str) -> None:
    settings = {"advertise": LISTEN, "encryption_key": f"red={'cd' * 32}"}
    async with local_node(Path(folder, "data"), **settings) as url:
        async with Client(url) as anybody:
            key = (await anybody.access.init()).key
        Path(folder, "key").write_text(key)
        app = Scheduler(url, key=key)
        await app.client.access.create("red", role="admin", tenant="red")
        await app.client.access.encrypt("red")
        await app.client.queues.pause("default")

        @app.task(name="parent")
        async def parent() -> None:
            await app.submit("echo", TEXT, key="k")
            await app.client.workflows.submit("flow", STEPS)

        job = await parent.submit(queue="red.default")
        async with Worker(app, queues=["red.default"]):
            await job.result(30)
        await app.close()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
