"""arq on Redis. The worker polls every 10 ms instead of every 500 ms."""

from __future__ import annotations

import asyncio
from typing import Any, ClassVar

import kit
import uvloop
from arq import create_pool, func
from arq.connections import RedisSettings
from arq.constants import default_queue_name

asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())  # for client and worker
SETTINGS = RedisSettings.from_dsn(kit.URL)


def declare(name: str) -> Any:
    task = kit.coroutine(name)

    async def with_context(_context: dict[str, Any], *arguments: Any) -> kit.Result:
        return await task(*arguments)

    return func(with_context, name=name)


class WorkerSettings:
    functions: ClassVar[list[Any]] = [declare(name) for name in kit.TASKS]
    redis_settings = SETTINGS
    max_jobs = 100
    poll_delay = 0.01
    log_results = False


async def main() -> None:
    pool = await create_pool(SETTINGS)
    await kit.produce_async(
        lambda name, arguments: pool.enqueue_job(name, *arguments),
        lambda: pool.zcard(default_queue_name),
        lambda job: job.result(timeout=kit.RESULT_S, poll_delay=0.01),
    )


if __name__ == "__main__":
    asyncio.run(main())
