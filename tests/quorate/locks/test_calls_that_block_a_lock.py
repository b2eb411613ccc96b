"""A function whose call cannot end while it keeps its lock does not block that lock for ever."""

import asyncio
from collections import Counter
from typing import Any

import pytest

from quorate import Context, Deadlock, EndedJob, SyncContext
from quorate.testing import simulated
from tests.quorate.locks.locked_bank import Bank, check_state


class Accounts(Bank):
    def __init__(self) -> None:
        super().__init__()
        self.balances = Counter[str]()

        @self.app.task()
        async def credit(account: str, amount: int) -> None:
            await self.add(account, amount)

        self.credit = credit

    async def add(self, account: str, amount: int) -> tuple[str, int]:
        balance = self.balances[account]
        await asyncio.sleep(1)
        self.balances[account] = balance + amount
        return account, amount

    async def take_back(self, added: tuple[str, int]) -> None:
        await self.add(added[0], -added[1])


@pytest.fixture
def bank() -> Accounts:
    return Accounts()


# -- functions that need each other's locks -------------------------------------------------------


@pytest.mark.parametrize("accounts", ["ab", "abc"])
@pytest.mark.parametrize("shape", ["child", "grandchild", "beside the step", "plain"])
async def test_one_transfer_of_a_cycle_is_undone(bank: Accounts, shape: str, accounts: str) -> None:
    @bank.app.task()
    async def middle(ctx: Context, to: str) -> None:
        await ctx.call("credit", bank.credit, to, 10, locks=[to])

    @bank.app.task()
    async def transfer(ctx: Context, source: str, to: str) -> None:
        debit = ctx.with_options(undo=bank.take_back).run("debit", bank.add, source, -10)
        if shape == "beside the step":
            await asyncio.gather(debit, ctx.call("credit", bank.credit, to, 10, locks=[to]))
            return
        await debit
        if shape == "grandchild":
            await ctx.call("middle", middle, to)
        else:
            await ctx.call("credit", bank.credit, to, 10, locks=[to])

    @bank.app.task()
    def plain(ctx: SyncContext, source: str, to: str) -> None:
        ctx.with_options(undo=bank.take_back).run("debit", bank.add, source, -10)
        ctx.call("credit", bank.credit, to, 10, locks=[to])

    task: Any = plain if shape == "plain" else transfer
    pairs = [*zip(accounts, accounts[1:] + accounts[0], strict=True)]
    async with simulated(bank.app, nodes=1, workers=1) as world:
        requests = (task.submit(source, to, locks=[source]) for source, to in pairs)
        jobs = await asyncio.gather(*requests)
        await world.run(60)
        check_state(world)
        statuses = [await job.status() for job in jobs]
        assert sorted(statuses) == ["completed"] * (len(pairs) - 1) + ["failed"]
        assert "Deadlock" in {job.error_type for job in world.jobs if job.status == "failed"}
        source, to = pairs[statuses.index("failed")]
        assert bank.balances == Counter({source: 10, to: -10})

        failed = jobs[statuses.index("failed")]
        await bank.app.client.jobs.retry(failed.id, failed_steps="repeat", confirm="yes")
        await failed.result(timeout=60)
    assert bank.balances == Counter()


@pytest.mark.parametrize("shape", ["nested", "parallel"])
async def test_a_cycle_takes_no_lock_from_a_first_call(bank: Accounts, shape: str) -> None:
    @bank.app.task()
    async def debit(account: str) -> str:
        await bank.add(account, -10)
        return account

    @debit.undo()
    async def refund(job: EndedJob[str]) -> None:
        await bank.add(job.output, 10)

    @bank.app.task()
    async def move(ctx: Context, source: str, to: str) -> None:
        balance = await ctx.run("read", bank.balances.get, source, 0)
        await asyncio.sleep(1)
        await ctx.call("credit", bank.credit, to, 10, locks=[to])
        await ctx.run("write", bank.balances.__setitem__, source, balance - 10)

    @bank.app.task()
    async def transfer(ctx: Context, source: str, to: str) -> None:
        if shape == "nested":
            await ctx.call("move", move, source, to)
        else:
            await asyncio.gather(
                ctx.call("debit", debit, source),
                ctx.call("credit", bank.credit, to, 10, locks=[to]),
            )

    async with simulated(bank.app, nodes=1, workers=1) as world:
        requests = (transfer.submit(source, to, locks=[source]) for source, to in ("ab", "ba"))
        jobs = await asyncio.gather(*requests)
        await world.run(120)
        check_state(world)
        assert sorted([await job.status() for job in jobs]) == ["completed", "failed"]
    assert sorted(bank.balances.values()) == [-10, 10]


@pytest.mark.parametrize("undo_locks", [[], ["a"], ["b"]])
async def test_the_losing_transfer_undoes_its_calls(bank: Accounts, undo_locks: list[str]) -> None:
    @bank.app.task()
    async def debit(account: str) -> str:
        await bank.add(account, -10)
        return account

    @debit.undo(locks=undo_locks)
    async def refund(job: EndedJob[str]) -> None:
        await bank.add(job.output, 10)

    @bank.app.task()
    async def transfer(ctx: Context, source: str, to: str) -> None:
        await ctx.call("debit", debit, source)
        await ctx.call("credit", bank.credit, to, 10, locks=[to])

    async with simulated(bank.app, nodes=1, workers=1) as world:
        await transfer.submit("a", "b", locks=["a"])
        await world.run(0.5)
        await transfer.submit("b", "a", locks=["b"])
        await world.settle("1m")
        check_state(world)
    assert bank.balances == {"a": -10, "b": 10}


async def test_the_closing_call_raises_deadlock_in_every_replay(bank: Accounts) -> None:
    @bank.app.task()
    async def transfer(ctx: Context, to: str, seconds: int) -> str:
        await ctx.run("read", asyncio.sleep, seconds)
        try:
            await ctx.call("credit", bank.credit, to, 10, locks=[to])
        except Deadlock as error:
            bank.events.append(str(error))
            await ctx.event("never", timeout="1h")  # The cycle is gone when the replay comes.
            return "refused"
        return "sent"

    async with simulated(bank.app, nodes=1, workers=1) as world:
        first = await transfer.submit("b", 1, locks=["a"])
        second = await transfer.submit("a", 5, locks=["b"])
        await world.settle("2h")
        assert [await first.result(), await second.result()] == ["sent", "refused"]
    assert bank.balances == {"b": 10}
    assert len(bank.events) > 1
    [message] = {*bank.events}
    assert f"lock a, which job {first.id} keeps" in message
    assert "`locks=`" in message


async def test_transfers_that_take_both_locks_complete(bank: Accounts) -> None:
    @bank.app.task()
    async def transfer(ctx: Context, source: str, to: str, amount: int) -> None:
        await ctx.run("debit", bank.add, source, -amount)
        await ctx.call("credit", bank.credit, to, amount)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        await transfer.submit("a", "b", 10, locks=["a", "b"])
        await transfer.submit("b", "a", 30, locks=["b", "a"])
        await world.settle("1m")
    assert bank.balances == {"a": 20, "b": -20}


async def test_clean_up_that_closes_a_cycle_fails_the_other_call(bank: Accounts) -> None:
    @bank.app.task(locks=["a"])
    async def cancelled(ctx: Context) -> None:
        await ctx.run("read", bank.read)
        try:
            await ctx.sleep("pause", "1d")
        finally:
            await ctx.call("credit", bank.credit, "b", 1, locks=["b"])

    @bank.app.task(locks=["b"])
    async def other(ctx: Context) -> None:
        await ctx.run("read", asyncio.sleep, 1)
        await ctx.call("credit", bank.credit, "a", 10, locks=["a"])

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await cancelled.submit()
        await other.submit()
        await world.run(10)
        await job.cancel()
        await world.settle("1m")
        check_state(world)
    assert [job.error_type for job in world.jobs if job.name == "other"] == ["Deadlock"]
    assert bank.balances == {"b": 1}


# -- a called function that waits for a sender ----------------------------------------------------


@pytest.mark.parametrize(
    ("wait", "depth", "sender", "delays"),
    [
        ("event", 0, "locks", (0, 0)),
        ("message", 0, "locks", (0, 0)),
        ("event", 2, "locks", (0, 0)),
        ("event", 0, "block", (0, 0)),
        ("event", 2, "locks", (0, 20)),  # The sender needs the lock before the wait begins.
        ("event", 2, "block", (0, 20)),
        ("event", 0, "locks", (20, 0)),  # The caller is suspended last.
        ("event", 0, "call", (20, 0)),
    ],
)
async def test_a_called_function_lets_its_sender_have_the_lock(
    bank: Accounts, wait: str, depth: int, sender: str, delays: tuple[int, int]
) -> None:
    @bank.app.task()
    async def await_payment(ctx: Context, depth: int) -> None:
        if depth:
            await ctx.call("deeper", await_payment, depth - 1)
            return
        await ctx.sleep("pause", delays[1])
        if wait == "event":
            await ctx.event("paid", timeout="1d")
        else:
            await ctx.receive("paid", timeout="1d")

    @bank.app.task()
    async def webhook() -> None:
        if sender == "block":
            async with bank.app.lock("order"):
                await bank.app.client.events.send("paid")
        elif wait == "event":
            await bank.app.client.events.send("paid")
        else:
            await bank.app.messages.send(await_payment.job(0, key="pay"), 1, topic="paid")
        await asyncio.sleep(2)
        bank.events.append("paid")

    @bank.app.task(locks=["order"])
    async def order(ctx: Context) -> None:
        await ctx.run("reserve", bank.read)
        payment = asyncio.ensure_future(ctx.call("pay", await_payment, depth, key="pay"))
        await ctx.run("pack", asyncio.sleep, delays[0])
        if sender == "call":
            await ctx.call("webhook", webhook, locks=["order"])
        await payment
        await ctx.run("ship", bank.note, "ship")

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await order.submit()
        await world.run(5)
        if sender != "call":
            await webhook.submit(locks=["order"] if sender == "locks" else [])
        await job.result(timeout=max(delays) + 10)
        check_state(world)
    assert sender == "block" or bank.events == ["paid", "ship"]


async def test_a_sender_that_only_tries_the_lock_gets_it(bank: Accounts) -> None:
    @bank.app.task()
    async def await_payment(ctx: Context) -> None:
        await ctx.event("paid", timeout="1d")

    @bank.app.task(locks=["order"])
    async def order(ctx: Context) -> None:
        await ctx.call("pay", await_payment)

    @bank.app.task(max_retries=1)
    async def webhook() -> None:
        async with bank.app.lock("order", wait=0):
            await bank.app.client.events.send("paid")

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await order.submit()
        await world.run(5)
        await webhook.submit()
        await job.result(timeout=20)


async def test_a_lock_that_nobody_needs_outlasts_the_wait_of_a_call(bank: Accounts) -> None:
    @bank.app.task()
    async def await_payment(ctx: Context) -> None:
        await ctx.event("paid", timeout=10)
        await ctx.sleep("pause", 60)

    @bank.app.task(locks=["account"])
    async def deposit(ctx: Context) -> None:
        balance = await ctx.run("read", bank.read)
        await ctx.call("pay", await_payment)
        await ctx.run("write", bank.write, balance + 10)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        await deposit.submit()
        await world.run(30)
        await deposit.submit()
        await world.settle("10m")
    assert bank.balance == 20


@pytest.mark.parametrize("is_called", [False, True])
@pytest.mark.parametrize("guard", ["wait_for", "timeout", "wait", "signal"])
@pytest.mark.parametrize("is_sent", [False, True])
async def test_a_wait_under_a_timer_lets_its_sender_have_the_lock(
    bank: Accounts, guard: str, is_called: bool, is_sent: bool
) -> None:
    async def await_payment(ctx: Context) -> None:
        if guard == "wait_for":
            await asyncio.wait_for(ctx.event("paid", timeout="1d"), 600)
            return
        signal = asyncio.Event()

        async def listen() -> None:
            await ctx.event("paid", timeout="1d")
            signal.set()

        listener = asyncio.create_task(listen())
        if guard != "wait":
            async with asyncio.timeout(600):
                await (listener if guard == "timeout" else signal.wait())
        elif (await asyncio.wait([listener], timeout=600))[1]:
            raise TimeoutError

    @bank.app.task(locks=[] if is_called else ["order"])
    async def pay(ctx: Context) -> str:
        await ctx.run("reserve", bank.read)
        try:
            await await_payment(ctx)
        except TimeoutError:
            return "late"
        return "paid"

    @bank.app.task(locks=["order"])
    async def order(ctx: Context) -> str:
        return await ctx.call("pay", pay)

    @bank.app.task(locks=["order"])
    async def webhook() -> None:
        await bank.app.client.events.send("paid")

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await (order if is_called else pay).submit()
        await world.run(5)
        if is_sent:
            await webhook.submit()
            assert await job.result(timeout=130 if guard == "signal" else 5) == "paid"
        else:
            await world.run(590)
            assert await job.status() != "completed"
            assert await job.result(timeout=10) == "late"
        check_state(world)
