"""A monitor reads the list of problems while the cluster does all its work."""

import asyncio

from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()


@app.cron(setting("cron", "0 3 1 7 *"), id="sync")
@app.task()
async def sync() -> None: ...


async def monitor(stage: Stage) -> None:
    page = await stage.client.transport.json("GET", "/v1/problems")
    effect("over HTTP", [each["kind"] for each in page["items"]])
    effect("in the SDK", [each.kind for each in await stage.client.problems.list()])
    await stage.command("problems", "--check")


@scenario(workers=["other_settings", "other_release"])
async def after_a_deploy(stage: Stage, workers: str) -> None:
    await stage.record_deploy("v1")
    if workers == "other_settings":
        await stage.start_worker({"cron": "0 4 1 7 *"}, release="v1")
    else:
        await stage.start_worker(release="4f2c")
    await asyncio.sleep(40)
    await monitor(stage)
