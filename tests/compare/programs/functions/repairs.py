"""Repairs after a failed handler, a `finally` step or an added step, and of a billing fan-out."""

from quorate import Context, current
from tests.compare.incidents import OPTIONS, provider
from tests.compare.program import application, effect, scenario, set_flag, setting
from tests.compare.stage import Stage

app = application()
export = app.workflow("export")
billing = app.workflow("billing")
LOGS_IN = setting("logs_in", False)


async def send(request: str) -> None:
    effect(request, current().step_key)
    await provider()


@app.task(**OPTIONS)
async def notifying(ctx: Context) -> None:
    try:
        await ctx.run("charge", send, "charge")
    except Exception:
        await ctx.run("notify", send, "notify")
        raise


@app.task(**OPTIONS)
async def growing(ctx: Context) -> None:
    if LOGS_IN:
        await ctx.run("log in", effect, "log in", "done")
    await ctx.run("charge", send, "charge")


@export.task(**OPTIONS)
async def locking(ctx: Context) -> None:
    await ctx.run("lock", effect, "lock", "taken")
    try:
        await ctx.run("work", provider)
    finally:
        await ctx.run("unlock", effect, "lock", "freed")


@billing.task(each=["ann", "bob"], **OPTIONS)
async def bill(name: str, ctx: Context) -> None:
    await ctx.run("charge", lambda: effect(name, current().step_key))
    if name == "bob":
        await ctx.run("invoice", provider)


async def fail_and_fix(stage: Stage) -> None:
    set_flag("down")
    await stage.start_worker(release="1")
    await stage.settle()
    set_flag("down", False)
    await stage.replace_workers({"logs_in": True}, release="2")


@scenario(task=["notifying", "growing"])
async def retry(stage: Stage, task: str) -> None:
    job = await app.submit(task)
    await fail_and_fix(stage)
    await stage.command("jobs retry", job.id)
    await stage.settle(20)


@scenario(flow=["export", "billing"])
async def rerun(stage: Stage, flow: str) -> None:
    run = await {"export": export, "billing": billing}[flow].submit()
    await fail_and_fix(stage)
    await stage.command("workflows rerun --failed", run.id, confirms=False)
    await stage.settle(20)
