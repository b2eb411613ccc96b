"""SAQ on Redis."""

from __future__ import annotations

import asyncio
from typing import Any

import kit
import uvloop
from redis.asyncio import Redis
from saq import Job
from saq.queue.redis import RedisQueue

asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())  # for client and worker
queue = RedisQueue(Redis.from_url(kit.URL), max_concurrent_ops=32)


def declare(name: str) -> tuple[str, Any]:
    task = kit.coroutine(name)

    async def with_context(_context: dict[str, Any], *, arguments: kit.Arguments) -> kit.Result:
        return await task(*arguments)

    return name, with_context


settings = {"queue": queue, "functions": [*map(declare, kit.TASKS)], "concurrency": 100}


async def result(job: Job) -> object:
    await job.refresh(kit.RESULT_S)
    return job.result


async def main() -> None:
    await queue.connect()
    await kit.produce_async(
        lambda name, arguments: queue.enqueue(name, arguments=arguments),
        lambda: queue.count("incomplete"),
        result,
    )


if __name__ == "__main__":
    asyncio.run(main())
