"""The async tasks, and the workflow. `plain_tasks` has the same tasks as plain functions."""

import asyncio
from contextlib import nullcontext

from chaos.long_waits import ledger, services
from chaos.long_waits.declarations import (
    HANG_TICKS,
    LOCK_TTL_S,
    QUESTION_S,
    RETRIES,
    TICK_S,
    app,
    callee_of,
    charge_task,
    charge_undoes_itself,
    declare_undo,
    recall,
    refund,
    ship_task,
)
from chaos.long_waits.plan import Deposit, Load, Order, Wait
from quorate import Context, NonRetryable


async def read_balance(deposit: Deposit) -> int:
    return services.read_balance(deposit)


async def write_balance(deposit: Deposit, balance: int) -> None:
    services.write_balance(deposit, balance)


async def perform(order: Order, effect: str) -> Order:
    return services.perform(order, effect)


async def request(wait: Wait) -> None:
    if wait.kind != "timeout":
        services.request(wait)
    elif services.is_first_try(wait):
        await asyncio.sleep(HANG_TICKS * TICK_S)


async def wait_for(ctx: Context, wait: Wait | None) -> None:
    if wait is None:
        return
    if wait.callees:
        await ctx.call(wait.name, *callee_of(wait))
        return
    services.note_wait(wait)
    match wait.kind:
        case "sleep":
            await ctx.sleep(wait.name, wait.seconds)
        case "question":
            assert await ctx.confirm("Go on?", timeout=QUESTION_S, name=wait.name)
        case "event":
            assert await ctx.event(wait.name, timeout="1d")
        case "message":
            assert await ctx.receive(wait.name, topic=wait.name, timeout="1d")
        case _:
            await ctx.run(wait.name, request, wait)


@app.task(**RETRIES)
async def wait_async(wait: Wait, ctx: Context) -> None:
    await wait_for(ctx, wait)


def lock_of(deposit: Deposit):
    if deposit.guard == "app.lock":
        return app.lock(deposit.account, ttl=LOCK_TTL_S)
    return nullcontext()


@app.task(**RETRIES)
async def deposit_async(deposit: Deposit, ctx: Context) -> None:
    if deposit.before is not None:
        await ctx.run("check", read_balance, deposit)
        await wait_for(ctx, deposit.before)
    async with lock_of(deposit):
        balance = await ctx.run("read", read_balance, deposit)
        await wait_for(ctx, deposit.between)
        await ctx.run("write", write_balance, deposit, balance)


@app.task(**RETRIES)
async def deposit_without_steps_async(deposit: Deposit) -> None:
    async with lock_of(deposit):
        balance = services.read_balance(deposit)
        await asyncio.sleep(TICK_S)
        services.write_balance(deposit, balance)


@app.task(**RETRIES)
async def charge_async(order: Order, ctx: Context) -> Order:
    undo = services.refund_step if charge_undoes_itself(order) else None
    await ctx.with_options(undo=undo).run("charge", perform, order, "charge")
    await wait_for(ctx, order.after_charge)
    return order


@app.task(**RETRIES)
async def ship_async(order: Order, ctx: Context) -> Order:
    await wait_for(ctx, order.before_shipping)
    await ctx.run("ship", perform, order, "ship")
    return order


@app.task(**RETRIES)
async def ship_without_steps_async(order: Order) -> Order:
    services.note_wait(order.before_shipping)
    services.request(order.before_shipping)
    ledger.add(order.name, "ship")
    return order


declare_undo(charge_async, refund)
declare_undo(ship_async, recall)
declare_undo(ship_without_steps_async, recall)


@app.task(**RETRIES)
async def order_async(order: Order, ctx: Context) -> None:
    if order.form == "steps":
        charging = ctx.with_options(undo=services.refund_step)
        await charging.run("charge", perform, order, "charge")
        await wait_for(ctx, order.before_shipping)
        await ctx.with_options(undo=services.recall_step).run("ship", perform, order, "ship")
    else:
        await ctx.call("charge", charge_task(order), order)
        try:
            async with asyncio.timeout(order.end_after_s if order.ending == "timeout" else None):
                await ctx.call("ship", ship_task(order), order)
        except TimeoutError:
            raise NonRetryable("the shipment is late") from None
    if order.ending == "fail":
        raise NonRetryable("the parcel is lost")


checkout = app.workflow("checkout")


@checkout.task(**RETRIES)
async def pay(order: Order, ctx: Context) -> Order:
    return await charge_async.function(order, ctx)


@checkout.task(**RETRIES)
async def deliver(pay: Order, ctx: Context) -> Order:
    return await ship_async.function(pay, ctx)


@checkout.task(**RETRIES)
async def close(deliver: Order) -> None:
    if deliver.ending == "fail":
        raise NonRetryable("the parcel is lost")


declare_undo(pay, refund)
declare_undo(deliver, recall)


@app.task(**RETRIES)
async def load_async(load: Load, ctx: Context) -> None:
    ledger.add(load.name, "begin")
    rows = range(ctx.last_checkpoint or 0, load.rows)
    for row in rows:
        await asyncio.sleep(TICK_S)
        ctx.checkpoint(row + 1)
    ledger.add(load.name, "commit", amount=len(rows))
