"""An application whose jobs use the cluster, for a worker that serves several tenants."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import date
from typing import Any

from quorate import Batch, ByKey, Context, QuorateError, Scheduler, outside_tenant
from quorate.contrib import sensors

app = Scheduler(name="shop")


@app.task(cache="1h")
async def where(text: str, ctx: Context) -> str:
    return ctx.queue


@app.task()
async def account(ctx: Context) -> None:
    for turn in range(10):
        message = await ctx.receive(("deposit", turn), str, timeout=60)
        assert message is not None
        await ctx.reply(message, ctx.queue)


@app.task()
async def in_coroutine(text: str) -> str:
    return await (await where.submit(text)).result()


@app.task()
def in_thread(text: str) -> str:
    return where.submit_sync(text).result()


@app.task(kind="process")
def in_process(text: str) -> str:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(where.submit_sync, text).result().result()


@app.task()
async def in_step(text: str, ctx: Context) -> str:
    return await ctx.run("ask", lambda: where.submit_sync(text).result())


@app.task(batch=Batch(size=2, wait=0.2))
async def in_batch(text: list[str]) -> list[str]:
    return [await (await where.submit(each)).result() for each in text]


@app.task()
async def by_full_name(text: str, ctx: Context) -> str:
    return await (await where.submit(text, queue=ctx.queue)).result()


@app.task()
async def by_message(text: str) -> str:
    await app.messages.submit_or_send(account.job(key="bob"), text, idempotency_key="first")
    return await app.messages.request(ByKey(account, "bob"), text, returns=str)


flow = app.workflow("flow")


@flow.task()
async def only_step(text: str, ctx: Context) -> str:
    return ctx.queue


@app.task()
async def by_workflow(text: str) -> Any:
    return await (await flow.submit(text, key="once")).result()


@app.task(max_retries=0)
async def upstream(ctx: Context) -> None:
    assert ctx.queue == "default"


@app.task()
async def sense(day: date) -> None:
    await sensors.schedule_run(app, "up", day, fail_fast=True).wait(timeout="1m", every=1)


@app.task()
async def outside() -> str:
    await app.client.stats()  # A route of the whole cluster needs no block.
    with outside_tenant():
        return await (await where.submit("private outside")).result()


@app.task()
def lock_and_event() -> list[str]:
    client, thread = app.sync_parts()
    thread.call(client.events.send("paid", 1))
    with app.lock("db"), outside_tenant():
        return [each.name for each in thread.call(client.locks.list())]


@app.task()
async def wait_for_event(ctx: Context) -> Any:
    return (await ctx.event("paid", timeout=60)).payload


@app.task()
async def flood() -> list[str]:
    calls = (app.submit("upstream", delay=600) for _ in range(5))
    results = await asyncio.gather(*calls, return_exceptions=True)
    return sorted(
        {str(each).partition(",")[0] for each in results if isinstance(each, QuorateError)}
    )
