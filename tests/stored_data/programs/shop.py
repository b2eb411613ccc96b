"""Work of every kind that a release has. The feature level says which kinds those are."""

from contextlib import AsyncExitStack
from typing import Any

from quorate import Context, NonRetryable, Scheduler, Worker

from . import PAUSE_S, Ledger, suspending, until_status

WORKFLOWS_FROM = 8
FUNCTIONS_FROM = 11
NAMES_FROM = 14
RETAINED_LOCKS_FROM = 18
BUDGETS_FROM = 18


def declare(app: Scheduler, ledger: Ledger, level: int) -> dict[str, Any]:
    """Declares the tasks, and returns the workflows by name."""

    @app.task()
    async def mail(to: str) -> str:
        ledger.add(f"mail {to}")
        return f"sent to {to}"

    @app.task(max_retries=0)
    async def bounce(to: str, ctx: Context) -> None:
        ledger.add(f"bounce {to}")
        raise ValueError("no such address")

    @app.task(max_retries=1, retry={"strategy": "fixed", "base_seconds": PAUSE_S, "jitter": False})
    async def flaky(ctx: Context) -> None:
        ledger.add("flaky", ctx.job_id)
        if ctx.attempt == 1:
            raise ConnectionError("try again")

    @app.task(max_retries=3)
    async def export(ctx: Context) -> None:
        ledger.add("export", ctx.job_id)
        await ledger.cut_off()

    @app.every(PAUSE_S)
    @app.task()
    async def report() -> None:
        ledger.add("report")

    if level >= FUNCTIONS_FROM:
        _declare_functions(app, ledger)
    if level >= RETAINED_LOCKS_FROM:
        _declare_functions_with_locks(app, ledger)
    if level >= BUDGETS_FROM:
        app.limit("plan", budget="10/month")
    return {"delivery": _declare_workflow(app, ledger)} if level >= WORKFLOWS_FROM else {}


def _declare_workflow(app: Scheduler, ledger: Ledger) -> Any:
    flow = app.workflow("delivery")

    @flow.task()
    async def pack(parcel: str) -> str:
        ledger.add(f"pack {parcel}")
        return parcel

    collected = flow.wait("collected", event=lambda parcel: f"collected:{parcel}", after=pack)

    @flow.task(after=[pack, collected])
    async def ship(pack: str) -> str:
        ledger.add(f"ship {pack}")
        return f"shipped {pack}"

    return flow


def _declare_functions(app: Scheduler, ledger: Ledger) -> None:
    @app.task(max_retries=3)
    async def subscribe(customer: str, ctx: Context) -> str:
        async def effect(verb: str) -> str:
            ledger.add(f"{verb} {customer}", ctx.step_key)
            return verb

        async def decline() -> None:
            await effect("decline")
            raise NonRetryable("no voucher")

        charged = await ctx.run("charge", effect, "charge")
        try:
            await ctx.run("voucher", decline)
        except NonRetryable:
            await ctx.sleep("trial", PAUSE_S)
        return f"{charged} and {await ctx.run('renew', effect, 'renew')}"

    @app.task(max_retries=3)
    async def transfer(ctx: Context) -> None:
        async def debit() -> None:
            ledger.add("debit", ctx.step_key)

        async def credit() -> None:
            ledger.add("credit", ctx.step_key)
            await ledger.cut_off()

        await ctx.run("debit", debit)
        await ctx.run("credit", credit)


def _declare_functions_with_locks(app: Scheduler, ledger: Ledger) -> None:
    """Release 0.8.0 releases a function's locks in a sleep or a call, but not in a backoff."""
    backoff = {"strategy": "fixed", "base_seconds": PAUSE_S, "jitter": False}

    async def effect(text: str, ctx: Context) -> None:
        ledger.add(text, ctx.step_key)

    @app.task()
    async def migrate(ctx: Context) -> None:
        await ctx.run("copy", effect, "copy", ctx)
        await ctx.sleep("settle", PAUSE_S)
        await ctx.run("switch", effect, "switch", ctx)

    @app.task(queue="letters")
    async def notify() -> None:
        ledger.add("notify")

    @app.task()
    async def close(ctx: Context) -> None:
        await ctx.run("freeze", effect, "freeze", ctx)
        await ctx.call("notify", notify)
        await ctx.run("delete", effect, "delete", ctx)

    @app.task(max_retries=3, retry=backoff)
    async def restock(ctx: Context) -> None:
        async def order() -> None:
            await effect("order", ctx)
            if ledger.is_of_earlier_release:
                raise ValueError("sold out")

        await ctx.run("count", effect, "count", ctx)
        await ctx.run("order", order)


async def _suspend_functions_with_locks(app: Scheduler, ledger: Ledger) -> dict[str, str]:
    jobs = {}
    # The second function takes the lock that the first has released.
    for label, task, lock, effect in (
        ("sleeping without its lock", "migrate", "account", "copy"),
        ("calling without its lock", "close", "account", "freeze"),
        ("retaining its lock", "restock", "shelf", "order"),
    ):
        async with suspending(Worker(app, name=task, queues=["default"])):
            jobs[label] = (await app.tasks[task].submit(locks=[lock])).id
            await ledger.wait_for(effect)
        await until_status(app.client, jobs[label], "pending")
    return jobs


async def write(stack: AsyncExitStack, ledger: Ledger, level: int) -> dict[str, Any]:
    app = Scheduler(name="shop") if level >= NAMES_FROM else Scheduler()
    flows = declare(app, ledger, level)
    client, tasks = app.client, app.tasks
    jobs, workflows = {}, {}

    async def submit(label: str, status: str, task: str, *arguments: Any, **options: Any) -> None:
        jobs[label] = (await tasks[task].submit(*arguments, **options)).id
        await until_status(client, jobs[label], status)

    if level >= FUNCTIONS_FROM:
        async with suspending(Worker(app, name="first")):
            jobs["sleeping"] = (await tasks["subscribe"].submit("hal")).id
            await ledger.wait_for("decline hal")

    if level >= RETAINED_LOCKS_FROM:
        jobs |= await _suspend_functions_with_locks(app, ledger)

    await stack.enter_async_context(Worker(app, name="old", slots=8, queues=["default"]))
    await submit("completed", "completed", "mail", "ann", key="welcome-ann", tags=["welcome"])
    await submit("dead", "failed", "bounce", "nobody")
    await submit("delayed", "pending", "mail", "ben", key="welcome-ben", delay=PAUSE_S)
    await submit("unserved", "pending", "mail", "cy", queue="letters", priority=7)
    await submit("cancelled", "pending", "mail", "dee", delay=PAUSE_S)
    await client.jobs.cancel(jobs["cancelled"])
    jobs["expired"] = (await tasks["mail"].submit("eve", queue="letters", queue_timeout=1)).id
    jobs["retrying"] = (await tasks["flaky"].submit()).id
    await ledger.wait_for("flaky")
    await until_status(client, jobs["retrying"], "pending")
    await submit("running", "running", "export")
    await ledger.wait_for("export")

    jobs["triggered"] = await client.schedules.trigger("report")
    await until_status(client, jobs["triggered"], "completed")
    await client.schedules.put("paused", "mail", every=PAUSE_S, payload="paused")
    await client.schedules.pause("paused")
    await client.schedules.put(
        "yearly", "mail", "30 2 29 2 *", timezone="Europe/Berlin", payload=""
    )

    if level >= WORKFLOWS_FROM:
        jobs["skipped"] = (await tasks["mail"].submit("fay", depends_on=[jobs["dead"]])).id
        jobs["dependent"] = (await tasks["mail"].submit("gus", depends_on=[jobs["delayed"]])).id
        finished = await flows["delivery"].submit("book")
        await client.events.send("collected:book")
        await finished.result(60)
        waiting = await flows["delivery"].submit("lamp", key="lamp")
        await ledger.wait_for("pack lamp")
        workflows = {"finished": finished.id, "waiting": waiting.id}
    if level >= FUNCTIONS_FROM:
        await until_status(client, jobs["sleeping"], "pending")
        await submit("cut off", "running", "transfer")
        await ledger.wait_for("credit")
    if level >= RETAINED_LOCKS_FROM:
        await submit("locked out", "pending", "mail", "ida", locks=["shelf"])
    if level >= BUDGETS_FROM:
        await submit("charged", "completed", "mail", "jo", keys={"plan": "jo"}, costs={"plan": 10})
        await submit("own retries", "pending", "bounce", "kim", delay=PAUSE_S, max_retries=1)
    return {"jobs": jobs, "workflows": workflows}
