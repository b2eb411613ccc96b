"""A shop that is sharded by customer. Each effect is a line in the file that LEDGER names."""

import os
from itertools import count
from pathlib import Path

from quorate import Argument, Context, Scheduler

app = Scheduler(name="shop", shard_by="customer")
CUSTOMER = {"customer": Argument("customer")}


def record(*effect: object) -> None:
    with Path(os.environ["LEDGER"]).open("a", encoding="utf-8") as ledger:
        ledger.write(f"{' '.join(map(str, effect))}\n")


@app.task(keys=CUSTOMER)
async def ship(ctx: Context, customer: str, order: int) -> None:
    record("shipped", order, ctx.job_id)
    await receipt.submit(order, key=str(order), key_ttl="1h")


@app.task()
async def receipt(ctx: Context, order: int) -> None:
    record("receipt", order, ctx.job_id)


@app.task(keys=CUSTOMER)
async def account(ctx: Context, customer: str) -> int:
    """Adds up deposits until it gets a zero."""
    balance = 0
    for turn in count():
        message = await ctx.receive(("deposit", turn), int, timeout="1h")
        if not message.payload:
            break
        balance += message.payload
    return balance
