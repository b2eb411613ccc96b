"""The recipe meets a run in progress, a moved task, a new task and a deleted schedule."""

import asyncio

from quorate import NonRetryable
from tests.compare.program import application, effect, flag, scenario, set_flag, setting
from tests.compare.stage import Stage

app = application()
CHANGE = setting("changed", "")
flow = app.workflow("sales")


@flow.task()
async def extract() -> int:
    if flag("outage"):
        raise NonRetryable("the source is down")
    return 1


@flow.task()
async def load(extract: int) -> None:
    effect("loaded", extract)


@app.task(queue="post" if CHANGE == "queue" else "mail")
async def remind() -> None:
    effect("reminded")


if CHANGE == "step":

    @flow.task()
    async def report(load: None) -> None:
        effect("reported")


if CHANGE == "task":

    @app.task(max_retries=0)
    async def payout() -> None:
        effect("paid")
        raise ValueError("the receipt could not be sent")


if CHANGE != "schedule":

    @app.cron("0 2 1 1 *")
    @app.task()
    async def cleanup() -> None:
        effect("cleaned")


async def admit(stage: Stage, release: str, change: str = "") -> int:
    arguments = stage.target, "--release", release
    settings = {"changed": change}
    result = await stage.command("apps deploy --canary --strict", *arguments, settings=settings)
    return result.exit_code


async def roll_out(stage: Stage, release: str, change: str = "") -> None:
    if not await admit(stage, release, change):
        await stage.replace_workers({"changed": change}, release=release)
        await stage.command("apps promote", "shop", release)


@scenario()
async def retry_after_a_new_step(stage: Stage) -> None:
    """Without `continue_runs`, a confirmed retry waits for the old release."""
    await roll_out(stage, "v1")
    set_flag("outage")
    run = await stage.load().flow.submit()
    await run.wait(30)
    set_flag("outage", False)
    await roll_out(stage, "v2", "step")
    await stage.command("workflows retry", run.id)
    await stage.command("apps promote", "shop", "v2")
    await asyncio.sleep(40)
    effect("without the old worker", (await run.view()).status)
    await stage.start_worker(release="v1")
    effect("with the old worker", (await run.wait(30)).status)


@scenario()
async def abandoned_queue(stage: Stage) -> None:
    """A promotion is red until the job has left the queue."""
    await roll_out(stage, "v1")
    await stage.client.submit("remind", delay="1d")
    arguments = stage.target, "--release", "v2", "--let-wait"
    await stage.command("apps deploy --canary", *arguments, settings={"changed": "queue"})
    await stage.replace_workers({"changed": "queue"}, release="v2")
    for _ in range(2):
        await stage.command("apps promote", "shop", "v2")


@scenario(retries=[None, 2])
async def new_task_of_a_canary(stage: Stage, retries: int | None) -> None:
    await roll_out(stage, "v1")
    await admit(stage, "v2", "task")
    await stage.start_worker({"changed": "task"}, release="v2")
    await stage.client.submit("payout", max_retries=retries)
    await stage.settle()


@scenario(caller=["nobody", "schedule", "both"])
async def deleted_schedule(stage: Stage, caller: str) -> None:
    await roll_out(stage, "v1")
    if caller != "nobody":
        await stage.client.schedules.trigger("cleanup")
    if caller == "both":
        await stage.client.submit("cleanup")
    await stage.settle()
    await admit(stage, "v2", "schedule")
