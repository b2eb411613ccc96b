"""Tests that a resumed function takes the same branch, and that a step never runs concurrently with
itself."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from attempts import Attempts

from quorate import Context, Scheduler, SyncContext
from quorate.application.durable.step_journal import StepJournal
from quorate.application.durable.step_store_interface import NullStepStorage
from quorate.testing import run_task, simulated, survives_interruptions
from quorate.testing.memory_step_store import MemoryStepStore
from quorate.testing.simulation.time_and_fault_control import World
from quorate.wire.durable import StepsAnswer, StepView

Limit = Callable[[Awaitable[Any], float], Awaitable[Any]]
AT_ONCE: Any = {"strategy": "fixed", "base_seconds": 0.01}


async def by_timeout(work: Awaitable[Any], seconds: float) -> Any:
    async with asyncio.timeout(seconds):
        return await work


async def by_timeout_around_gather(work: Awaitable[Any], seconds: float) -> Any:
    return await by_timeout(asyncio.gather(work), seconds)


async def by_wait(work: Awaitable[Any], seconds: float) -> Any:
    task = asyncio.ensure_future(work)
    if not (await asyncio.wait([task], timeout=seconds))[0]:
        task.cancel()
        raise TimeoutError


async def by_shield(work: Awaitable[Any], seconds: float) -> Any:
    return await by_timeout(asyncio.shield(work), seconds)


LIMITS = [by_timeout, asyncio.wait_for, by_timeout_around_gather, by_wait, by_shield]


async def redeploy(world: World) -> None:
    for worker in [*world.cluster.workers.values()]:
        world.cluster.kill_worker(worker)
    await world.run("30s")


@pytest.mark.parametrize("limit", LIMITS)
async def test_a_deadline_that_has_passed_stays_passed(limit: Limit) -> None:
    """The replay does not wait for the timer again, although the event has come meanwhile."""
    app, done, replays = Scheduler(name="shop"), list[str](), list[float]()

    @app.task()
    async def order(ctx: Context) -> None:
        began = time.monotonic()
        try:
            await limit(ctx.event("paid", timeout="1d"), 600)
            await ctx.run("ship", done.append, "ship")
        except TimeoutError:
            await ctx.run("refund", done.append, "refund")
        replays.append(time.monotonic() - began)
        await ctx.sleep("rest", "1h")

    async with simulated(app, nodes=1) as world:
        job = await order.submit(timeout="1d")
        await world.run("11m")
        await app.client.events.send("paid")
        await redeploy(world)
        await job.result()
    assert done == ["refund"]
    assert len(replays) > 1 and max(replays[1:]) < 1


async def test_a_call_that_was_cut_off_is_not_made_again() -> None:
    app, began = Scheduler(name="shop"), list[int]()

    @app.task()
    async def slow() -> None:
        began.append(1)
        await asyncio.sleep(100)

    @app.task()
    async def order(ctx: Context) -> str:
        outcome = "too slow"
        with suppress(TimeoutError):
            outcome = await asyncio.wait_for(ctx.call("child", slow), 2)
        await ctx.sleep("rest", "1h")
        return outcome

    async with simulated(app, nodes=1):
        assert await (await order.submit()).result() == "too slow"
    assert began == [1]


async def test_a_timeout_that_fails_the_attempt_lets_the_retry_run_the_step() -> None:
    async def function(ctx: Context) -> int:
        async with asyncio.timeout(0.01 if ctx.attempt == 1 else 60):
            return await ctx.run("fetch", asyncio.sleep, 60 if ctx.attempt == 1 else 0, 7)

    job = Attempts(function)
    assert [await job.attempt(), await job.attempt()] == [
        ("failed", "TimeoutError: TimeoutError"),
        ("done", 7),
    ]


async def test_a_call_goes_on_when_a_deploy_has_removed_its_timeout() -> None:
    async def function(ctx: Context) -> int:
        if ctx.attempt > 1:
            ctx.removed("note")
            return await ctx.run("fetch", asyncio.sleep, 0, 7)
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.run("fetch", asyncio.sleep, 60), 0.01)
        await ctx.run("note", int)
        raise ConnectionError

    job = Attempts(function)
    await job.attempt()
    assert job.store.names == [["fetch", "(timers)"], ["fetch", "(cut off)"], "note"]
    assert await job.attempt() == ("done", 7)


async def test_a_stall_during_a_replay_does_not_expire_a_timeout() -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=0)
    async def order(ctx: Context) -> str:
        async with asyncio.timeout(5):
            await ctx.run("first", int)
            time.sleep(0 if ctx.attempt == 1 else 6)  # noqa: ASYNC251 -- a busy worker
            await ctx.run("second", int)
        await ctx.sleep("rest", "1h")
        return "in time"

    async with simulated(app, nodes=1):
        assert await (await order.submit()).result() == "in time"


@pytest.mark.parametrize("cancels", [True, False])
async def test_a_sleep_that_lost_because_of_a_stall_loses_again(cancels: bool) -> None:
    """The worker counts the sleep from the node's answer, which the stall delays by a second."""
    app, done = Scheduler(name="shop"), list[str]()

    @app.task()
    async def order(ctx: Context) -> None:
        await ctx.run("first", int)
        limit = asyncio.create_task(ctx.sleep("limit", "2s"))
        work = asyncio.create_task(ctx.run("work", asyncio.sleep, 2.3))
        if ctx.attempt == 1:
            asyncio.get_running_loop().call_later(0.0001, time.sleep, 1)
        winners, losers = await asyncio.wait([limit, work], return_when=asyncio.FIRST_COMPLETED)
        for task in losers if cancels else ():
            task.cancel()
        branch = "ship" if work in winners else "refund"
        await ctx.run(branch, done.append, branch)
        await ctx.sleep("rest", "1h")

    async with simulated(app, nodes=1):
        await (await order.submit()).result()
    assert len(done) == 1


@pytest.mark.parametrize("seconds", [0.0002, 0.0006, 0.01])
async def test_a_sleep_precedes_a_step_that_ends_in_the_same_millisecond(seconds: float) -> None:
    """The node rounds the sleep up, so the step may even have the earlier time."""
    journal = StepJournal(store := NullStepStorage())
    now = datetime.now(UTC)
    due = now + timedelta(milliseconds=math.ceil(seconds * 1000))
    step_end = now + timedelta(milliseconds=math.floor(seconds * 1000))
    sleep = StepView("nap", "sleep", "completed", 1, ended_at=due)
    step = StepView("charge", "step", "completed", 2, began=1, ended_at=step_end)
    with patch.object(store, "read", return_value=StepsAnswer([sleep, step])):
        await journal.ready()
    assert journal.place_of(sleep) < journal.place_of(step)


async def test_a_function_with_a_timeout_survives_interruptions() -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def order(ctx: Context) -> str:
        try:
            return await asyncio.wait_for(ctx.run("slow", asyncio.sleep, 60, "shipped"), 0.01)
        except TimeoutError:
            return await ctx.run("refund", str, "refunded")

    assert await survives_interruptions(order) == "refunded"


async def test_a_cancelled_wait_passes_its_event_on() -> None:
    """Temporal's `sleep_for_days`: the sleep ends during a deploy, and then `stop` comes."""
    mails = list[int]()

    async def function(ctx: Context) -> Any:
        for day in range(5):
            await ctx.run(("mail", day), mails.append, day)
            nap = asyncio.create_task(ctx.sleep(("nap", day), "1d"))
            stop = asyncio.create_task(ctx.event(("stop", day), "stop", timeout="30d"))
            done, rest = await asyncio.wait([nap, stop], return_when=asyncio.FIRST_COMPLETED)
            for task in rest:
                task.cancel()
            if stop in done:
                await ctx.sleep("farewell", "1d")
                return [day, [*stop.result()]]
        return None

    job = Attempts(function, MemoryStepStore(idle="leave"))
    assert await job.attempt() is None
    job.store.jump(86_500)
    job.store.send("stop", "please")
    assert await job.result() == [1, ["stop", "please"]]
    assert mails == [0, 1]


@pytest.mark.parametrize("wait", ["sleep", "event", "ask"])
async def test_a_duration_that_is_computed_from_the_clock_survives_a_replay(wait: str) -> None:
    async def function(ctx: Context) -> str:
        left = timedelta(days=1 if ctx.attempt == 1 else -1)
        if wait == "sleep":
            await ctx.sleep("until", left)
        elif wait == "event":
            await ctx.event("until", timeout=left)
        else:
            await ctx.ask("Sure?", bool, timeout=left)
        await ctx.sleep("again", "1d")
        return "done"

    assert await Attempts(function, MemoryStepStore(idle="leave")).result() == "done"


@pytest.mark.parametrize(
    ("arguments", "cure"),
    [
        ({"duration": float("inf")}, "not negative"),
        ({"until": datetime(2030, 1, 1)}, "no time zone"),
        ({"until": "tomorrow"}, "either a duration"),
        ({"duration": 1, "until": datetime(2030, 1, 1, tzinfo=UTC)}, "either a duration"),
    ],
)
async def test_a_new_sleep_refuses_an_invalid_time(arguments: Any, cure: str) -> None:
    job = Attempts(lambda ctx: ctx.sleep("nap", **arguments))
    ended = await job.attempt()
    assert ended is not None and cure in ended[1] and job.store.names == []


async def test_time_and_random_values_are_the_same_in_every_attempt() -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def drawn(ctx: Context) -> list[Any]:
        start, ids = await ctx.now(), [await ctx.uuid(), await ctx.uuid("order")]
        await ctx.sleep("past", until=start - timedelta(days=1))
        await ctx.sleep("future", until=start + timedelta(days=3))
        is_new = await ctx.patched("fee") and await ctx.patched("fee")
        return [
            round((await ctx.now() - start) / timedelta(days=1)),
            [*map(str, ids)],
            await ctx.random(),
            is_new,
        ]

    @app.task()
    def drawn_plainly(ctx: SyncContext) -> list[Any]:
        start, ids = ctx.now(), [ctx.uuid(), ctx.uuid("order")]
        ctx.sleep("future", until=start + timedelta(days=3))
        days = round((ctx.now() - start) / timedelta(days=1))
        return [days, [*map(str, ids)], ctx.random(), ctx.patched("fee")]

    for task in (drawn, drawn_plainly):
        days, ids, chance, is_new = await survives_interruptions(task)
        assert days == 3 and len({*ids}) == 2 and 0 <= chance < 1 and is_new
        assert (await run_task(task, steps={("patched", "fee"): False}))[3] is False


@pytest.mark.parametrize(("attempts_before", "fee"), [(1, True), (2, False)])
async def test_patched_is_false_for_jobs_that_had_passed_it(
    attempts_before: int, fee: bool
) -> None:
    seen = list[bool]()

    async def function(ctx: Context) -> None:
        await ctx.sleep("first", "1d")
        if ctx.attempt > attempts_before:
            seen.append(await ctx.patched("fee"))
        await ctx.event("second", timeout="1d")
        await ctx.sleep("third", "1d")

    await Attempts(function, MemoryStepStore(idle="leave")).result()
    assert len(seen) > 1 and {*seen} == {fee}


# -- a step never runs concurrently with itself ----------------------------------------------------


class Payments:
    def __init__(self) -> None:
        self.log: list[str] = []

    def pay(self) -> str:
        self.log.append("begins")
        try:
            time.sleep(5)
        finally:
            self.log.append("ends")
        return "paid"

    async def pay_async(self) -> str:
        self.log.append("begins")
        await asyncio.sleep(5)
        self.log.append("ends")
        return "paid"


async def test_the_retry_of_a_step_waits_for_its_thread() -> None:
    app, payments = Scheduler(name="shop"), Payments()

    @app.task(retry=AT_ONCE)
    async def order(ctx: Context) -> str:
        return await ctx.with_options(timeout="1s", max_retries=2).run("charge", payments.pay)

    async with simulated(app, nodes=1) as world:
        await order.submit()
        await world.settle()
    assert payments.log == ["begins", "ends"] * 3
    assert [job.error_type for job in world.jobs] == ["TimeoutError"]


@pytest.mark.parametrize("how", ["gather", "gather async", "group", "job timeout"])
async def test_an_attempt_ends_after_its_steps_and_saves_them(how: str) -> None:
    app, payments = Scheduler(name="shop"), Payments()

    async def fail(ctx: Context) -> None:
        await asyncio.sleep(1)
        if ctx.attempt < 3:
            raise RuntimeError("no stock")

    @app.task(retry=AT_ONCE, timeout=4 if how == "job timeout" else 60)
    async def order(ctx: Context) -> str:
        paying = ctx.run("pay", payments.pay_async if "async" in how else payments.pay)
        if how == "job timeout":
            return await paying
        if how != "group":
            return (await asyncio.gather(paying, fail(ctx)))[0]
        async with asyncio.TaskGroup() as group:
            paid = group.create_task(paying)
            group.create_task(fail(ctx))
        return paid.result()

    async with simulated(app, nodes=1):
        assert await (await order.submit()).result() == "paid"
    assert payments.log == ["begins", "ends"]


async def test_a_step_whose_name_is_used_again_waits_for_its_earlier_thread() -> None:
    app, payments = Scheduler(name="shop"), Payments()

    @app.task()
    async def order(ctx: Context) -> list[Any]:
        for turn in range(9):
            with suppress(TimeoutError):
                paid = await asyncio.wait_for(ctx.run("pay", payments.pay), 2)
                await ctx.sleep("rest", "1h")
                return [turn, paid]
        return []

    async with simulated(app, nodes=1):
        assert await (await order.submit()).result() == [2, "paid"]
    assert payments.log == ["begins", "ends"]


async def test_a_function_that_often_sleeps_does_not_silence_its_worker() -> None:
    app, began = Scheduler(name="shop"), list[int]()

    @app.task()
    async def ticks(ctx: Context) -> None:
        for number in range(40):
            await ctx.sleep(("tick", number), "1s")

    @app.task(max_retries=0)
    async def long() -> None:
        began.append(1)
        await asyncio.sleep(25)

    async with simulated(app, nodes=1, workers=1) as world:
        world.cluster.loop.clock.is_steady = lambda: False  # Time must not leap over heartbeats.
        for job in [await ticks.submit(), await long.submit()]:
            await job.result()
    assert began == [1] and [job.attempt for job in world.jobs] == [1, 1]


async def test_stop_iteration_in_a_plain_step_is_an_error() -> None:
    job = Attempts(lambda ctx: ctx.run("first", next, iter(())), max_retries=0)
    assert await job.attempt() == ("dead", "RuntimeError: the task raised StopIteration")


async def test_a_plain_function_may_begin_with_renamed() -> None:
    app = Scheduler(name="shop")

    @app.task(max_retries=0)
    def order(ctx: SyncContext) -> int:
        ctx.renamed("old", "new")
        return ctx.run("new", int)

    async with simulated(app, nodes=1):
        assert await (await order.submit()).result() == 0


async def until_flag(work: Awaitable[Any], seconds: float) -> None:
    """Temporal's `wait_condition`: the timer is not around the call."""
    flag = asyncio.Event()
    listener = asyncio.ensure_future(work)
    listener.add_done_callback(lambda _: flag.set())
    await asyncio.wait_for(flag.wait(), seconds)


async def until_semaphore(work: Awaitable[Any], seconds: float) -> None:
    semaphore = asyncio.Semaphore(0)
    listener = asyncio.ensure_future(work)
    listener.add_done_callback(lambda _: semaphore.release())
    async with asyncio.timeout(seconds):
        await semaphore.acquire()


async def by_as_completed(work: Awaitable[Any], seconds: float) -> None:
    for each in asyncio.as_completed([work], timeout=seconds):
        await each


async def by_call_later(work: Awaitable[Any], seconds: float) -> None:
    task = asyncio.ensure_future(work)
    asyncio.get_running_loop().call_later(seconds, task.cancel)
    try:
        await task
    except asyncio.CancelledError:
        raise TimeoutError from None


async def by_sleep(work: Awaitable[Any], seconds: float) -> None:
    task, nap = asyncio.ensure_future(work), asyncio.create_task(asyncio.sleep(seconds))
    await asyncio.wait([task, nap], return_when=asyncio.FIRST_COMPLETED)
    nap.cancel()
    if not task.done():
        raise TimeoutError


@pytest.mark.parametrize("paid_after", ["20s", "50s"])
@pytest.mark.parametrize(
    "limit", [until_flag, until_semaphore, by_as_completed, by_call_later, by_sleep]
)
async def test_a_timer_that_is_not_around_the_call_decides_the_same_way(
    limit: Limit, paid_after: str
) -> None:
    app, done = Scheduler(name="shop"), list[str]()

    @app.task(max_retries=9)
    async def order(ctx: Context) -> None:
        try:
            await limit(ctx.event("paid", timeout="1d"), 40)
            await ctx.run("ship", done.append, "ship")
        except TimeoutError:
            await ctx.run("refund", done.append, "refund")
        await ctx.sleep("rest", "1h")

    async with simulated(app, nodes=1) as world:
        job = await order.submit(timeout="1d")
        await world.run(paid_after)
        await app.client.events.send("paid")
        await world.run("5s")
        await redeploy(world)
        await job.result()
    assert done == (["ship"] if paid_after == "20s" else ["refund"])


async def test_a_replay_goes_on_after_a_deploy_has_removed_such_a_timer() -> None:
    app, done, has_timer = Scheduler(name="shop"), list[str](), [True]

    @app.task(max_retries=9)
    async def order(ctx: Context) -> None:
        try:
            await until_flag(ctx.event("paid", timeout="1d"), 600 if has_timer else 1e6)
        except TimeoutError:
            await ctx.run("remind", done.append, "remind")
        await ctx.sleep("rest", "1h")
        done.append("end")

    async with simulated(app, nodes=1) as world:
        job = await order.submit(timeout="1d")
        await world.run("11m")
        await app.client.events.send("paid")
        has_timer.clear()
        await redeploy(world)
        await world.run("2h")
        assert await job.status() == "completed"
    assert done == ["remind", "end"]


@pytest.mark.parametrize("limit", [*LIMITS, until_flag, by_as_completed, by_call_later, by_sleep])
async def test_a_timeout_that_the_previous_release_has_saved_stays_expired(limit: Limit) -> None:
    """That release saved the journals. A replay waits again for the timers that it did not know."""

    async def function(ctx: Context) -> str:
        try:
            await limit(ctx.event("paid", timeout="1d"), 600 if limit in LIMITS else 0.1)
        except TimeoutError:
            return f"refund {await ctx.run('refund', int, 1)}"
        return "ship"

    store, journals = (
        MemoryStepStore(idle="stay"),
        Path(__file__).with_name("level_12_timeouts.json"),
    )
    saved = msgspec.json.decode(journals.read_bytes(), type=dict[str, list[StepView]])
    store.ended = saved[limit.__name__]
    store.send("paid")
    assert await Attempts(function, store).attempt() == ("done", "refund 0")
