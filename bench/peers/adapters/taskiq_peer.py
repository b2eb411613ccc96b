"""Taskiq on a Redis stream, which is its broker with acknowledgements, with results in Redis."""

from __future__ import annotations

import asyncio

import kit
import uvloop
from redis.asyncio import Redis
from taskiq import AsyncTaskiqTask
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())  # for client and worker
broker = RedisStreamBroker(url=kit.URL, max_connection_pool_size=100).with_result_backend(
    RedisAsyncResultBackend(kit.URL)
)


def declare(name: str) -> object:
    task = kit.coroutine(name)
    task.__module__ = __name__  # Taskiq stores the function in its module under another name.
    return broker.task(task_name=name)(task)


TASKS = {name: declare(name) for name in kit.TASKS}


async def left() -> int:
    """Messages that are not delivered yet, plus those that are not acknowledged yet."""
    async with Redis(connection_pool=broker.connection_pool) as server:
        groups = await server.xinfo_groups(broker.queue_name)
    return sum((group["lag"] or 0) + group["pending"] for group in groups)


async def result(handle: AsyncTaskiqTask[kit.Result]) -> object:
    return (await handle.wait_result(check_interval=0.01, timeout=kit.RESULT_S)).return_value


async def main() -> None:
    await broker.startup()
    await kit.produce_async(lambda name, arguments: TASKS[name].kiq(*arguments), left, result)


if __name__ == "__main__":
    asyncio.run(main())
