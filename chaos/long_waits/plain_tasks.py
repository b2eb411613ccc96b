"""The tasks of `async_tasks` as plain functions."""

import time

from chaos.long_waits import ledger, services
from chaos.long_waits.async_tasks import lock_of
from chaos.long_waits.declarations import (
    HANG_TICKS,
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
from chaos.long_waits.services import perform, read_balance, write_balance
from quorate import NonRetryable, SyncContext


def request(wait: Wait) -> None:
    if wait.kind != "timeout":
        services.request(wait)
    elif services.is_first_try(wait):
        for _ in range(HANG_TICKS):  # A thread can only be stopped between two calls.
            time.sleep(TICK_S)


def wait_for(ctx: SyncContext, wait: Wait | None) -> None:
    if wait is None:
        return
    if wait.callees:
        ctx.call(wait.name, *callee_of(wait))
        return
    services.note_wait(wait)
    match wait.kind:
        case "sleep":
            ctx.sleep(wait.name, wait.seconds)
        case "question":
            assert ctx.confirm("Go on?", timeout=QUESTION_S, name=wait.name)
        case "event":
            assert ctx.event(wait.name, timeout="1d")
        case "message":
            assert ctx.receive(wait.name, topic=wait.name, timeout="1d")
        case _:
            ctx.run(wait.name, request, wait)


@app.task(**RETRIES)
def wait_plain(wait: Wait, ctx: SyncContext) -> None:
    wait_for(ctx, wait)


@app.task(**RETRIES)
def deposit_plain(deposit: Deposit, ctx: SyncContext) -> None:
    if deposit.before is not None:
        ctx.run("check", read_balance, deposit)
        wait_for(ctx, deposit.before)
    with lock_of(deposit):
        balance = ctx.run("read", read_balance, deposit)
        wait_for(ctx, deposit.between)
        ctx.run("write", write_balance, deposit, balance)


@app.task(**RETRIES)
def deposit_without_steps_plain(deposit: Deposit) -> None:
    with lock_of(deposit):
        balance = read_balance(deposit)
        time.sleep(TICK_S)
        write_balance(deposit, balance)


@app.task(**RETRIES)
def charge_plain(order: Order, ctx: SyncContext) -> Order:
    undo = services.refund_step if charge_undoes_itself(order) else None
    ctx.with_options(undo=undo).run("charge", perform, order, "charge")
    wait_for(ctx, order.after_charge)
    return order


@app.task(**RETRIES)
def ship_plain(order: Order, ctx: SyncContext) -> Order:
    wait_for(ctx, order.before_shipping)
    ctx.run("ship", perform, order, "ship")
    return order


@app.task(**RETRIES)
def ship_without_steps_plain(order: Order) -> Order:
    services.note_wait(order.before_shipping)
    services.request(order.before_shipping)
    ledger.add(order.name, "ship")
    return order


declare_undo(charge_plain, refund)
declare_undo(ship_plain, recall)
declare_undo(ship_without_steps_plain, recall)


@app.task(**RETRIES)
def order_plain(order: Order, ctx: SyncContext) -> None:
    if order.form == "steps":
        ctx.with_options(undo=services.refund_step).run("charge", perform, order, "charge")
        wait_for(ctx, order.before_shipping)
        ctx.with_options(undo=services.recall_step).run("ship", perform, order, "ship")
    else:
        ctx.call("charge", charge_task(order), order)
        ctx.call("ship", ship_task(order), order)
    if order.ending == "fail":
        raise NonRetryable("the parcel is lost")


@app.task(**RETRIES)
def load_plain(load: Load, ctx: SyncContext) -> None:
    ledger.add(load.name, "begin")
    rows = range(ctx.last_checkpoint or 0, load.rows)
    for row in rows:
        time.sleep(TICK_S)
        ctx.checkpoint(row + 1)
    ledger.add(load.name, "commit", amount=len(rows))
