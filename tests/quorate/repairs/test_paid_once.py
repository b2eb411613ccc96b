"""After any failures and retries by hand, a completed order is paid exactly once."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest

from quorate import Context, NonRetryable, Scheduler, Worker, current
from quorate.errors import Conflict
from quorate.testing import local_node, simulated
from quorate.worker.step_store import WorkerStepStore
from tests.nightly import first, size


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

    def __init__(self) -> None:
        self.app = app = Scheduler(name="shop")
        self.provider = provider = Provider()
        self.parts: set[str] = set()
        self.amount = 5
        self.job_ids: dict[int, str] = {}  # by depth

        @app.task(name="book", max_retries=0)
        async def book() -> None:
            pass

        @book.undo
        async def unbook(outcome: Any) -> None:
            if "unbook fails" in self.parts:
                raise NonRetryable("down")

        @app.task(name="look", max_retries=0)
        async def look(ctx: Context) -> None:
            await ctx.run("look up", asyncio.sleep, 0)
            await ctx.sleep("wait", 1)

        async def check_stock(ctx: Context) -> None:
            await ctx.sleep("nap", 0.5)
            await ctx.run("stock", provider.act, "stock")

        @app.task(name="order", max_retries=0)
        async def order(depth: int, amount: int, ctx: Context) -> None:
            self.job_ids[depth] = ctx.job_id
            if f"reserve {depth}" in self.parts:
                await ctx.with_options(undo=asyncio.sleep).run("reserve", asyncio.sleep, 0.1, 0)
            if f"slow {depth}" in self.parts:  # A replayed call ends before it is made again.
                await asyncio.sleep(0.5)
            if f"book {depth}" in self.parts:
                await ctx.call("book", book)
            if f"sibling {depth}" in self.parts:
                async with asyncio.TaskGroup() as group:
                    group.create_task(ctx.call("pay", order, depth - 1, self.amount))
                    await check_stock(ctx)
                return
            if depth:
                await ctx.call("pay", order, depth - 1, self.amount)
                return
            options: Any = {"undo": provider.refund, "undo_retries": 0}
            caller = ctx.with_options(**options if "undo" in self.parts else {})
            if "step retries" in self.parts:
                caller = ctx.with_options(max_retries=1)
            receipt = await caller.run("charge", provider.charge, amount)
            if "lookups" in self.parts:
                async with asyncio.TaskGroup() as group:
                    for number in range(2):
                        group.create_task(ctx.call(f"look {number}", look))
                    await check_stock(ctx)
            if "settle" in self.parts:
                await ctx.sleep("settle", 1)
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
        await self.app.client.jobs.retry(self.job.id, confirm="yes", **options)
        await asyncio.sleep(3)
        return str(await self.job.status())

    async def replay(self, job_ids: list[str], choices: list[Any]) -> None:
        """Replays these jobs together, and those that are refused with the next choice."""
        for choice in choices:
            answer = await self.app.client.jobs.retry_many(
                job_ids, failed_steps=choice, confirm="yes"
            )
            if not (job_ids := [each.id for each in answer if not each.ok]):
                break
        await asyncio.sleep(3)


@asynccontextmanager
async def open_orders(**settings: Any) -> AsyncIterator[Orders]:
    orders = Orders()
    async with local_node(**settings) as url:
        orders.app.use_nodes(url)
        async with Worker(orders.app):
            yield orders
        await orders.app.close()


@pytest.mark.parametrize("seed", first(2, range(20)))
async def test_a_completed_order_is_paid_once(seed: int) -> None:
    rng = Random(seed)
    async with open_orders() as orders:
        for _ in range(size(5, 12)):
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
                chosen = rng.sample(job_ids, rng.randint(1, len(job_ids)))
                await orders.replay(chosen, rng.sample(["refuse", "repeat"], 2))
            else:
                pytest.fail(f"the order has not completed: {orders.parts}")
            assert orders.provider.paid == [5], orders.parts


@pytest.mark.parametrize("encrypts", [False, True])
@pytest.mark.parametrize("amount", [5, 7])
async def test_a_retry_that_repeats_no_work_continues_the_failed_call(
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
        assert (orders.job_ids, orders.provider.paid) == (failed, [5])


@pytest.mark.parametrize("cause", ["purge", "from"])
async def test_only_a_call_that_is_asked_to_repeat_gets_new_keys(cause: str) -> None:
    async with open_orders() as orders:
        await orders.begin(1, "charge")
        if cause == "purge":
            await orders.app.client.dlq.purge([orders.job_ids[0]])
        assert await orders.retry(from_step="pay" if cause == "from" else None) == "completed"
        assert orders.provider.paid == ([5, 5] if cause == "from" else [5])


async def test_a_call_that_may_have_refunded_by_hand_is_not_continued() -> None:
    async with open_orders() as orders:
        orders.parts = {"handler"}
        await orders.begin(2, "ship")
        for options in ({}, {"failed_steps": "repeat"}):
            with pytest.raises(Conflict, match=f"job {orders.job_ids[0]}.*'ship'.*--from pay"):
                await orders.retry(**options)
        assert await orders.retry(from_step="pay") == "completed"
        assert orders.provider.paid == [5]


@pytest.mark.parametrize("is_bulk", [False, True])
async def test_a_payment_for_other_arguments_is_neither_taken_nor_repeated(is_bulk: bool) -> None:
    async with open_orders() as orders:
        orders.parts = {"reserve 1"}
        await orders.begin(1, "charge")
        orders.amount, child = 7, orders.job_ids[0]
        for _ in range(2):
            await orders.replay([orders.job.id, *[child] * is_bulk], ["repeat"])
            view = await orders.job.job()
            assert f"Job {child} was called with other arguments" in str(view.error_message)
            assert orders.provider.paid == [5]
        assert await orders.retry(from_step="pay") == "completed"
        assert orders.provider.paid == [5, 7]


@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize("how", [{"failed_steps": "repeat"}, {"from_step": "reserve"}])
async def test_a_retry_does_not_drop_an_unfinished_undo(how: Any, depth: int) -> None:
    async with open_orders() as orders:
        orders.parts = {"undo", f"reserve {depth}"}
        await orders.begin(depth, "ship", "refund")
        with pytest.raises(Conflict, match=f"undo.*`quorate jobs retry {orders.job_ids[0]}`"):
            await orders.retry(**{"from_step": "pay"} if depth else how)
        step = "pay" if depth else "reserve"
        assert await orders.retry(from_step=step, failed_steps="keep") == "completed"
        assert orders.provider.paid == [5]


async def test_a_call_is_not_made_again_while_its_undo_is_a_dead_letter() -> None:
    async with open_orders() as orders:
        orders.parts = {"book 0", "unbook fails"}
        await orders.begin(0, "charge")
        jobs = orders.app.client.jobs
        (undo,) = [each.id async for each in jobs.iterate(status="failed") if each.name != "order"]
        for how in ({}, {"failed_steps": "repeat"}, {"from_step": "book"}):
            with pytest.raises(Conflict, match=f"'book'.*`quorate jobs retry {undo}`.*reverse"):
                await orders.retry(**how)
        orders.parts.remove("unbook fails")
        await jobs.retry(undo)
        await asyncio.sleep(1)
        assert await orders.retry(failed_steps="repeat") == "completed"


@pytest.mark.parametrize(
    ("parts", "fault", "is_refused", "payments"),
    [
        ({"undo"}, "", False, 1),
        (set(), "", True, 2),
        ({"step retries"}, "charge", True, 2),
    ],
)
@pytest.mark.parametrize("depth", [1, 2])
async def test_a_cancelled_call_that_has_paid_is_made_again(
    parts: set[str], fault: str, is_refused: bool, payments: int, depth: int
) -> None:
    async with open_orders() as orders:
        orders.parts = {f"sibling {depth}", "settle", *parts}
        await orders.begin(depth, "stock", fault)
        is_refused |= depth == 2  # The outer call ends before the inner one.
        if is_refused:
            with pytest.raises(Conflict, match=rf"'pay' \(job {orders.job_ids[depth - 1]}\)"):
                await orders.retry()
        assert await orders.retry(failed_steps="repeat" if is_refused else "refuse") == "completed"
        assert orders.provider.paid == [5] * payments


@pytest.mark.parametrize("depth", [0, 1])
@pytest.mark.parametrize("has_undo", [False, True])
@pytest.mark.parametrize("is_bulk", [False, True])
async def test_a_refusal_lists_all_cancelled_calls_and_its_advice_keeps_the_payment(
    depth: int, has_undo: bool, is_bulk: bool
) -> None:
    async with open_orders() as orders:
        orders.parts = {"lookups", "reserve 0"} if has_undo else {"lookups"}
        await orders.begin(depth, "stock")
        payer = orders.job_ids[0]
        for choice in ["refuse", "repeat"][: depth + 1]:
            with pytest.raises(Conflict, match=r"'look 0' \(job .*'look 1' \(job ") as refusal:
                await orders.retry(failed_steps=choice)
            assert f"`quorate jobs retry {payer} --failed-steps repeat`" in str(refusal.value)
            assert ("ran further steps" in str(refusal.value)) == has_undo
        await orders.replay(sorted({orders.job.id, payer}) if is_bulk else [payer], ["repeat"])
        if depth and not is_bulk:
            await orders.retry()
        assert (await orders.job.status(), orders.provider.paid) == ("completed", [5])


async def test_a_retry_from_an_earlier_step_keeps_the_key_of_a_failed_step() -> None:
    async with open_orders() as orders:
        orders.parts = {"reserve 0", "book 0"}
        await orders.begin(0, "charge", "charge")
        assert await orders.retry(from_step="reserve") == "failed"
        assert await orders.retry(from_step="reserve") == "completed"
        assert orders.provider.paid == [5]


@pytest.mark.parametrize("is_called", [False, True])
async def test_a_job_whose_workers_have_died_keeps_its_keys(
    monkeypatch: pytest.MonkeyPatch, is_called: bool
) -> None:
    monkeypatch.setattr(WorkerStepStore, "is_held", lambda *_: True)  # A check counts as progress.
    app, keys, seconds = Scheduler(name="shop"), set[str](), 9999

    async def charge() -> None:
        keys.add(current().step_key)
        await asyncio.sleep(seconds)

    @app.task(max_retries=0)
    async def pay(ctx: Context) -> None:
        await ctx.with_options(undo=asyncio.sleep).run("reserve", asyncio.sleep, 0, 0)
        await ctx.run("charge", charge)

    @app.task(max_retries=0)
    async def order(ctx: Context) -> None:
        await ctx.call("pay", pay)

    async with simulated(app, nodes=1, workers=1) as world:
        job = await (order if is_called else pay).submit()
        for _ in range(2):
            await world.run("90s")
            world.kill_worker()
        await world.settle("1h")
        seconds = 0
        await app.client.jobs.retry(job.id, failed_steps="repeat")
        await world.run("1m")
        assert (await job.status(), len(keys)) == ("completed", 1)


async def test_a_failed_call_takes_new_options_and_is_continued() -> None:
    app, done = Scheduler(name="shop"), list[str]()

    @app.task(max_retries=0, timeout=1)
    async def slow(ctx: Context) -> None:
        await ctx.run("prepare", done.append, "prepare")
        await ctx.run("work", asyncio.sleep, 3)

    @app.task(max_retries=0)
    async def order(ctx: Context) -> None:
        await ctx.call("slow", slow.with_options(timeout=30) if done else slow)

    async with simulated(app, nodes=1, workers=1) as world:
        job = await order.submit()
        await world.run("30s")
        await app.client.jobs.retry(job.id)
        await world.run("30s")
        assert (await job.status(), len(done)) == ("completed", 1)
