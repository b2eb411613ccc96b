"""After any failures and retries by hand, a completed order is paid exactly once."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from quorate import Context, Scheduler, Worker, current
from quorate.errors import Conflict
from quorate.testing import local_node
from tests.nightly import first

pytestmark = pytest.mark.slow


class Provider:
    """A payment provider that answers a known key with its first answer."""

    def __init__(self) -> None:
        self.amounts: dict[str, int] = {}
        self.refunded: set[str] = set()
        self.faults: list[str] = []  # These steps fail once, after their effect.

    @property
    def paid(self) -> list[int]:
        return [amount for key, amount in self.amounts.items() if key not in self.refunded]

    async def act(self, name: str) -> None:
        if name in self.faults:
            self.faults.remove(name)
            raise TimeoutError

    async def charge(self, amount: int) -> str:
        key = current().step_key
        assert self.amounts.setdefault(key, amount) == amount
        await self.act("charge")
        return key

    async def refund(self, receipt: str) -> None:
        self.refunded.add(receipt)
        await self.act("refund")


class Orders:
    """An order passes through `depth` calls before it pays. `parts` are its optional parts."""

    def __init__(self, name: str | None = "shop") -> None:
        self.app = app = Scheduler(name=name)
        self.provider = provider = Provider()
        self.parts: set[str] = set()
        self.amount = 5
        self.job_ids: dict[int, str] = {}  # by depth

        @app.task(name="book", max_retries=0)
        async def book() -> None:
            pass

        @book.undo
        async def unbook(outcome: Any) -> None:
            pass

        @app.task(name="order", max_retries=0)
        async def order(depth: int, amount: int, ctx: Context) -> None:
            self.job_ids[depth] = ctx.job_id
            if f"reserve {depth}" in self.parts:
                await ctx.with_options(undo=asyncio.sleep).run("reserve", asyncio.sleep, 0.1, 0)
            if f"slow {depth}" in self.parts:  # A replayed call ends before it is made again.
                await asyncio.sleep(0.5)
            if f"book {depth}" in self.parts:
                await ctx.call("book", book)
            if depth:
                await ctx.call("pay", order, depth - 1, self.amount)
                return
            options: Any = {"undo": provider.refund, "undo_retries": 0}
            caller = ctx.with_options(**options if "undo" in self.parts else {})
            receipt = await caller.run("charge", provider.charge, amount)
            try:
                await ctx.run("ship", provider.act, "ship")
            except TimeoutError:
                if "handler" in self.parts:
                    await ctx.run("refund", provider.refund, receipt)
                raise

        self._order = order

    async def begin(self, depth: int, *faults: str) -> None:
        self.provider.faults, self.job_ids = [*faults], {}
        self.job = await self._order.submit(depth, self.amount)
        await asyncio.sleep(3)

    async def retry(self, **options: Any) -> str:
        await self.app.client.jobs.retry(self.job.id, **options)
        await asyncio.sleep(3)
        return str(await self.job.status())

    async def replay(self, job_ids: list[str]) -> None:
        """Replays these jobs together, and then chooses `repeat` for those that need a choice."""
        answer = await self.app.client.jobs.retry_many(job_ids)
        if refused := [each.id for each in answer if not each.ok]:
            await self.app.client.jobs.retry_many(refused, failed_steps="repeat")
        await asyncio.sleep(3)


@asynccontextmanager
async def open_orders(name: str | None = "shop", **settings: Any) -> AsyncIterator[Orders]:
    orders = Orders(name)
    async with local_node(**settings) as url:
        orders.app.use_nodes(url)
        async with Worker(orders.app):
            yield orders
        await orders.app.close()


@pytest.mark.parametrize("seed", first(2, range(20)))
async def test_a_completed_order_is_paid_once(seed: int) -> None:
    rng = Random(seed)
    async with open_orders(rng.choice(["shop", None])) as orders:
        for _ in range(12):
            depth = rng.randrange(3)
            parts = [
                "undo",
                *(f"{part} {n}" for part in ("reserve", "book", "slow") for n in range(3)),
            ]
            orders.parts = {each for each in parts if rng.random() < 0.4}
            orders.provider.amounts.clear()
            await orders.begin(depth, *rng.choices(["charge", "ship", "refund"], k=4))
            for _ in range(30):
                if await orders.job.status() == "completed":
                    break
                job_ids = [*orders.job_ids.values()]
                await orders.replay(rng.sample(job_ids, rng.randint(1, len(job_ids))))
            else:
                pytest.fail(f"the order has not completed: {orders.parts}")
            assert orders.provider.paid == [5], orders.parts


@pytest.mark.parametrize("encrypts", [False, True])
@pytest.mark.parametrize("amount", [5, 7])
async def test_a_retry_continues_the_failed_call_if_it_has_the_same_arguments(
    tmp_path: Path, amount: int, encrypts: bool
) -> None:
    (key_file := tmp_path / "keys").write_text(f"default={'ab' * 32}\n")
    key_file.chmod(0o600)
    async with open_orders(encryption_key_file=key_file) as orders:
        if encrypts:
            await orders.app.client.access.encrypt("default")
        await orders.begin(2, "charge")
        failed, orders.amount = dict(orders.job_ids), amount
        assert await orders.retry() == "completed"
        assert (orders.job_ids == failed) == (amount == 5)
        assert orders.provider.paid == sorted({5, amount})


@pytest.mark.parametrize("cause", ["purge", "from"])
async def test_a_call_that_is_gone_or_asked_to_repeat_gets_a_new_job(cause: str) -> None:
    async with open_orders() as orders:
        await orders.begin(1, "charge")
        if cause == "purge":
            await orders.app.client.dlq.purge([orders.job_ids[0]])
        assert await orders.retry(from_step="pay" if cause == "from" else None) == "completed"
        assert orders.provider.paid == [5, 5]


async def test_a_call_that_may_have_refunded_by_hand_is_not_continued() -> None:
    async with open_orders() as orders:
        orders.parts = {"handler"}
        await orders.begin(2, "ship")
        for options in ({}, {"failed_steps": "repeat"}):
            with pytest.raises(Conflict, match="called"):
                await orders.retry(**options)
        assert await orders.retry(from_step="pay") == "completed"
        assert orders.provider.paid == [5]
