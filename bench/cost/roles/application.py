"""The tasks and jobs of the client and the worker, which resemble those of `bench.peers`."""

import json
from collections.abc import Callable
from typing import Any

from quorate import Context, Scheduler

TASKS = ("confirm", "invoice", "notify", "reindex", "audit")
CUSTOMERS = 5_000


def plain(order: int, email: str, items: list[dict[str, Any]]) -> dict[str, int]:
    return {"order": order, "n": len(items)}


def logs(order: int, email: str, items: list[dict[str, Any]], ctx: Context) -> dict[str, int]:
    ctx.log(f"order {order} has {len(items)} items")
    return {"order": order, "n": len(items)}


def make_app(url: str, key: str | None) -> Scheduler:
    app = Scheduler(url, name="cost", key=key)
    functions: tuple[Callable[..., Any], ...] = plain, logs
    for name in TASKS:
        for function in functions:
            app.task(f"{name}_{function.__name__}")(function)
    return app


def submit(app: Scheduler, order: int, has_options: bool) -> None:
    """Submit one job with a payload of about 180 bytes, and block until it is accepted."""
    name = TASKS[order % len(TASKS)]
    arguments = order, f"u{order}@example.org", [{"sku": f"s{order}", "n": 3}] * 6
    if not has_options:
        app.tasks[f"{name}_plain"].submit_sync(*arguments)
        return
    app.tasks[f"{name}_logs"].submit_sync(
        *arguments,
        key=f"order-{order}",
        keys={"customer": f"c{order % CUSTOMERS}"},
        metadata={"order": str(order), "source": "web"},
    )


def job_json(order: int, has_options: bool) -> bytes:
    """Return the job of `submit` as a caller of the HTTP API writes it."""
    job: dict[str, Any] = {
        "name": f"{TASKS[order % len(TASKS)]}_{'logs' if has_options else 'plain'}",
        "payload": {
            "order": order,
            "email": f"u{order}@example.org",
            "items": [{"sku": f"s{order}", "n": 3}] * 6,
        },
    }
    if has_options:
        job["unique_key"] = f"order-{order}"
        job["keys"] = {"customer": f"c{order % CUSTOMERS}"}
        job["metadata"] = {"order": str(order), "source": "web"}
    return json.dumps(job, separators=(",", ":")).encode()
