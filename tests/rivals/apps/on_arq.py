import asyncio
import inspect

import ledger
from arq import Retry, Worker, create_pool, func
from arq.connections import RedisSettings

WORKER = "python -m arq on_arq.Settings"
DEFAULTS = {"timeout": inspect.signature(Worker).parameters["job_timeout"].default}


async def fail(ctx, case):
    ledger.fail(case)


async def delay(ctx, case):
    if ledger.must_fail(case):
        raise Retry(defer=0.1)


async def sleep(ctx, case):
    await ledger.sleep_async(case)


class Settings:
    redis_settings = RedisSettings.from_dsn(ledger.REDIS)
    poll_delay = 0.1
    functions = (
        func(fail, name="default"),
        func(delay, name="delay"),
        func(sleep, name="timeout", timeout=1),
        func(sleep, name="shutdown"),
    )


def enqueue(case):
    async def send():
        await (await create_pool(Settings.redis_settings)).enqueue_job(case, case)

    asyncio.run(send())
