"""The alerts that the deployment guide of 0.6.0 advises."""

import asyncio
import os
from contextlib import suppress
from unittest.mock import patch

from quorate import Client, QuorateError
from tests.compare.program import application, effect, scenario, shared_file
from tests.compare.stage import Stage

app = application()


@app.task(max_retries=0)
async def nightly() -> None:
    raise ValueError("the source is gone")


@scenario(lists_jobs=False)
async def refused_tenant(stage: Stage) -> None:
    first = await stage.client.access.init()
    async with Client(key=first.key) as admin:
        red = await admin.access.create("web", "submitter", tenant="red")
        await admin.transport.json("PUT", "/v1/tenants/red", {"jobs": 1})
        await admin.alerts.set("critical", "problems", 1)
        async with Client(key=red.key, retry_seconds=0) as tenant:
            for _ in range(4):
                with suppress(QuorateError):
                    await tenant.submit("report", delay=86_400)
        await asyncio.sleep(50)
        effect("problems", [(each.kind, each.severity) for each in await admin.problems.list()][-1])
        effect("incidents", len([each async for each in admin.alerts.incidents()]))
    with patch.dict(os.environ, QUORATE_KEY=first.key):
        await stage.command("problems", "--check")


@scenario(real=True, lists_jobs=False)
async def failures_around_a_restart(stage: Stage) -> None:
    await stage.client.alerts.set("failing", "failures", 3, task="*")
    await stage.start_worker()
    for night in range(3):
        if night == 2:
            await stage.command("cluster backup", shared_file("backup.tar"))
            await stage.restart_node()
        await nightly.submit()
        await stage.settle()
    await asyncio.sleep(12)  # two rounds of the alerts
    effect("incidents", len([each async for each in stage.client.alerts.incidents()]))
