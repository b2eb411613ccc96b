"""The shop's WSGI application. A request is `POST /tenant/action` with a JSON object."""

from __future__ import annotations

import asyncio
import base64
import json
import os
import zlib
from collections.abc import Callable
from typing import Any

from quorate import Client, SyncClient

from .tasks import FOLDER, Order, archive, purchase

# gunicorn imports this module before it forks. The clients must not bypass the proxy.
OPTIONS: dict[str, dict[str, Any]] = {
    tenant: {
        "key": (FOLDER / f"{tenant}.key").read_text(),
        "follow_members": False,
        "retry_seconds": 60,
    }
    for tenant in ("red", "blue")
}
CLIENTS = {tenant: SyncClient(**options) for tenant, options in OPTIONS.items()}


def new_order(order_id: str, size: int, seconds: float = 0.0) -> Order:
    text = base64.b64encode(os.urandom(size * 3 // 4)).decode()
    return Order(order_id, text, zlib.crc32(text.encode()), seconds)


def submit(client: SyncClient, task: str, order: str, seconds: float) -> str:
    queue = "checkout" if task in ("checkout", "booking") else "default"
    return client.submit(task, new_order(order, 200, seconds), queue=queue, max_retries=0).id


def start_purchase(_: SyncClient, order: str) -> None:
    async def start() -> None:
        async with Client(**OPTIONS[order.partition("/")[0]]) as client:
            await purchase.submit(new_order(order, 200), client=client)

    asyncio.run(start())


def cancel(client: SyncClient, job: str) -> None:
    client.jobs.cancel(job)


def upload(client: SyncClient, orders: list[str], size: int) -> None:
    jobs = []
    for order in orders:
        customer = {"customer": str(zlib.crc32(order.encode()) % 5000)}
        metadata = {"order": order, **customer}
        jobs.append(
            archive.job(new_order(order, size), key=order, keys=customer, metadata=metadata)
        )
    client.submit_many(jobs)


ACTIONS: dict[str, Callable[..., Any]] = {
    "submit": submit,
    "cancel": cancel,
    "upload": upload,
    "purchase": start_purchase,
}


def application(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
    _, tenant, action = environ["PATH_INFO"].split("/")
    result = ACTIONS[action](CLIENTS[tenant], **json.load(environ["wsgi.input"]))
    start_response("200 OK", [("Content-Type", "application/json")])
    return [json.dumps(result).encode()]
