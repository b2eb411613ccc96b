"""One worker of four has a release in which a task raises."""

import asyncio

from tests.compare.program import application, scenario, setting
from tests.compare.stage import Stage

app = application()
IS_BROKEN = setting("is_broken", False)


@app.task()
async def resize(photo: int) -> None:
    if IS_BROKEN:
        raise KeyError("width")
    await asyncio.sleep(0.2)


@app.task()
async def notify(photo: int) -> None:
    await asyncio.sleep(0.2)


@scenario(lists_jobs=False, broken=["v1", "v2"], deploys=["automatic", "recorded"])
async def rollout(stage: Stage, broken: str, deploys: str) -> None:
    for release, count in {"v1": 3, "v2": 1}.items():
        if deploys == "recorded":
            await stage.record_deploy(release)
        for _ in range(count):
            await stage.start_worker({"is_broken": release == broken}, release=release, slots=16)
        await asyncio.sleep(60)
    for photo in range(300):
        await (notify if photo % 10 else resize).submit(photo)
        await asyncio.sleep(0.1)
    await stage.settle()
    stage.measure("completed", len(await stage.jobs(name="resize", status="completed")))
