"""An application that runs on the last release and on this one, with a ledger of side effects.

As a program, it submits orders until the file `stop` exists, and records each acknowledged one.
"""

import asyncio
import os
import sys
from itertools import count
from pathlib import Path

from quorate import Context, Scheduler

FOLDER = Path(os.environ.get("E2E_FOLDER", ""))

app = Scheduler(name="shop", retry_seconds=60)


def record(file: str, line: str) -> None:
    """Appends with one write, so that processes do not mix their lines."""
    with (FOLDER / file).open("a") as ledger:
        ledger.write(line + "\n")


@app.task(max_retries=0)
async def mail(order: str) -> None:
    await asyncio.sleep(0.2)
    record("effects", f"mail {order}")


@app.task()
async def checkout(order: str, ctx: Context) -> None:
    await ctx.run("charge", record, "effects", f"charge {order}")
    await ctx.sleep("packing", 8)
    await ctx.run("ship", record, "effects", f"ship {order}")


async def submit_orders(customer: str, per_second: int) -> None:
    for number in count():
        if (FOLDER / "stop").exists():
            break
        order = f"{customer}-{number}"
        await asyncio.gather(mail.submit(order), checkout.submit(order, locks=[order]))
        record("orders", order)
        await asyncio.sleep(1 / per_second)
    await app.close()


if __name__ == "__main__":
    asyncio.run(submit_orders(sys.argv[1], int(sys.argv[2])))
