"""The classes of a script survive a replay in another process, however that process loads it."""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from decimal import Decimal
from pathlib import Path

import pytest

from quorate import Client
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.usefixtures("forked")]

SCRIPT = """
import asyncio
from dataclasses import dataclass
from decimal import Decimal
from quorate import Scheduler, SyncContext, Worker

app = Scheduler(name="shop")

@dataclass
class Ticket:
    price: Decimal

@app.task(name="order", kind={kind!r})
def order(ctx: SyncContext) -> bool:
    if ctx.last_checkpoint is None:
        ctx.checkpoint(Ticket(Decimal(2)))
    ticket, seats = ctx.run("book", lambda: (Ticket(Decimal(1)), {{7}}))
    ctx.publish("price", ticket.price)
    paid = ctx.receive("paid", timeout="1h").payload
    assert (ticket, seats, ctx.last_checkpoint) == (Ticket(paid), {{7}}, Ticket(Decimal(2)))
    return ctx.attempt > 1

if __name__ == "__main__":
    asyncio.run(Worker(app, slots=1).run())
"""
AS_SCRIPT = ("shop.py",)
AS_MODULE = ("-m", "quorate", "worker", "shop:app", "--slots", "1")


@pytest.mark.parametrize(
    ("kind", "first", "second"),
    [("process", AS_SCRIPT, AS_MODULE), ("thread", AS_MODULE, AS_SCRIPT)],
)
async def test_another_process_finds_the_classes_of_a_script(
    kind: str, first: tuple[str, ...], second: tuple[str, ...], tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(SCRIPT.format(kind=kind))

    @asynccontextmanager
    async def worker(arguments: tuple[str, ...]) -> AsyncIterator[None]:
        process = await asyncio.create_subprocess_exec(
            sys.executable, *arguments, cwd=tmp_path, env={**os.environ, "QUORATE_NODES": url}
        )
        try:
            yield
        finally:
            process.terminate()
            await process.wait()

    async with local_node() as url, Client(url) as client, asyncio.timeout(120):
        job = await client.submit("order")
        async with worker(first):
            assert await job.state("price", wait=None) == Decimal(1)
            while (await job.job()).status != "pending":  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        await job.send(Decimal(1))
        async with worker(second):
            assert await job.result() is True
