"""The shop with an embedded node and a process pool, for gunicorn without `--preload`."""

import json
import multiprocessing
import os
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import lru_cache
from typing import Any

from quorate import embedded

from .tasks import app
from .web import new_order

node = embedded(app).start()


@lru_cache(maxsize=1)
def pool_for(hosted_node: object) -> ProcessPoolExecutor:
    """Forks anew after a takeover, so that the hosting process always has a child that was forked
    while the node's sockets were open."""
    return ProcessPoolExecutor(1, multiprocessing.get_context("fork"))


def submit(task: str, order: str, seconds: float) -> str:
    prepared = pool_for(node.node).submit(new_order, order, 200, seconds).result()
    return app.submit_sync(task, prepared, key=order, max_retries=0).id


def unfinished() -> int:
    client, runner = app.sync_parts()
    counts = runner.call(client.transport.json("GET", "/v1/stats"))["jobs_by_status"]
    return int(counts["pending"] + counts["running"])


def health() -> dict[str, Any]:
    hosted_node = node.node
    return {
        "pid": os.getpid(),
        "child": pool_for(hosted_node).submit(os.getpid).result(),
        "is_host": hosted_node is not None,
        "failure": node.failure,
    }


ACTIONS: dict[str, Callable[..., Any]] = {
    "/submit": submit,
    "/unfinished": unfinished,
    "/health": health,
}


def application(environ: dict[str, Any], start_response: Callable[..., Any]) -> list[bytes]:
    result = ACTIONS[environ["PATH_INFO"]](**json.load(environ["wsgi.input"]))
    start_response("200 OK", [("Content-Type", "application/json")])
    return [json.dumps(result).encode()]
