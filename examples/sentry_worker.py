"""Sentry: a job that fails for good is an issue with its task, id, attempt and queue as tags, and
each attempt a span in the trace of the request that submitted it.

pip install sentry-sdk
cd examples && SENTRY_DSN=... quorate worker sentry_worker:app
quorate submit divide --payload 0
"""

import os

import sentry_sdk

from quorate import Scheduler
from quorate.integrations.sentry import QuorateIntegration

sentry_sdk.init(
    dsn=os.environ.get("SENTRY_DSN"), traces_sample_rate=0.1, integrations=[QuorateIntegration()]
)
app = Scheduler(name="sentry-demo")


@app.task(max_retries=1)
async def divide(number: float) -> float:
    return 1 / number
