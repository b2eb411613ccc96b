import asyncio

import ledger
from taskiq import Context, SimpleRetryMiddleware, TaskiqDepends
from taskiq_redis import RedisStreamBroker

WORKER = "taskiq worker on_taskiq:broker --workers 1"
broker = RedisStreamBroker(ledger.REDIS).with_middlewares(SimpleRetryMiddleware())


async def fail(case):
    ledger.fail(case)


async def requeue(case, context: Context = TaskiqDepends()):  # noqa: B008
    if ledger.must_fail(case):
        await context.requeue()


async def sleep(case):
    await ledger.sleep_async(case)


broker.register_task(fail, "default")
broker.register_task(fail, "retries", retry_on_error=True, max_retries=3)
broker.register_task(requeue, "endless")
broker.register_task(sleep, "timeout", timeout=1)
broker.register_task(sleep, "shutdown")


def enqueue(case):
    async def send():
        await broker.startup()
        await broker.find_task(case).kiq(case)
        await broker.shutdown()

    asyncio.run(send())
