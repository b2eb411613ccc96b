"""Work of every kind that a release has. The feature level says which kinds those are."""

from contextlib import AsyncExitStack
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any

from quorate import Context, NonRetryable, Scheduler, Worker

from . import PAUSE_S, Ledger, suspending, until_status

WORKFLOWS_FROM = 8
FUNCTIONS_FROM = 11
NAMES_FROM = 14
RETAINED_LOCKS_FROM = 18
BUDGETS_FROM = 18
# This level also brought locks in sleeps and calls, queue windows, `ctx.submit`, failure handlers
# and progress timeouts.
TYPED_VALUES_FROM = 19

PRICE = {"amount": Decimal("19.90"), "due": date(2030, 1, 2)}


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
    flows = {}
    if level >= WORKFLOWS_FROM:
        flows["delivery"] = _declare_workflow(app, ledger)
    if level >= TYPED_VALUES_FROM:
        _declare_submitting_function(app)
        _declare_typed_tasks(app, ledger)
        flows["invoice"] = _declare_typed_workflow(app, ledger)
        flows["return"] = _declare_failing_workflow(app, ledger)
    return flows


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
    """A function retains its locks in a backoff. From level 19 on, it also retains them in a sleep
    or a call."""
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


def _declare_submitting_function(app: Scheduler) -> None:
    @app.task()
    async def remind(ctx: Context) -> None:
        await ctx.submit("reminder", app.tasks["mail"], "max", queue="letters")
        await ctx.sleep("pause", PAUSE_S)


def _declare_typed_tasks(app: Scheduler, ledger: Ledger) -> None:
    """No annotation names the types of these values, so only the stored types can restore them."""

    @app.task()
    async def bill(price: Any) -> None:
        ledger.add(f"bill {price!r}")

    @app.task()
    async def quote(ctx: Context) -> None:
        async def look_up() -> Any:
            ledger.add("look up")
            return PRICE

        price = await ctx.run("look up", look_up)
        await ctx.sleep("think", PAUSE_S)
        ledger.add(f"quote {price!r}")

    @app.task()
    async def cart(ctx: Context) -> None:
        message = await ctx.receive("price", timeout=10 * PAUSE_S)
        ledger.add(f"cart {message.payload!r}")

    @app.task()
    async def audit(ctx: Context) -> None:
        await ctx.sleep("close the books", PAUSE_S)
        event = await ctx.event("paid", timeout=10 * PAUSE_S)
        ledger.add(f"audit {event.payload!r}")


def _declare_typed_workflow(app: Scheduler, ledger: Ledger) -> Any:
    flow = app.workflow("invoice")

    @flow.task()
    async def total() -> Any:
        ledger.add("total")
        return PRICE

    @flow.task(after=[total], queue="letters")
    async def post(total: Any) -> None:
        ledger.add(f"post {total!r}")

    return flow


def _declare_failing_workflow(app: Scheduler, ledger: Ledger) -> Any:
    from quorate import EndedJob  # The oldest releases lack it.

    flow = app.workflow("return")

    @flow.task(queue="letters", max_retries=0)
    async def inspect() -> None:
        raise ValueError("the parcel is empty")

    @flow.on_failure
    async def apologise(failures: dict[str, EndedJob]) -> None:
        ledger.add(f"apologise for {', '.join(failures)}")

    return flow


async def _suspend_typed_functions(app: Scheduler, ledger: Ledger) -> dict[str, str]:
    async with suspending(Worker(app, name="typed", queues=["default"])):
        quote = await app.tasks["quote"].submit()
        audit = await app.tasks["audit"].submit()
        remind = await app.tasks["remind"].submit()
        await ledger.wait_for("look up")
    await app.client.events.send("paid", PRICE)
    first_job = app.tasks["cart"].job(key="cart", queue="letters")
    cart = await app.client.messages.submit_or_send(first_job, PRICE)
    return {
        "typed step": quote.id,
        "typed event": audit.id,
        "typed message": cart.id,
        "submitter": remind.id,
    }


async def _submit_waiting_jobs(app: Scheduler) -> dict[str, str]:
    opens = datetime.now(UTC) + timedelta(hours=12)
    await app.client.queues.change("nights", windows=f"{opens:%H}:00-{opens:%H}:30")
    mail = app.tasks["mail"]
    jobs = {
        "outside its window": await mail.submit("ned", queue="nights"),
        "locked out by a sleep": await mail.submit("lea", locks=["database"]),
        "locked out by a call": await mail.submit("leo", locks=["account"]),
        "progress timeout": await mail.submit("pia", queue="letters", progress_timeout=60),
        "typed argument": await app.tasks["bill"].submit(PRICE, delay=PAUSE_S),
    }
    return {label: job.id for label, job in jobs.items()}


async def _suspend_functions_with_locks(
    app: Scheduler, ledger: Ledger, level: int
) -> dict[str, str]:
    if level >= TYPED_VALUES_FROM:
        waiting = [
            ("sleeping with its lock", "migrate", "database", "copy"),
            ("calling with its lock", "close", "account", "freeze"),
        ]
    else:
        # The second function takes the lock that the first has released.
        waiting = [
            ("sleeping without its lock", "migrate", "account", "copy"),
            ("calling without its lock", "close", "account", "freeze"),
        ]
    waiting.append(("retaining its lock", "restock", "shelf", "order"))
    jobs = {}
    for label, task, lock, effect in waiting:
        async with suspending(Worker(app, name=task, queues=["default"])):
            jobs[label] = (await app.tasks[task].submit(locks=[lock])).id
            await ledger.wait_for(effect)
        await until_status(app.client, jobs[label], "pending")
    return jobs


async def _suspend_functions(app: Scheduler, ledger: Ledger, level: int) -> dict[str, str]:
    jobs = {}
    if level >= FUNCTIONS_FROM:
        async with suspending(Worker(app, name="first")):
            jobs["sleeping"] = (await app.tasks["subscribe"].submit("hal")).id
            await ledger.wait_for("decline hal")
    if level >= RETAINED_LOCKS_FROM:
        jobs |= await _suspend_functions_with_locks(app, ledger, level)
    if level >= TYPED_VALUES_FROM:
        jobs |= await _suspend_typed_functions(app, ledger)
    return jobs


async def write(stack: AsyncExitStack, ledger: Ledger, level: int) -> dict[str, Any]:
    app = Scheduler(name="shop") if level >= NAMES_FROM else Scheduler()
    flows = declare(app, ledger, level)
    client, tasks = app.client, app.tasks
    jobs, workflows = {}, {}

    async def submit(label: str, status: str, task: str, *arguments: Any, **options: Any) -> None:
        jobs[label] = (await tasks[task].submit(*arguments, **options)).id
        await until_status(client, jobs[label], status)

    jobs |= await _suspend_functions(app, ledger, level)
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
    if level >= TYPED_VALUES_FROM:
        jobs |= await _submit_waiting_jobs(app)
        workflows |= {name: (await flows[name].submit()).id for name in ("invoice", "return")}
        await ledger.wait_for("total")
    return {"jobs": jobs, "workflows": workflows}
