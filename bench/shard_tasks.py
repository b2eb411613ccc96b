"""The application of `bench.shards`. BENCH_SHARD_KEY names the shard key of a deployment."""

import os
from collections.abc import Sequence
from typing import Any

from quorate import Argument, Scheduler, Task

SHARD_KEY = os.environ.get("BENCH_SHARD_KEY", "customer")
NAME = "bench-shards"  # of the application, its task and its queue


def make_task(nodes: str | Sequence[str] | None = None) -> Task[Any]:
    app = Scheduler(nodes, name=NAME, shard_by=SHARD_KEY)

    @app.task(NAME, queue=NAME, keys={SHARD_KEY: Argument("value")})
    async def ship(value: str, order: int) -> None:
        """The cheapest job with a shard key."""

    return ship


app = make_task().app
