"""Long jobs meet the end of their worker, and each reacts in its own way."""

import asyncio
import logging
import time
from dataclasses import dataclass, field
from uuid import UUID, uuid4

from quorate import Context, SyncContext
from tests.compare.program import application, effect, effects, scenario
from tests.compare.stage import Stage

app = application()
MAILS = 4


def send(mail: int) -> None:
    effect("mails", mail)
    time.sleep(0.7)


@app.hooks.after_job
def note_reason(ctx: Context, error: BaseException | None) -> None:
    print(ctx.stop_reason)


@app.task()
def returns(ctx: Context) -> None:
    for mail in range(ctx.last_checkpoint or 0, MAILS):
        if ctx.cancelled:
            return
        send(mail)
        ctx.checkpoint(mail + 1)


@app.task()
def returns_from_step(ctx: SyncContext) -> None:
    ctx.run("send", returns, ctx)


def send_from(first: int, ctx: Context) -> int:
    for mail in range(first, MAILS):
        if ctx.cancelled:
            return mail
        send(mail)
    return MAILS


@app.task()
async def keeps_cursor(ctx: Context) -> None:
    cursor = await ctx.run("send", send_from, 0, ctx)
    await ctx.run("send the rest", send_from, cursor, ctx)


@app.task()
def never_looks() -> None:
    for mail in range(MAILS):
        send(mail)


@app.task()
def continues(ctx: Context, first: int = 0) -> None:
    if first:
        effect("later mails", first)  # These race with the next attempt of the first job.
        return
    send(0)
    while ctx.attempt == 1 and not ctx.cancelled:
        time.sleep(0.05)
    continues.submit_sync(1)


@app.task()
def hands_over(ctx: Context) -> None:
    send(0)
    while ctx.attempt == 1 and not ctx.cancelled:
        time.sleep(0.05)
    continues.submit_sync(1)


@app.task()
def ends_early(ctx: Context) -> None:
    while not ctx.shutdown_requested:
        send(0)


@scenario(task=["returns", "returns_from_step", "keeps_cursor", "never_looks", "ends_early"])
async def restart(stage: Stage, task: str) -> None:
    await stage.start_worker()
    await app.submit(task)
    await stage.until(lambda: "mails" in effects())
    await stage.replace_workers()
    await stage.settle()


@scenario(real=True, task=["continues", "hands_over"])
async def continuation(stage: Stage, task: str) -> None:
    await restart.play(stage, task)


@dataclass
class Upload:
    name: str
    token: UUID = field(default_factory=uuid4)


@app.task(max_retries=0)
async def import_rows(upload: Upload) -> None:
    effect("imports", upload.name)
    await asyncio.sleep(5)


@scenario()
async def kill(stage: Stage) -> None:
    await stage.start_worker()
    await stage.client.submit("import_rows", {"name": "users.csv"})
    await stage.until(lambda: "imports" in effects())
    await stage.stop_workers(kill=True)
    await stage.start_worker()
    await stage.settle(300)


@app.task()
def log_in() -> None:
    log = logging.getLogger("accounts")
    log.addFilter(lambda record: "password" not in record.getMessage())
    log.warning("password 123")
    log.warning("welcome")


@scenario()
async def filtered_log(stage: Stage) -> None:
    await stage.start_worker()
    job = await log_in.submit()
    await stage.settle()
    effect("log", *(each.text for each in await stage.client.jobs.logs(job.id)))
