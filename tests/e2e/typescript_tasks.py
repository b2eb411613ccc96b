"""The Python half of the applications in typescript/test/cluster.

Each effect adds its name and a new receipt to the ledger. A function adds `saved` after it has
received the result of a step, so no receipt of that step may follow.
"""

import asyncio
import os
import uuid
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any

from quorate import Context, Scheduler

app = Scheduler(name="mixed")


@dataclass
class Row:
    id: int


@dataclass
class Gone:
    id: int


@app.task(name="row")
async def row(number: int) -> Row | Gone:
    return Row(number)


@app.task(name="invoice")
async def invoice() -> dict[str, Any]:
    return {"day": date(2027, 1, 1), "total": Decimal("1.50")}


@app.task(name="greet")
async def greet(name: str, ctx: Context) -> str:
    async def echo() -> None:
        await ctx.send(name)

    await ctx.run("echo", echo)
    return f"hello {await ctx.call('loud', 'shout', name)}"


def write(line: str) -> None:
    with Path(os.environ["LEDGER"]).open("a") as ledger:
        ledger.write(f"{line}\n")


async def record(effect: str) -> str:
    receipt = str(uuid.uuid4())
    write(f"{effect} {receipt}")
    await asyncio.sleep(0.05)
    return receipt


async def step(ctx: Context, effect: str) -> str:
    receipt = await ctx.run(effect, record, effect)
    write(f"{effect} saved")
    return receipt


@app.task(name="python_job", max_retries=20)
async def python_job(effect: str) -> str:
    return await record(effect)


@app.task(name="python_function")
async def python_function(name: str, ctx: Context) -> list[str]:
    first = await step(ctx, f"{name}/first")
    await ctx.sleep("pause", 0.2)
    parallel = await asyncio.gather(
        step(ctx, f"{name}/second"),
        ctx.call("python", python_job, f"{name}/python"),
        ctx.call("node", "node_job", f"{name}/node", max_retries=20),
    )
    return [first, *parallel, await step(ctx, f"{name}/last")]
