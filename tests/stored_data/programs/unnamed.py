"""The work of a `Scheduler()` without a name, and of the imitation of Celery, on release 0.7.0."""

import asyncio
import importlib
import os
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Annotated, Any

from pydantic import Field

from quorate import Client, Context, Scheduler, Worker, sensors

from . import PAUSE_S, Ledger, suspending, until, until_status

QUEUES = ("default", "billing", "red.default", "red.billing")
DEPARTURE = datetime(2030, 5, 1, 9, 30, tzinfo=UTC)
# Without a failure rule, `mail` is an implicit fallback.
PAGE = {
    "name": "page",
    "steps": [
        {"id": "sms", "name": "sms", "max_retries": 0},
        {
            "id": "mail",
            "name": "mail",
            "payload": {"to": "pager"},
            "after": [{"step": "sms", "on": "failure"}],
        },
    ],
}


@dataclass
class Card:
    number: str


@dataclass
class Account:
    number: str


def declare(app: Scheduler, ledger: Ledger, *, is_earlier_deploy: bool = False) -> Any:
    """Declares the application, and returns its workflow."""
    _declare_jobs(app, ledger, is_earlier_deploy)
    _declare_functions(app, ledger)
    _declare_unfit_functions(app, ledger, is_earlier_deploy)
    flow = app.workflow("alarm")
    raised = flow.wait("raised", event="alarm:raised")

    @flow.task(after=raised, max_retries=0)
    async def siren() -> None:
        ledger.add("siren")
        raise ConnectionError("no power")

    @flow.task(after=siren.failed)
    async def bell() -> None:
        ledger.add("bell")

    return flow


def _declare_jobs(app: Scheduler, ledger: Ledger, is_earlier_deploy: bool) -> None:
    @app.task()
    async def mail(to: str) -> None:
        ledger.add(f"mail {to}")

    @app.task()
    async def sms() -> None:
        ledger.add("sms")
        raise ConnectionError("no signal")

    @app.every(PAUSE_S)
    @app.task()
    async def report() -> None:
        ledger.add("report")

    @app.on("payment:*")
    @app.task()
    async def book(event: str, body: Any) -> None:
        ledger.add(f"book {event}")

    if is_earlier_deploy:
        app.cron("0 0 29 2 *", id="leap-report")(report)
        app.on("refund:*", id="book-refund")(book)

    @app.task()
    async def log_in(password: str) -> None:
        ledger.add(f"log in with {password}")

    @app.task()
    async def restock(count: Annotated[int, Field(gt=0)]) -> None:
        ledger.add(f"restock {count}")

    @app.task(queue="billing")
    async def invoice(order: int) -> None:
        ledger.add(f"invoice {order}")

    @app.task(max_retries=1)
    async def order(number: int) -> None:
        await invoice.submit(number, key=f"invoice-{number}")
        await ledger.cut_off()


def _step(ctx: Context, ledger: Ledger, text: str) -> Any:
    async def effect() -> str:
        ledger.add(text, ctx.step_key)
        return text

    return ctx.run(text, effect)


def _declare_functions(app: Scheduler, ledger: Ledger) -> None:
    @app.task()
    async def subscribe(customer: str, ctx: Context) -> None:
        async def charge() -> str:
            ledger.add(f"charge {customer}", ctx.step_key)
            return customer

        async def refund(charged: str) -> None:
            ledger.add(f"refund {charged}", ctx.step_key)

        await ctx.with_options(undo=refund).run("charge", charge)
        await ctx.sleep("trial", PAUSE_S)
        await _step(ctx, ledger, f"renew {customer}")

    @app.task()
    async def remind(ctx: Context) -> None:
        await _step(ctx, ledger, "note reminder")
        await ctx.sleep("pause", PAUSE_S)
        await _step(ctx, ledger, "send reminder")

    @app.task()
    async def deliver(ctx: Context) -> str:
        await _step(ctx, ledger, "dispatch")
        event = await ctx.event("delivered:7", timeout="30d")
        await _step(ctx, ledger, "thank")
        return event.payload

    @app.task()
    async def sign_up(ctx: Context) -> None:
        await _step(ctx, ledger, "open account")
        await ctx.call("subscription", subscribe, "child")
        await _step(ctx, ledger, "greet")

    @app.task(max_retries=3)
    async def transfer(ctx: Context) -> None:
        async def credit() -> None:
            ledger.add("credit", ctx.step_key)
            await ledger.cut_off()

        await _step(ctx, ledger, "debit")
        await ctx.run("credit", credit)

    @app.task()
    async def import_file(ctx: Context) -> None:
        """The journal names the exception by the path of its module."""

        async def look() -> None:
            ledger.add("look", ctx.step_key)
            raise sensors.SensorTimeout("no file")

        with suppress(sensors.SensorTimeout):
            await ctx.run("look", look)
        await ctx.sleep("pause", PAUSE_S)
        await _step(ctx, ledger, "complain")

    @app.task()
    async def travel(who: str, books_first: bool, ctx: Context) -> None:
        async def pay() -> str:
            ledger.add(f"pay for {who}", ctx.step_key)
            return who

        async def refund(paid: str) -> None:
            ledger.add(f"refund {paid}", ctx.step_key)

        async def book_trip():  # Without an annotation, the result cannot be read back.
            ledger.add(f"book trip for {who}", ctx.step_key)
            return DEPARTURE

        await ctx.with_options(undo=refund).run("pay", pay)
        if not books_first:
            await ctx.sleep("before", PAUSE_S)
        await ctx.run("book", book_trip)
        if books_first:
            await ctx.sleep("after", PAUSE_S)
        await _step(ctx, ledger, f"send ticket to {who}")


def _declare_unfit_functions(app: Scheduler, ledger: Ledger, is_earlier_deploy: bool) -> None:
    """An application without a name continued these functions, but a named one cannot."""

    @app.task()
    async def with_added_step(ctx: Context) -> None:
        if not is_earlier_deploy:
            await _step(ctx, ledger, "added")
        await _step(ctx, ledger, "after the added step")
        await ctx.sleep("pause", PAUSE_S)
        await _step(ctx, ledger, "end with the added step")

    @app.task()
    async def with_removed_step(ctx: Context) -> None:
        if is_earlier_deploy:
            await _step(ctx, ledger, "removed")
        await _step(ctx, ledger, "after the removed step")
        await ctx.sleep("pause", PAUSE_S)
        await _step(ctx, ledger, "end without the removed step")

    @app.task()
    async def with_union(ctx: Context) -> None:
        async def choose() -> Card | Account:
            ledger.add("choose", ctx.step_key)
            return Account("7")

        chosen = await ctx.run("choose", choose)
        await ctx.sleep("pause", PAUSE_S)
        await _step(ctx, ledger, f"pay by {type(chosen).__name__}")


async def write(stack: AsyncExitStack, ledger: Ledger, level: int) -> dict[str, Any]:
    async with Client() as without_key:
        key = os.environ["QUORATE_KEY"] = (await without_key.access.init()).key
    client = await stack.enter_async_context(Client())
    await client.access.create("red-lead", "admin", tenant="red")
    jobs = {}

    async def start(app: Scheduler, label: str, effect: str, task: str, *arguments: Any) -> None:
        jobs[label] = (await app.tasks[task].submit(*arguments)).id
        await ledger.wait_for(effect)

    earlier = Scheduler()
    declare(earlier, ledger, is_earlier_deploy=True)
    async with suspending(Worker(earlier, name="earlier")):
        await start(earlier, "added step", "after the added step", "with_added_step")
        await start(earlier, "removed step", "after the removed step", "with_removed_step")

    app = Scheduler()
    flow = declare(app, ledger)
    async with suspending(Worker(app, name="first", slots=16)):
        await start(app, "sleeping", "charge ann", "subscribe", "ann")
        await start(app, "to cancel", "charge ben", "subscribe", "ben")
        await start(app, "cancelled", "note reminder", "remind")
        await start(app, "event wait", "dispatch", "deliver")
        await start(app, "parent", "charge child", "sign_up")
        await start(app, "caught error", "look", "import_file")
        await start(app, "saved datetime", "book trip for cy", "travel", "cy", True)
        await start(app, "future datetime", "pay for dee", "travel", "dee", False)
        await start(app, "union", "choose", "with_union")

    await stack.enter_async_context(Worker(app, name="old", slots=8, queues=QUEUES))
    for job_id in jobs.values():
        await until_status(client, job_id, "pending")
    await client.jobs.cancel(jobs["cancelled"])
    jobs["cut off"] = (await app.tasks["transfer"].submit()).id
    await ledger.wait_for("credit")
    jobs["constraint"] = (await app.tasks["restock"].submit(0, delay=PAUSE_S)).id

    await client.secrets.set("shop", "correct horse")
    jobs["secret"] = (await app.tasks["log_in"].submit("secret://shop", delay=PAUSE_S)).id
    jobs["tenant"] = (await app.tasks["order"].submit(7, queue="red.default")).id
    await ledger.wait_for("invoice 7")

    jobs["report"] = await client.schedules.trigger("report")
    await client.events.send("payment:1")
    await ledger.wait_for("book payment:1")
    await client.templates.set("page", workflow=PAGE)
    workflows = {"alarm": (await flow.submit()).id}
    jobs |= await _write_celery_jobs(stack, client)
    return {"jobs": jobs, "workflows": workflows, "key": key}


async def _write_celery_jobs(stack: AsyncExitStack, client: Client) -> dict[str, str]:
    imitation = importlib.import_module("quorate.celery")  # Later releases lack this module.
    celery = imitation.Celery("proj")

    @celery.task(name="proj.divide")
    def divide(dividend: int, divisor: int) -> float:
        return dividend / divisor

    def send() -> None:
        divide.delay(6, 3)
        divide.delay(1, divisor=0)
        imitation.chain(divide.s(8, 2).set(countdown=86_400), divide.s(2)).delay()

    await stack.enter_async_context(Worker(celery, name="celery"))
    await asyncio.to_thread(send)

    async def ids_by_status() -> dict[str, str]:
        page = await client.jobs.list(name="proj.divide")
        found = {f"celery {job.status}": job.id for job in page.items}
        return found if {"celery completed", "celery failed"} <= found.keys() else {}

    return await until(ids_by_status, "the jobs of the imitation to end")
