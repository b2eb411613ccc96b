"""A function keeps its locks through calls, sleeps and questions, and that hangs no other job."""

import asyncio
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from quorate import (
    Conflict,
    Context,
    Deadlock,
    EndedJob,
    JobCancelled,
    Retry,
    RetryLater,
    SyncContext,
)
from quorate.testing import simulated
from tests.nightly import first
from tests.quorate.locks.locked_bank import Bank, Refused, check_state


@pytest.fixture
def bank() -> Bank:
    return Bank()


@pytest.mark.parametrize("locks", [["account"], ["account", "licence"]])
@pytest.mark.parametrize("wait", ["call", "sleep", "question"])
async def test_a_wait_loses_no_update(bank: Bank, wait: str, locks: list[str]) -> None:
    @bank.app.task(locks=locks)
    async def deposit(ctx: Context) -> None:
        balance = await ctx.run("read", bank.read)
        if wait == "call":
            await ctx.call("check", bank.check)
        elif wait == "sleep":
            await ctx.sleep("pause", "2h")
        else:
            await ctx.ask("May I?", bool, timeout="2h")
        await ctx.run("write", bank.write, balance + 10)

    async with simulated(bank.app, nodes=1, workers=2) as world:
        await bank.app.client.locks.resize("licence", 2)
        for _ in range(5):
            await deposit.submit()
        await world.run(0.15)
        check_state(world)
        await world.settle("1d")
        check_state(world)
    assert bank.balance == 50


@pytest.mark.parametrize("is_called", [False, True])
@pytest.mark.parametrize("wait", ["call", "parallel calls", "sleep", "parallel sleeps", "question"])
async def test_a_background_listener_releases_no_lock(
    bank: Bank, wait: str, is_called: bool
) -> None:
    @bank.app.task(locks=[] if is_called else ["account"])
    async def deposit(ctx: Context) -> None:
        listener = asyncio.create_task(ctx.receive("note", timeout="1d"))
        balance = await ctx.run("read", bank.read)
        if wait == "call":
            await ctx.call("check", bank.check, 60)
        elif wait == "parallel calls":
            await asyncio.gather(*(ctx.call(name, bank.check, 60) for name in "ab"))
        elif wait == "parallel sleeps":
            await asyncio.gather(*(ctx.sleep(name, "2h") for name in "ab"))
        elif wait == "sleep":
            await ctx.sleep("pause", "2h")
        else:
            await ctx.ask("May I?", bool, timeout="2h")
        await ctx.run("write", bank.write, balance + 10)
        listener.cancel()

    @bank.app.task(locks=["account"])
    async def caller(ctx: Context) -> None:
        await ctx.call("deposit", deposit)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        for _ in range(3):
            await (caller if is_called else deposit).submit()
        await world.run(30)
        check_state(world)
        await world.settle("1d")
    assert bank.balance == 30


@pytest.mark.parametrize("start", ["group", "gather"])
@pytest.mark.parametrize("wait", ["gather", "task"])
async def test_a_nested_listener_releases_no_lock(bank: Bank, start: str, wait: str) -> None:
    @bank.app.task(locks=["account"])
    async def deposit(ctx: Context) -> None:
        async def listen() -> None:
            await asyncio.gather(*(ctx.receive(topic, timeout="1d") for topic in "xy"))

        async with asyncio.TaskGroup() as group:
            listener = (group if start == "group" else asyncio).create_task(listen())
            balance = await ctx.run("read", bank.read)
            sleep = asyncio.create_task(ctx.sleep("pause", "2h"))
            await (asyncio.gather(sleep) if wait == "gather" else sleep)
            await ctx.run("write", bank.write, balance + 10)
            listener.cancel()

    async with simulated(bank.app, nodes=1, workers=1) as world:
        for _ in range(3):
            await deposit.submit()
        await world.settle("1d")
    assert bank.balance == 30


async def test_a_cancelled_call_with_a_listener_is_undone_after_its_sleep(bank: Bank) -> None:
    @bank.app.task(queue="payments")
    async def pay(ctx: Context) -> None:
        listener = asyncio.create_task(ctx.receive("note", timeout="1d"))
        await ctx.run("charge", bank.write, -30)
        await ctx.sleep("settle", 600)
        listener.cancel()

    @pay.undo()
    async def refund(job: EndedJob) -> None:
        bank.balance = 0

    @bank.app.task()
    async def order(ctx: Context) -> None:
        await ctx.call("pay", pay)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await order.submit()
        await world.run(200)
        await job.cancel()
        await bank.app.client.queues.pause("payments")  # No worker resumes it when it is due.
        await world.run(900)
        await bank.app.client.queues.resume("payments")
        await world.settle("1h")
    assert bank.balance == 0


async def test_a_plain_function_keeps_its_lock_through_a_call(bank: Bank) -> None:
    @bank.app.task(locks=["account"])
    def deposit(ctx: SyncContext) -> None:
        balance = ctx.run("read", lambda: bank.balance)
        ctx.call("check", bank.check, 30)
        ctx.run("write", setattr, bank, "balance", balance + 10)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        for _ in range(3):
            await deposit.submit()
        await world.settle()
    assert bank.balance == 30


async def test_a_first_call_runs_under_the_lock(bank: Bank) -> None:
    @bank.app.task()
    async def read() -> int:
        balance = bank.balance
        await asyncio.sleep(5)
        return balance

    @bank.app.task(locks=["account"])
    async def deposit(ctx: Context) -> None:
        balance = await ctx.call("read", read)
        await ctx.run("write", bank.write, balance + 10)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        for _ in range(3):
            await deposit.submit()
        await world.settle()
    assert bank.balance == 30


@pytest.mark.parametrize(
    "wait",
    [
        "event",
        "message",
        "race",
        "race with a call",
        "beside a call",
        "postponed step",
        "first sleep",
    ],
)
async def test_other_waits_release_the_lock(bank: Bank, wait: str) -> None:
    async def poll() -> None:
        raise RetryLater(600)

    @bank.app.task(locks=["account"])
    async def waiter(ctx: Context) -> None:
        if wait == "first sleep":
            await ctx.sleep("pause", "1h")
        await ctx.run("read", bank.read)
        if wait == "event":
            await ctx.event("paid", timeout="1h")
        elif wait == "message":
            await ctx.receive("paid", timeout="1h")
        elif wait == "beside a call":
            check = asyncio.create_task(ctx.call("check", bank.check, 600))
            await ctx.receive("paid", timeout="1h")
            await check
        elif wait.startswith("race"):
            limit = ctx.sleep("limit", "1h") if wait == "race" else ctx.call("c", bank.check, 600)
            waits = limit, ctx.event("paid", timeout="1d")
            await asyncio.wait(map(asyncio.create_task, waits), return_when="FIRST_COMPLETED")
        else:
            await ctx.run("poll", poll)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        await waiter.submit()
        await world.run(5)
        await (await bank.check.submit(locks=["account"])).result(timeout=5)
        check_state(world)


@pytest.mark.parametrize("has_own_lock", [False, True])
async def test_parents_that_fill_a_semaphore_let_their_children_run(
    bank: Bank, has_own_lock: bool
) -> None:
    @bank.app.task()
    async def parent(ctx: Context) -> None:
        balance = await ctx.run("read", bank.read)
        await ctx.call("check", bank.check, 5, locks=["licence"])
        await ctx.run("write", bank.write, balance + 1)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        await bank.app.client.locks.resize("licence", 2)
        for number in range(9):
            await parent.submit(locks=["licence", *[f"own {number % 3}"] * has_own_lock])
        for _ in range(30):
            await world.run(1)
            check_state(world)
        await world.settle("10m")
    assert [job.status for job in world.jobs] == ["completed"] * 18


async def test_a_child_may_have_its_parents_limit_of_one(bank: Bank) -> None:
    bank.app.limit("customer", concurrency=1)

    @bank.app.task(locks=["account"], keys={"customer": "ann"})
    async def parent(ctx: Context) -> None:
        await ctx.run("read", bank.read)
        await ctx.call("check", bank.check, keys={"customer": "ann"})

    async with simulated(bank.app, nodes=1, workers=1):
        await (await parent.submit()).result(timeout=10)


async def test_a_child_passes_a_job_that_waits_for_its_parents_lock(bank: Bank) -> None:
    @bank.app.task(locks=["a"])
    async def parent(ctx: Context) -> None:
        await ctx.run("read", bank.read)
        await ctx.sleep("pause", 10)
        await ctx.call("check", bank.check, locks=["b", "c"])

    async with simulated(bank.app, nodes=1, workers=1) as world:
        await parent.submit()
        await world.run(5)
        await bank.check.submit(locks=["a", "b"])
        await world.settle("5m")
    assert [job.status for job in world.jobs] == ["completed"] * 3


# -- calls that need a retained lock --------------------------------------------------------------


@pytest.mark.parametrize("needed_by", ["child", "grandchild", "dependency"])
async def test_a_call_that_needs_the_lock_stops_its_job(bank: Bank, needed_by: str) -> None:
    options: dict[str, Any] = {"locks": ["account"]}

    @bank.app.task()
    async def middle(ctx: Context) -> None:
        await ctx.call("check", bank.check, **options)

    async def submit_dependency() -> str:
        return (await bank.check.submit(locks=["account"])).id

    @bank.app.task(locks=["account"])
    async def parent(ctx: Context) -> None:
        await ctx.with_options(undo=bank.note).run("read", bank.read)
        if needed_by == "dependency" and options:
            other = await ctx.run("submit", submit_dependency)
            await ctx.call("check", bank.check, depends_on=[other])
        elif needed_by == "grandchild":
            await ctx.call("middle", middle)
        else:
            await ctx.call("check", bank.check, **options)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await parent.submit()
        await world.run(30)
        check_state(world)
        stopped = next(
            each
            for each in (await bank.app.client.jobs.list(status="pending")).items
            if each.name == ("middle" if needed_by == "grandchild" else "parent")
        )
        explanation = str(await bank.app.client.jobs.why(stopped.id))
        assert f"lock account, which job {job.id} keeps" in explanation
        assert "`locks`" in explanation
        assert "functions_stopped" in await bank.problems()
        assert not bank.events
        if needed_by == "dependency":
            await job.cancel()
        else:
            options.clear()
        await world.settle("1d")
        assert await job.status() == ("cancelled" if needed_by == "dependency" else "completed")


@pytest.mark.parametrize("shape", ["first call", "grandchild", "before a step", "clean-up"])
async def test_a_function_that_relies_on_nothing_passes_its_lock_on(bank: Bank, shape: str) -> None:
    @bank.app.task()
    async def middle(ctx: Context) -> None:
        await ctx.sleep("pause", 5)
        await ctx.call("check", bank.check, locks=["account"])

    @bank.app.task(locks=["account"])
    async def parent(ctx: Context) -> None:
        if shape == "grandchild":
            await ctx.call("middle", middle)
        elif shape == "first call":
            for number in range(3):
                await ctx.call(("check", number), bank.check, locks=["account"])
        elif shape == "before a step":
            call = ctx.call("check", bank.check, locks=["account"])
            await asyncio.gather(call, ctx.run("read", asyncio.sleep, 1))
        else:
            await ctx.run("read", bank.read)
            try:
                await ctx.sleep("pause", "1d")
            finally:
                await ctx.call("check", bank.check, locks=["account"])
        await ctx.run("end", bank.note, "end")

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await parent.submit()
        await world.run(2)
        if shape == "clean-up":
            await job.cancel()
        await world.settle("5m")
        check_state(world)
    assert {each.status for each in world.jobs if each.name == "check"} == {"completed"}
    assert bank.events == ([] if shape == "clean-up" else ["end"])


async def test_the_undo_of_a_call_gets_its_callers_lock(bank: Bank) -> None:
    @bank.check.undo(locks=["account"])
    async def uncheck(job: Any) -> None:
        bank.events.append("undone")

    @bank.app.task(locks=["account"])
    async def parent(ctx: Context) -> None:
        await ctx.run("read", bank.read)
        await ctx.call("check", bank.check)
        await ctx.sleep("pause", "1d")

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await parent.submit()
        await world.run(5)
        await job.cancel()
        await world.settle("5m")
    assert bank.events == ["undone"]


async def test_clean_up_lets_an_abandoned_call_finish_under_its_lock(bank: Bank) -> None:
    @bank.app.task(locks=["account"], retry=Retry(base_seconds=60, jitter=False))
    async def charge(ctx: Context) -> None:
        if ctx.attempt == 1:
            raise OSError

    @charge.undo()
    async def refund(job: Any) -> None:
        bank.events.append("refund")

    @bank.app.task(locks=["account"])
    async def parent(ctx: Context) -> None:
        call = asyncio.ensure_future(ctx.call("charge", charge))
        await ctx.event("paid", timeout=10)
        call.cancel()
        await ctx.run("read", bank.read)
        try:
            await ctx.sleep("pause", "1d")
        finally:
            await ctx.run("close", bank.note, "close")

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await parent.submit()
        await world.run(40)
        await job.cancel()
        await world.settle("1h")
    assert sorted(bank.events) == ["close", "refund"]


@pytest.mark.parametrize("wait", ["lock", "result", "workflow"])
async def test_a_plain_child_that_waits_for_the_lock_gets_a_deadlock(bank: Bank, wait: str) -> None:
    flow = bank.app.workflow("flow")

    @flow.task(locks=["account"])
    async def step() -> None: ...

    @bank.app.task(max_retries=0)
    async def child() -> None:
        if wait == "lock":
            async with bank.app.lock("account"):
                pass
        elif wait == "result":
            await (await bank.check.submit(locks=["account"])).result()
        else:
            await (await flow.submit()).wait()

    @bank.app.task(locks=["account"])
    async def parent(ctx: Context) -> None:
        await ctx.run("read", bank.read)
        await ctx.call("child", child)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        await parent.submit()
        await world.settle("5m")
    assert "Deadlock" in {job.error_type for job in world.jobs}


# -- who runs first -------------------------------------------------------------------------------


@pytest.mark.parametrize("guard", ["lock", "key", "lock and calls"])
async def test_an_urgent_job_waits_only_for_the_holder(bank: Bank, guard: str) -> None:
    bank.app.limit("account", concurrency=1)
    needs: Any = {"keys": {"account": "ann"}} if guard == "key" else {"locks": ["account"]}
    errors = [Refused(retry_after=5)]

    async def write() -> None:
        if errors:
            raise errors.pop()

    @bank.app.task(priority="low", **needs)
    async def holder(ctx: Context) -> None:
        await ctx.run("read", bank.read)
        await ctx.run("write", write)
        for number in range(2 * (guard == "lock and calls")):
            await ctx.call(("check", number), bank.check, priority="low")

    async with simulated(bank.app, nodes=1, workers=1) as world:
        await holder.submit()
        await world.run(1)
        await bank.check.submit_many([3] * 400)
        urgent = await bank.check.submit(priority="critical", **needs)
        await urgent.result(timeout=25)
        check_state(world)
        await world.settle()


@pytest.mark.parametrize(("count", "wait"), [(20, None), (100, None), (100, "10m")])
@pytest.mark.parametrize("pause", ["backoff", "call"])
async def test_jobs_that_wait_in_a_lock_block_leave_a_slot_for_the_holder(
    bank: Bank, pause: str, count: int, wait: str | None
) -> None:
    errors = [Refused(retry_after=5)]

    async def write() -> None:
        if errors:
            raise errors.pop()

    @bank.app.task(locks=["account"])
    async def holder(ctx: Context) -> None:
        await ctx.run("read", bank.read)
        await ctx.run("write", write)
        if pause == "call":
            await ctx.call("check", bank.check)

    @bank.app.task(max_retries=0)
    async def waiter(number: int) -> None:
        bank.events.append(number)
        async with bank.app.lock("account", wait=wait):
            bank.events.remove(number)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        await holder.submit()
        await world.run(1)
        await waiter.submit_many(range(count))
        await world.run(3)
        assert min(count, 17) <= len(bank.events) <= 32  # A longer line would cause timeouts.
        await world.run(3 if count == 20 else 10)
        assert [job.status for job in world.jobs].count("completed") > count


# -- what users see -------------------------------------------------------------------------------


async def test_why_and_problems_name_a_holder_that_waits(bank: Bank) -> None:
    @bank.app.task(locks=["account"])
    async def holder(ctx: Context) -> None:
        await ctx.run("read", bank.read)
        await ctx.ask("May I?", bool, timeout="1d")

    async with simulated(bank.app, nodes=1, workers=1) as world:
        job = await holder.submit()
        await world.run(120)
        assert not await bank.problems()
        waiting = await bank.check.submit(locks=["account"])
        await world.run(120)
        explanation = str(await bank.app.client.jobs.why(waiting.id))
        assert f"job {job.id} keeps it" in explanation
        assert "an answer to question" in explanation
        [problem] = await bank.app.client.problems.list()
        assert (problem.kind, problem.subject) == ("lock_retained", "account")
        assert f"quorate why {job.id}" in problem.fix


@pytest.mark.parametrize("lock", ["account", "licence"])
async def test_a_retry_that_keeps_a_step_under_a_lock_needs_a_yes(bank: Bank, lock: str) -> None:
    errors = [OSError()]

    async def write(balance: int) -> None:
        if errors:
            raise errors.pop()
        bank.balance = balance

    @bank.app.task(locks=[lock], max_retries=0)
    async def deposit(ctx: Context) -> None:
        balance = await ctx.run("read", bank.read)
        await ctx.run("write", write, balance + 10)

    async with simulated(bank.app, nodes=1, workers=1) as world:
        client = bank.app.client
        await client.locks.resize("licence", 2)
        failed = await deposit.submit()
        await world.settle()
        await (await deposit.submit()).result()
        if lock == "licence":  # A semaphore excludes nothing.
            await client.jobs.retry(failed.id)
            return
        with pytest.raises(Conflict, match="another job may have changed") as refusal:
            await client.jobs.retry(failed.id)
        preview = refusal.value.preview
        assert [each.marks for each in preview.work] == [["lock_released"], []]
        assert {"from_step": "read"} in [each.options for each in preview.alternatives]
        await client.jobs.retry(failed.id, from_step="read")
        await world.settle()
    assert bank.balance == 20


# -- random programs ------------------------------------------------------------------------------


def random_options(rng: Random) -> dict[str, Any]:
    locks = rng.sample(["a", "b", "c", "d", "licence"], rng.choice([0, 1, 1, 2]))
    return {"locks": locks, "priority": rng.choice(["low", "normal", "high"])}


@pytest.mark.parametrize("seed", first(2, range(60)))
async def test_no_program_of_calls_and_waits_hangs_without_a_stop(bank: Bank, seed: int) -> None:
    @bank.app.task()
    async def work(ctx: Context, number: int, depth: int) -> None:
        rng = Random(number)

        async def act(name: Any, kind: str, child: int, options: dict[str, Any]) -> None:
            if kind == "call" and depth:
                with suppress(JobCancelled, Deadlock):
                    await ctx.call(name, work, child, depth - 1, **options)
            elif kind == "sleep":
                await ctx.sleep(name, 5)
            elif kind == "event":
                await ctx.event(name, "never", timeout=5)
            else:
                await ctx.run(name, asyncio.sleep, 0.5)

        kinds = ["step", "call", "call", "sleep", "event"]
        for turn in range(3):
            plans = [
                (("act", turn, at), rng.choice(kinds), rng.randrange(10**9), random_options(rng))
                for at in range(rng.choice([1, 1, 2]))
            ]
            await asyncio.gather(*(act(*plan) for plan in plans))

    rng = Random(seed)
    async with simulated(bank.app, seed=seed, nodes=1, workers=1) as world:
        client = bank.app.client
        await client.locks.resize("licence", 2)
        for _ in range(4):
            await work.submit(rng.randrange(10**9), 2, **random_options(rng))
        for _ in range(200):
            await world.run(20)
            leader = world.cluster.leader()
            assert leader is not None
            check_state(world)
            tables = leader.raft.state.tables
            if not tables.jobs:
                assert "failed" not in {job.status for job in world.jobs}
                return
            for job_id in [*tables.functions.declarations.diverged]:
                await client.jobs.cancel(str(job_id))
        pytest.fail("jobs are left, and none has stopped")
