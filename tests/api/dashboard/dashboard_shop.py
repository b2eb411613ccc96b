"""A sample shop that gives the dashboard something to show: jobs that succeed, jobs that fail for
three different reasons, and a task that no worker offers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from math import sin
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import msgspec

from cluster import Node, Settings
from cluster.projections.time_series import STEP_MS, STEPS, Point
from quorate import Client, Context, Scheduler, Worker
from quorate.testing import free_port

FAILURES = {"card": 48, "bank": 17, "size": 5, "schedule": 1}
CUSTOMERS = ("ada", "grace", "edsger", "barbara", "tony", "leslie")


class CardMissing(Exception):
    pass


class BankTimeout(Exception):
    pass


def application(url: str) -> Scheduler:
    app = Scheduler(name="shop", nodes=[url])

    @app.task(queue="billing", max_retries=0)
    async def charge_card(customer: str, amount: int, card: str | None, ctx: Context) -> str:
        ctx.log(f"charging {amount / 100:.2f} EUR to {customer}")
        if card is None:
            raise CardMissing(f"customer {len(customer) * 731} has no card on file")
        if card == "slow":
            raise BankTimeout(f"bank-{amount % 3}.example did not answer within 30.0 s")
        ctx.log("the bank said yes")
        return f"receipt-{amount}"

    @app.task(queue="media", max_retries=0)
    async def resize_image(path: str, width: int) -> str:
        if width < 1:
            raise ValueError(f"a width of {width} pixels cannot be")
        return f"{path}@{width}"

    @app.task(queue="mail")
    async def send_receipt(customer: str, number: int) -> str:
        return f"sent to {customer}"

    @app.task(queue="media")
    async def encode_video(path: str, codec: str, ctx: Context) -> None:
        for part in range(600):
            ctx.log(f"{path}: encoded {part + 1} of 600 segments")
            ctx.progress((part + 1) / 600, f"segment {part + 1} of 600")
            await asyncio.sleep(0.25)

    return app


def charge(number: int, card: str | None) -> dict[str, Any]:
    customer = CUSTOMERS[number % len(CUSTOMERS)]
    payload = {"customer": customer, "amount": 1_900 + 100 * number, "card": card}
    return {"name": "charge_card", "queue": "billing", "max_retries": 0, "payload": payload}


def orders() -> list[dict[str, Any]]:
    """Returns all jobs of the shop. `FAILURES` has the number of failing jobs for each cause."""
    return [
        *(charge(number, "visa") for number in range(60)),
        *(charge(number, None) for number in range(FAILURES["card"])),
        *(charge(number, "slow") for number in range(FAILURES["bank"])),
        *(
            {"name": "resize_image", "queue": "media", "max_retries": 0,
             "payload": {"path": f"/photos/{number}.jpg", "width": -number}}
            for number in range(FAILURES["size"])
        ),
        *(
            {"name": "send_receipt", "queue": "mail", "payload": {"customer": who, "number": n}}
            for n, who in enumerate(CUSTOMERS * 20)
        ),
        *(
            {"name": "reindex", "queue": "search", "payload": {"shard": shard}, "tags": ["nightly"]}
            for shard in range(12)
        ),
        {"name": "encode_video", "queue": "media",
         "payload": {"path": "/videos/launch.mov", "codec": "av1"}},
    ]  # fmt: skip


SCHEDULES = {
    "nightly-invoices": {"schedule": "0 3 * * 1-5", "timezone": "Europe/Berlin"},
    "hourly-stock": {"schedule": "5 * * * *"},
    "weekly-digest": {"schedule": "30 8 * * mon", "timezone": "America/New_York"},
}


async def ask(client: Client, method: str, path: str, body: Any) -> Any:
    return await client.transport.request(method, path, msgspec.json.encode(body))


async def fill(client: Client) -> None:
    """Creates the schedules and jobs, and waits until all expected failures have happened."""
    for name, when in SCHEDULES.items():
        body = {
            "name": "send_receipt",
            "queue": "mail",
            "payload": {"customer": "ada", "number": 1},
            **when,
        }
        await ask(client, "PUT", f"/v1/schedules/{name}", body)
        for number in range(20 if name == "hourly-stock" else 6):
            odd = {"payload": {}, "max_retries": 0} if number == 13 else {}
            await ask(client, "POST", f"/v1/schedules/{name}/trigger", odd)
    await ask(client, "POST", "/v1/jobs/batch", orders())
    async with asyncio.timeout(60):
        while (await client.stats())["dead_letters"] < sum(FAILURES.values()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@asynccontextmanager
async def customers(client: Client) -> AsyncIterator[None]:
    """Submits a steady stream of jobs while the context is open."""

    async def buy() -> None:
        receipt = {"customer": "ada", "number": 1}
        while True:
            order = {"name": "send_receipt", "queue": "mail", "payload": receipt}
            await ask(client, "POST", "/v1/jobs/batch", [order] * 11)
            await asyncio.sleep(0.2)

    buying = asyncio.create_task(buy())
    yield
    buying.cancel()


def busy_hour() -> list[Point]:
    """Returns a made-up hour of statistics: a wave of orders and a recent burst of failures."""
    chance = Random(7)
    return [
        Point(
            completed=round(10 * (42 + 14 * sin(step / 40) + chance.gauss(0, 3))),
            failed=round(10 * max(0, chance.gauss(0.4, 0.4) + (6 if 318 < step < 341 else 0))),
        )
        for step in range(STEPS)
    ]


@asynccontextmanager
async def shop_node() -> AsyncIterator[str]:
    """Yields the URL of a real node in this event loop, with an hour of made-up statistics."""
    raft, http = (f"127.0.0.1:{free_port()}" for _ in range(2))
    with TemporaryDirectory() as folder:
        async with Node(Settings(http=http, listen=raft, data=Path(folder), fsync=False)) as node:
            await node.ready()
            node.series.fine.backfill(node.clock.now_ms() // STEP_MS - 1, busy_hour())
            yield f"http://{http}"


@asynccontextmanager
async def open_shop(url: str) -> AsyncIterator[Client]:
    app = application(url)
    worker = Worker(app, nodes=[url], name="till-1", slots=16, grace=0)
    async with Client([url]) as client, worker:
        await worker.registered.wait()
        await fill(client)
        yield client
