"""The shop's tasks. None is idempotent: each side effect appends a line to the ledger."""

import asyncio
import logging
import os
import time
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from quorate import Context, EndedJob, Scheduler

log = logging.getLogger(__name__)
FOLDER = Path(os.environ["SHOP_FOLDER"])
LEDGER = os.open(FOLDER / "ledger", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
COOLING_S = 15
DAY_S = 86_400
RETRY_S = 60  # Longer than the stalls of the nodes' disks, and than their restarts.

app = Scheduler(name="shop", retry_seconds=RETRY_S)


@dataclass
class Order:
    id: str
    text: str
    checksum: int
    seconds: float = 0.0


def record(effect: str, order: Order) -> None:
    if zlib.crc32(order.text.encode()) != order.checksum:
        effect = "wrong-argument"
    os.write(LEDGER, f"{order.id} {effect}\n".encode())


def call_provider(effect: str, order: Order) -> None:
    time.sleep(0.01)
    record(effect, order)
    time.sleep(0.01)


@app.task(name="receipt")
def receipt(order: Order) -> None:
    record("begin", order)
    time.sleep(order.seconds)
    record("end", order)


@app.task(name="notify")
async def notify(order: Order) -> None:
    record("begin", order)
    await asyncio.sleep(order.seconds)
    record("end", order)


@dataclass
class Payments:
    ctx: Context

    @asynccontextmanager
    async def refunding(self, order: Order) -> AsyncIterator[None]:
        try:
            yield
        except BaseException:
            await self.ctx.run("refund", call_provider, "refund", order)
            raise


@app.task(name="checkout")
async def checkout(order: Order, ctx: Context) -> None:
    async with Payments(ctx).refunding(order):
        await ctx.run("charge", call_provider, "charge", order)
        await ctx.sleep("packing", order.seconds)
        await ctx.run("ship", call_provider, "ship", order)


@app.task(name="booking")
async def booking(order: Order, ctx: Context) -> None:
    # If a cancellation must end the cooling, the cooling must not end before it arrives.
    is_interrupted = "cancelled-in-finally" in order.id
    try:
        await ctx.run("reserve", call_provider, "reserve", order)
        await ctx.sleep("stay", order.seconds)
    finally:
        await ctx.run("release", call_provider, "release", order)
        await ctx.sleep("cooling", DAY_S if is_interrupted else COOLING_S)
        await ctx.run("unlock", call_provider, "unlock", order)


purchase = app.workflow("purchase")


@purchase.task(max_retries=0)
def charge(order: Order) -> Order:
    call_provider("charge", order)
    return order


@charge.undo
def refund(job: EndedJob) -> None:
    call_provider("refund", Order(**job.output))


@purchase.task(max_retries=0)
def sms(charge: Order) -> None:
    call_provider("sms", charge)
    raise ConnectionError("the SMS provider is down")


@purchase.task(after=sms.failed, max_retries=0)
def mail(charge: Order) -> None:
    call_provider("mail", charge)


@app.task(name="archive")
async def archive(order: Order) -> int:
    log.info("archiving %s", order.id)
    if (FOLDER / "outage").exists():
        raise ConnectionError(f"the archive refused {order.id}:\n" + "it is unreachable\n" * 200)
    record("archive", order)
    return order.checksum
