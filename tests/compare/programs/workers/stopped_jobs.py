"""Jobs are stopped by a timeout or a deploy while they have steps, threads or a transaction."""

import asyncio
import time
from contextlib import suppress

from sqlalchemy.orm import Session

from quorate import Context, SyncContext, ThreadStopped
from tests.compare.program import application, effect, effects, scenario
from tests.compare.stage import Stage

app = application()


def send(ctx: Context) -> None:
    for mail in range(len(effects().get("mails", [])), 4):
        if ctx.cancelled:
            return
        effect("mails", mail)
        time.sleep(0.7)


@app.task(timeout=1.8)
def step_returns(ctx: SyncContext) -> None:
    ctx.run("send", send, ctx)


@app.task(timeout=1.8, max_retries=0)
def step_is_undone(ctx: SyncContext) -> None:
    ctx.with_options(undo=lambda _: effect("undone", ctx.stop_reason)).run("send", send, ctx)


@scenario(task=["step_returns", "step_is_undone"])
async def timeout(stage: Stage, task: str) -> None:
    await stage.start_worker()
    await app.submit(task)
    await stage.settle()


def write(name: str) -> None:
    effect("file", name, "begins")
    time.sleep(5 if name == "first" else 0)
    effect("file", name, "ends")


@app.task(timeout=2, max_retries=0)
async def in_thread(name: str, patience: float | None) -> None:
    with suppress(TimeoutError):
        await asyncio.wait_for(asyncio.to_thread(write, name), patience)


@scenario(how=["locked", "unlocked", "gives_up"])
async def thread(stage: Stage, how: str) -> None:
    await stage.start_worker()
    for name in ("first", "second"):
        patience = 1 if how == "gives_up" else None
        job = await in_thread.submit(name, patience, locks=[] if how == "unlocked" else ["file"])
        await job.wait()
    await asyncio.sleep(6)


@scenario(begins_on_baseline=True)
async def old_worker_with_locks(stage: Stage) -> None:
    await stage.start_worker()
    await stage.upgrade()
    await in_thread.submit("second", None, locks=["file"])
    await stage.settle()


@app.task()
def notify() -> None:
    effect("notified")


@app.task()
async def raises(ctx: Context) -> None:
    effect("begun")
    if ctx.attempt == 1:
        await ctx.wait_cancelled()
        raise ThreadStopped


def in_transaction(ctx: Context, *, submits_first: bool) -> None:
    with Session() as session, session.begin():
        effect("begun")
        if submits_first and ctx.attempt == 1:
            notify.after_commit(session).submit_sync()
        while ctx.attempt == 1 and not ctx.cancelled:
            time.sleep(0.1)
        if not submits_first:
            notify.after_commit(session).submit_sync()


@app.task()
def submits_before_stop(ctx: Context) -> None:
    in_transaction(ctx, submits_first=True)


@app.task()
def submits_after_stop(ctx: Context) -> None:
    in_transaction(ctx, submits_first=False)


@scenario(real=True, task=["raises", "submits_before_stop", "submits_after_stop"])
async def restart(stage: Stage, task: str) -> None:
    await stage.start_worker()
    await app.submit(task)
    await stage.until(lambda: "begun" in effects())
    await stage.replace_workers()
    await stage.settle()
