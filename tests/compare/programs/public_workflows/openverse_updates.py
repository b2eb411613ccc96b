"""Modelled on Openverse: a workflow selects rows into a table, and updates them in batches.

The update resumes from a checkpoint. A failure keeps the table and notifies the team. Version 2
adds a final step.
"""

from typing import Literal

from pydantic import BaseModel, Field

from quorate import Context, EndedJob
from tests.compare.incidents import FIXED, OPTIONS, provider
from tests.compare.program import application, effect, scenario, set_flag, setting
from tests.compare.stage import Stage

app = application()
flow = app.workflow("bulk_update")


class Selection(BaseModel):
    table: Literal["image", "audio"]
    rows: int = Field(30, gt=0)


@flow.task(**OPTIONS)
async def select(request: Selection) -> Selection:
    effect("database", "select", request)
    return request


@flow.task(**OPTIONS)
async def update(select: Selection, ctx: Context, batch_size: int = 10) -> int:
    for offset in range(ctx.last_checkpoint or 0, select.rows, batch_size):
        if offset == 20:
            await provider()
        effect("database", "update", offset, batch_size)
        ctx.checkpoint(offset + batch_size)
    return select.rows


@flow.task()
async def drop(update: int) -> None:
    effect("database", "drop", update)


@flow.task(after=update.failed, handles_failure=False)
async def warn(update: EndedJob) -> None:
    effect("chat", update.status, update.error_type)


if setting("version", 1) == 2:

    @flow.task(after=drop)
    async def analyze() -> None:
        effect("database", "analyze")


@scenario(repair=["retry", "rerun", "mark", "smaller_batches", "deploy_retry", "deploy_rerun"])
async def failed_update(stage: Stage, repair: str) -> None:
    set_flag("down")
    await stage.start_worker(release="v1")
    run = await flow.submit(Selection(table="image"))
    await stage.settle()
    set_flag("down", False)
    if repair.startswith("deploy"):
        await stage.replace_workers(FIXED, release="v2")
    match repair.removeprefix("deploy_"):
        case "retry":
            await stage.command("workflows retry", run.id)
        case "rerun":
            await stage.command("workflows rerun", run.id, "--from", "update")
        case "mark":
            await stage.command("workflows mark", run.id, "update", "completed", "--result", 20)
        case "smaller_batches":
            [job] = await stage.jobs(status="failed")
            await stage.command("dlq replay", job.id, "--merge", '{"batch_size": 5}')
    await stage.settle()
    effect("workflow", (await stage.client.workflows.get(run.id)).status)
