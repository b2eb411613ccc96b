"""A pipeline runs `apps deploy`, replaces the workers, and runs `apps retire`."""

import asyncio

from tests.compare.program import application, effect, scenario, setting
from tests.compare.stage import Stage

app = application()
RELEASE = setting("release", "v1")


@app.task(queue=setting("queue", "default"))
async def ship(moment: str) -> None:
    effect(f"job {moment}", RELEASE)


@app.cron(setting("cron", "0 3 1 7 *"), id="sync")
@app.task()
async def sync() -> None: ...


async def observe(stage: Stage, moment: str) -> None:
    job = await stage.client.submit("ship", moment)
    await asyncio.sleep(5)
    view = await stage.client.jobs.get(job.id)
    effect(f"status {moment}", view.queue, view.status)
    effect(f"schedule {moment}", (await stage.client.schedules.get("sync")).schedule)
    releases = getattr(await stage.client.apps.get("shop"), "releases", [])
    effect(f"releases {moment}", [(each.name, each.state) for each in releases])


@scenario(lists_jobs=False, change=["schedule", "queue", "runner"])
async def forth_and_back(stage: Stage, change: str) -> None:
    """With `runner`, only the workers have the setting that changes the schedule."""
    new = {"release": "v2", "cron": "0 4 1 7 *"}
    if change == "queue":
        new["queue"] = "fast"
    await stage.record_deploy("v1")
    await stage.start_worker(release="v1")
    await stage.record_deploy("v2", {} if change == "runner" else new)
    await observe(stage, "before the rollout")
    await stage.start_worker(new, release="v2")
    await stage.command("apps retire", "shop", "--wait", "3m")
    await observe(stage, "after the rollout")
    await stage.command("problems", "--check")
    await stage.record_deploy("v1")
    await observe(stage, "after the rollback")


@scenario(lists_jobs=False, canary=["v1", "v2"])
async def withdrawn_canary(stage: Stage, canary: str) -> None:
    await stage.record_deploy("v1")
    await stage.start_worker(release="v1")
    await stage.command("apps deploy --canary", stage.target, "--release", canary)
    await observe(stage, "beside the canary")
    await stage.command("apps retire", "shop", canary)
    await observe(stage, "after the canary")
