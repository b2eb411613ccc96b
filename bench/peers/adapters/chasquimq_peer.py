"""ChasquiMQ on Redis 8. Its engine, written in Rust, calls the Python task."""

import asyncio
import sys

import kit
import uvloop
from chasquimq import Job, Queue, Worker
from redis.asyncio import Redis

asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())  # of client and worker
QUEUE = "peers"
STREAM = f"{{chasqui:{QUEUE}}}:stream"  # a job is deleted when it is acknowledged
TASKS = {name: kit.coroutine(name) for name in kit.TASKS}


async def run(job: Job) -> None:
    if job.name == "noop":
        kit.noop(job.data)
    else:
        await TASKS[job.name](*job.data)


async def drive() -> None:
    async with Queue(QUEUE, redis_url=kit.URL) as queue, Redis.from_url(kit.URL) as server:

        async def submit_batch(texts: list[str]) -> None:
            await queue.add_bulk([{"name": "noop", "data": text} for text in texts])

        if kit.WORKLOAD == "batches":
            await kit.submit_batches(submit_batch, lambda: server.xlen(STREAM))
        else:
            await kit.produce_async(queue.add, lambda: server.xlen(STREAM))


async def main() -> None:
    await (Worker(QUEUE, run, redis_url=kit.URL).run() if sys.argv[1:] == ["work"] else drive())


if __name__ == "__main__":
    asyncio.run(main())
