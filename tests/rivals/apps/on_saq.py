import asyncio

import ledger
from saq import Job, Queue

WORKER = "saq on_saq.settings"
DEFAULTS = {"timeout": Job("any").timeout}


async def fail(ctx, *, case):
    ledger.fail(case)


async def sleep(ctx, *, case):
    await ledger.sleep_async(case)


settings = {"queue": Queue.from_url(ledger.REDIS), "functions": [fail, sleep]}
JOBS = {
    "default": ("fail", {}),
    "retries": ("fail", {"retries": 3}),
    "timeout": ("sleep", {"timeout": 1}),
    "timeout_with_retries": ("sleep", {"timeout": 1, "retries": 3}),
    "shutdown": ("sleep", {"timeout": 60}),
}


def enqueue(case):
    function, options = JOBS[case]
    asyncio.run(Queue.from_url(ledger.REDIS).enqueue(function, case=case, **options))
