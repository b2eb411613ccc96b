"""The shop's WSGI application. A request is `POST /action` with a JSON object.

gunicorn imports this module before it forks. The key in QUORATE_KEY_FILE decides the tenant.
"""

import base64
import json
import os
import zlib
from collections.abc import Callable
from typing import Any

from .tasks import Order, app, archive, purchase


def new_order(order_id: str, size: int, seconds: float = 0.0) -> Order:
    text = base64.b64encode(os.urandom(size * 3 // 4)).decode()
    return Order(order_id, text, zlib.crc32(text.encode()), seconds)


def submit(task: str, order: str, seconds: float) -> str:
    queue = "checkout" if task in ("checkout", "booking") else "default"
    return app.submit_sync(task, new_order(order, 200, seconds), queue=queue, max_retries=0).id


def start_purchase(order: str) -> None:
    purchase.submit_sync(new_order(order, 200))


def cancel(job: str) -> None:
    app.handle_sync(job).cancel()


def upload(orders: list[str], size: int) -> None:
    jobs = []
    for order in orders:
        customer = {"customer": str(zlib.crc32(order.encode()) % 5000)}
        metadata = {"order": order, **customer}
        jobs.append(
            archive.job(new_order(order, size), key=order, keys=customer, metadata=metadata)
        )
    app.submit_many_sync(jobs)


ACTIONS: dict[str, Callable[..., Any]] = {
    "submit": submit,
    "cancel": cancel,
    "upload": upload,
    "purchase": start_purchase,
}


def application(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
    action = environ["PATH_INFO"].removeprefix("/")
    result = ACTIONS[action](**json.load(environ["wsgi.input"]))
    start_response("200 OK", [("Content-Type", "application/json")])
    return [json.dumps(result).encode()]
