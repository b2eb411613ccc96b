"""A replay follows its journal before it acts, and stops if it cannot."""

import asyncio
import gc
import random
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any

import pytest

from quorate import Context, NonRetryable, RetryLater, Scheduler, SyncContext, current
from quorate.application.durable.replay_rule import ReplayRule
from quorate.errors import Conflict
from quorate.testing import run_task, simulated


class Order:
    """One simulated job. `done` has the effects of its steps."""

    world: Any
    job: Any

    def __init__(self) -> None:
        self.app, self.done, self.release = Scheduler(name="shop"), list[Any](), 1

    async def effect(self, name: Any, seconds: float = 0.0) -> Any:
        self.done.append(name)
        await asyncio.sleep(seconds)
        return str(name)

    async def step(self, name: Any, seconds: float = 0.0) -> Any:
        return await current().run(name, self.effect, name, seconds)

    async def wait(self, name: Any = "wait") -> None:
        await current().receive(name, timeout="1d")

    @asynccontextmanager
    async def running(self, function: Any, **options: Any) -> AsyncIterator[None]:
        task = self.app.task(name="order", **options)(function)
        async with simulated(self.app, nodes=1, workers=1) as self.world:
            self.job = await task.submit()
            await self.world.run("5m")
            yield
            await self.world.settle("9d")

    async def deploy(self, release: int = 2, *, kills: bool = True) -> None:
        cluster, self.release = self.world.cluster, release
        for worker in [*cluster.workers.values()]:
            if not kills:
                worker.stop()
                await self.world.run("1m")
            cluster.kill_worker(worker)
        await self.world.run("2m")

    async def wake(self) -> None:
        await self.job.send("go")
        await self.world.run("5m")

    async def errors(self) -> str:
        return str(await self.job.job())

    @property
    def status(self) -> str:
        return str(self.world.jobs[-1].status)


@pytest.fixture
def order() -> Order:
    return Order()


# -- cancellation ----------------------------------------------------------------------------------


@pytest.mark.parametrize("end", ["cancel", "deadline"])
async def test_a_cancellation_follows_the_calls_that_a_release_adds(order: Order, end: str) -> None:
    async def function(ctx: Context) -> None:
        if order.release == 2:
            ctx.added("started", "publish", "audit", "pause", "approval")
            await ctx.now("started")
            await ctx.publish("state", "begun")
            await order.step("audit", 10)
            await ctx.sleep("pause", "30d")
            await order.wait("approval")
        try:
            await order.step("charge")
            await order.wait()
            await order.step("ship")
        finally:
            await order.step("refund")
            await ctx.sleep("settle", "2h")
            await order.step("mail")

    async with order.running(function, total_timeout="1h"):
        await order.deploy()
        if end == "cancel":
            await order.job.cancel()
    assert order.done == ["charge", "audit", "refund", "mail"]


@pytest.mark.parametrize("in_thread", [False, True])
async def test_a_cancellation_reaches_branches_that_start_late(
    order: Order, in_thread: bool
) -> None:
    async def branch(number: int) -> None:
        await (slow_io(9 * number) if in_thread else asyncio.sleep(0.3 * number))
        try:
            await order.step(("charge", number))
            await order.wait(number)
        finally:
            await order.step(("refund", number))

    async def function(ctx: Context) -> None:
        await asyncio.gather(*map(branch, range(3)))

    async with order.running(function):
        await order.job.cancel()
    assert sorted(order.done) == [(name, n) for name in ("charge", "refund") for n in range(3)]


@pytest.mark.parametrize("outcome", ["returns", "raises"])
async def test_an_interrupted_attempt_has_no_outcome(order: Order, outcome: str) -> None:
    async def function(ctx: Context) -> str:
        try:
            await order.step("charge")
            await order.step("long", 900)
        except asyncio.CancelledError:
            await asyncio.gather(order.step("refund"), return_exceptions=True)
            if outcome == "raises":
                raise NonRetryable("cancelled") from None
            return "refunded"
        return "shipped"

    async with order.running(function):
        await order.deploy(kills=False)
        assert await order.job.result() == "shipped"
    assert order.done == ["charge", "long", "long"]


async def test_a_closed_generator_runs_its_steps(order: Order) -> None:
    async def leases() -> AsyncGenerator[int]:
        try:
            yield 1
        finally:
            await order.step("release")

    async def function(ctx: Context) -> None:
        async with aclosing(leases()) as items:
            async for _ in items:
                break

    await run_task(order.app.task()(function))
    assert order.done == ["release"]


async def test_a_step_of_an_unclosed_generator_is_reported(
    order: Order, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.clients.one_time_warnings._warned", set())

    async def leases(ctx: Context) -> AsyncGenerator[int]:
        try:
            yield 1
        finally:
            await ctx.run("release", order.effect, "release")

    async def function(ctx: Context) -> None:
        async for _ in leases(ctx):
            await order.wait()

    async with order.running(function):
        assert "aclosing" not in caplog.text  # A suspension loses nothing.
        await order.job.cancel()
        await order.world.run("1m")
        gc.collect()
    assert order.done == [] and "'release' did not run" in caplog.text


async def test_a_cancellation_reports_an_unfinished_refund(order: Order) -> None:
    async def function(ctx: Context) -> None:
        try:
            await order.step("charge")
            if order.release == 1:
                raise ConnectionError
            await order.step("ship")
        except Exception:
            await order.step("refund", 400)
            raise

    async with order.running(function):
        await order.job.cancel()
        await order.deploy()
        assert "'refund' is unfinished" in await order.errors()
    assert (order.done, order.status) == (["charge", "refund"], "failed")


async def test_a_missing_await_fails_before_the_next_step(order: Order) -> None:
    async def function(ctx: Context) -> None:
        later = ctx.run("later", order.effect, "later")
        await order.step("first")
        await later
        ctx.sleep("trial", "14d")  # type: ignore[unused-coroutine]
        with suppress(Exception):
            await order.step("bill")
        await order.step("bill again")

    with pytest.raises(NonRetryable, match=r"ctx.sleep\('trial'.*never awaited"):
        await run_task(order.app.task()(function))
    assert order.done == ["first", "later"]


# -- tasks and timers ------------------------------------------------------------------------------


def slow_io(seconds: float) -> Awaitable[None]:
    return asyncio.to_thread(time.sleep, seconds)


async def test_a_function_stays_while_a_step_or_io_runs_beside_its_wait(order: Order) -> None:
    async def function(ctx: Context) -> None:
        tasks = {asyncio.create_task(each) for each in (order.step("handle", 75), order.wait())}
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        await slow_io(90)
        await order.step("after")
        await asyncio.wait(tasks)

    async with order.running(function, locks=["order"]):
        assert order.done == ["handle", "after"] and await order.job.status() != "running"
    assert order.done == ["handle", "after"]


@pytest.mark.parametrize("library", ["asyncio", "anyio"])
async def test_a_timeout_between_two_polls_stays_expired(order: Order, library: str) -> None:
    anyio = pytest.importorskip(library)

    async def poll() -> None:
        for turn in range(9 if order.release == 1 else 3):
            await order.step(turn, 1.2)
            await asyncio.sleep(4 + random.random() / 10)

    async def function(ctx: Context) -> None:
        try:
            if library == "asyncio":
                async with asyncio.timeout(9.9):
                    await poll()
            else:
                with anyio.fail_after(9.9):
                    await poll()
            await order.step("ship")
        except TimeoutError:
            await order.step("refund")
        await order.wait()

    async with order.running(function):
        await order.deploy()
    assert (order.done, order.status) == ([0, 1, "refund"], "completed")


async def test_a_payment_that_timed_out_at_a_lock_stays_skipped(order: Order) -> None:
    async def pay(lock: asyncio.Lock, number: int) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(lock.acquire(), 2)
            await order.step(number, 3)
            lock.release()

    async def function(ctx: Context) -> None:
        if order.release == 2:
            ctx.added("started")
            await ctx.now("started")
        lock = asyncio.Lock()
        await asyncio.gather(*(pay(lock, number) for number in range(3)))
        await order.wait()

    async with order.running(function):
        await order.deploy()
    assert (order.done, order.status) == ([0], "completed")


@pytest.mark.parametrize("how", ["event", "queue", "future", "timer"])
async def test_waiting_uses_no_retry(order: Order, how: str) -> None:
    async def function(ctx: Context) -> None:
        event, queue, future = asyncio.Event(), asyncio.Queue[int](), asyncio.Future[int]()

        async def listen() -> None:
            await order.wait()
            event.set()
            queue.put_nowait(1)
            future.set_result(1)

        waits: dict[str, Callable[[], Awaitable[Any]]] = {
            "event": event.wait,
            "queue": queue.get,
            "future": lambda: future,
            "timer": lambda: asyncio.sleep(200),
        }
        listener = asyncio.create_task(listen())
        await waits[how]()
        await order.step("go on")
        await listener

    async with order.running(function, timeout=6, max_retries=0):
        assert order.done == (["go on"] if how == "timer" else [])
        await order.wake()
    assert (order.done, order.status) == (["go on"], "completed")
    assert how in ("future", "timer") or order.world.jobs[0].attempt == 2


async def test_a_task_without_a_context_parameter_keeps_its_timeout(order: Order) -> None:
    async def function() -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(order.wait("first"), 100)
        await order.step("remind")
        await order.wait()

    async with order.running(function):
        assert order.done == ["remind"]
    assert (order.done, order.status) == (["remind"], "completed")


async def test_concurrent_branches_keep_their_values_and_order(order: Order) -> None:
    seen, ballast = list[Any](), list[Any]()

    async def pay(number: int) -> Any:
        return number, await current().uuid()

    async def function(ctx: Context) -> None:
        payments = [pay(number) for number in range(12)]
        tasks = [asyncio.create_task(pay(number)) for number in range(12)]
        ballast.append((payments, tasks))  # The replay gets other memory addresses.
        values = [await each for each in asyncio.as_completed(payments)]
        done, _ = await asyncio.wait({*tasks})
        seen.append([*values, done.pop().result(), *(each.result() for each in done)])
        await order.wait()

    async with order.running(function):
        await order.wake()
    assert seen == [seen[0]] * 2


async def test_a_heartbeat_does_not_fill_the_journal(order: Order) -> None:
    async def beat(ctx: Context) -> None:
        while True:
            ctx.log("alive")
            await asyncio.sleep(1)

    async def function(ctx: Context) -> None:
        beating = asyncio.create_task(beat(ctx))
        for number in range(3):
            ctx.progress(number / 3)
            await order.step(number, 10)
        beating.cancel()

    async with order.running(function):
        assert [step.name for step in await order.app.client.jobs.steps(order.job.id)] == [0, 1, 2]


# -- the check -------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_plain", [False, True])
async def test_a_replay_that_takes_another_branch_stops(order: Order, is_plain: bool) -> None:
    setting = ["refund"]

    async def function(ctx: Context) -> None:
        try:
            await order.step(setting[0])
            await order.wait()
        except BaseException:
            await order.step("clean up")

    def plain(ctx: SyncContext) -> None:
        ctx.run(setting[0], order.effect, setting[0])
        ctx.receive("wait", timeout="1d")

    async with order.running(plain if is_plain else function, max_retries=0):
        setting[0] = "ship"
        await order.wake()
        errors = await order.errors()
        assert "would start 'ship'" in errors and "'refund' instead" in errors
        setting[0] = "refund"
    assert (order.done, order.status) == (["refund"], "completed")


async def test_io_may_reorder_the_branches_at_a_semaphore(order: Order) -> None:
    async def send(limit: asyncio.Semaphore, number: int) -> None:
        await slow_io(number if current().attempt == 1 else 3 - number)
        async with limit:
            await order.step(number)
            if current().attempt == 1:
                raise ConnectionError

    async def function(ctx: Context) -> None:
        limit = asyncio.Semaphore(1)
        await asyncio.gather(*(send(limit, number) for number in range(3)))

    async with order.running(function):
        assert await order.job.status() == "completed"
    assert sorted(order.done) == [0, 1, 2]


@pytest.mark.parametrize("seconds", [0, 400])
@pytest.mark.parametrize("releases", [(2, 1, 2), (1, 2, 2), (2, 3, 2)])
async def test_a_job_takes_one_side_of_a_patch(order: Order, releases: Any, seconds: int) -> None:
    """Release 2 adds the patch, and release 3 removes the old side."""

    async def function(ctx: Context) -> None:
        if order.release == 3:
            ctx.removed(("patched", "fee"))
        is_new = await ctx.patched("fee") if order.release == 2 else order.release == 3
        await order.step("new" if is_new else "old", seconds)
        await order.wait()
        await order.step("ship")

    order.release = releases[0]
    async with order.running(function):
        await order.deploy(releases[1])
        await order.wake()
        if releases[1] == 1:
            assert "'patched / fee'" in await order.errors()
            assert "calls ctx.patched() with that name before" in await order.errors()
        elif not seconds:
            assert await order.job.status() == "completed"
        await order.deploy(releases[2])
    assert {*order.done} == {"new" if releases[0] == 2 else "old", "ship"}


# -- undo ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("end", ["cancel", "cancel in step", "crash in step", "fail", "complete"])
async def test_steps_are_undone_in_reverse(order: Order, end: str) -> None:
    errors = [ConnectionError()]

    async def undo(result: str) -> None:
        await order.effect(f"undo {result}")

    async def function(ctx: Context) -> None:
        for name, seconds in (("flight", 0), ("hotel", 400 if "step" in end else 0)):
            await ctx.with_options(undo=undo).run(name, order.effect, name, seconds)
        await order.wait()
        if end == "fail":
            raise NonRetryable("sold out")
        if end == "complete" and errors:
            raise errors.pop()

    async with order.running(function, max_retries=1):
        if end not in ("fail", "complete"):
            await order.job.cancel()
        if end == "crash in step":
            await order.deploy()
            order.done.remove("hotel")  # It runs again, so that there is a result to undo.
    undone = [] if end == "complete" else ["undo hotel", "undo flight"]
    assert order.done == ["flight", "hotel", *undone]
    assert order.status == {"fail": "failed", "complete": "completed"}.get(end, "cancelled")


@pytest.mark.parametrize("is_plain", [False, True])
async def test_undos_continue_after_a_crash_and_a_retry_repeats_their_steps(
    order: Order, is_plain: bool
) -> None:
    async def refund(_: str) -> None:
        await asyncio.sleep(400)
        order.done.append("refund")

    def check() -> None:
        if order.release == 1:
            raise NonRetryable("no stock")

    async def function(ctx: Context) -> None:
        await ctx.with_options(undo=refund).run("charge", order.effect, "charge")
        check()
        await order.step("ship")

    def plain(ctx: SyncContext) -> None:
        ctx.with_options(undo=refund).run("charge", order.effect, "charge")
        check()
        ctx.run("ship", order.effect, "ship")

    async with order.running(plain if is_plain else function):
        await order.deploy()
        await order.world.settle("1d")
        assert order.done == ["charge", "refund"] and "no stock" in await order.errors()
        with pytest.raises(Conflict):
            await order.app.client.jobs.retry(order.job.id)
        await order.app.client.jobs.retry(order.job.id, failed_steps="repeat")
    assert order.done == ["charge", "refund", "charge", "ship"]


async def test_an_undo_that_cannot_take_the_result_is_refused_before_its_step(order: Order) -> None:
    async def function(ctx: Context) -> None:
        await ctx.with_options(undo=lambda: None).run("charge", order.effect, "charge")  # type: ignore[misc, arg-type]

    with pytest.raises(TypeError, match="one argument"):
        await run_task(order.app.task()(function))
    assert order.done == []


async def test_a_job_that_is_cancelled_in_its_last_block_is_undone(
    order: Order,
) -> None:
    async def function(ctx: Context) -> None:
        with ctx.uninterrupted():
            await ctx.with_options(undo=order.effect).run("charge", order.effect, "charge", 400)

    async with order.running(function):
        await order.job.cancel()
    assert (order.status, len(order.done)) == ("cancelled", 2)


# -- replays that end early or differ in their I/O -------------------------------------------------


async def test_a_cancelled_job_does_not_pass_a_wait_that_was_removed(order: Order) -> None:
    async def function(ctx: Context) -> None:
        try:
            await order.step("charge")
            if order.release == 1:
                await order.wait()
            else:
                ctx.removed("wait")
            await order.step("ship")
        except BaseException:
            await order.step("refund")
            raise

    async with order.running(function):
        await order.deploy()
        await order.job.cancel()
    assert (order.done, order.status) == (["charge", "refund"], "cancelled")


@pytest.mark.parametrize("how", ["returns", "plain", "raises", "new release"])
async def test_a_replay_that_ends_early_loses_no_undo(order: Order, how: str) -> None:
    is_broken = False

    def plain(ctx: SyncContext) -> None:
        if not is_broken:
            ctx.with_options(undo=order.effect).run("charge", str, "refund")
            ctx.receive("wait", timeout="1d")

    async def function(ctx: Context) -> None:
        if not is_broken:
            await ctx.with_options(undo=order.effect).run("charge", str, "refund")
            await order.wait()
        elif how == "raises":
            raise ConnectionError

    async with order.running(plain if how == "plain" else function, max_retries=0):
        is_broken = True
        if how == "new release":
            await order.deploy()
        await order.job.cancel()
        await order.world.run("1m")
        assert "'charge'" in await order.errors()
        is_broken = False
    assert (order.done, order.status) == (["refund"], "cancelled")


@pytest.mark.parametrize("recurs", [False, True])
async def test_a_job_does_not_ship_after_an_interrupted_refund(order: Order, recurs: bool) -> None:
    async def function(ctx: Context) -> None:
        try:
            await order.step("charge")
            if recurs or order.release == 1:
                raise ConnectionError
            await order.step("ship")
        except BaseException:
            await order.step("refund", 400)
            raise

    async with order.running(function, on_error="fail"):
        await order.deploy()
        await order.world.settle("1d")
        with pytest.raises(Conflict):
            await order.app.client.jobs.retry(order.job.id)
    assert (order.done, order.status) == (["charge", *["refund"] * (1 + recurs)], "failed")


@pytest.mark.parametrize("pause", [slow_io, asyncio.sleep])
async def test_branches_keep_their_values_if_they_arrive_in_another_order(
    order: Order, pause: Any
) -> None:
    seen = list[Any]()

    async def pay(number: int) -> Any:
        await pause(1 + number if order.release == 1 else 3 - number)
        return await current().uuid()

    async def function(ctx: Context) -> None:
        seen.append([*await asyncio.gather(*map(pay, range(3))), await ctx.uuid()])
        await order.wait()

    async with order.running(function):
        await order.deploy()
    assert seen == [seen[0]] * 2


async def test_a_step_is_undone_although_its_task_group_cancels_it(order: Order) -> None:
    async def function(ctx: Context) -> None:
        undoable = ctx.with_options(undo=lambda _: order.done.append("undo"))
        async with asyncio.TaskGroup() as group:
            group.create_task(undoable.run("car", order.effect, "car", 20))
            await order.step("hotel", 1)
            raise NonRetryable("no room")

    async with order.running(function, max_retries=0):
        assert await order.job.status() == "failed"
    assert sorted(order.done) == ["car", "hotel", "undo"]


@pytest.mark.parametrize("is_woken", [False, True])
async def test_a_refunded_job_is_replayed_only_for_its_undos(
    order: Order, is_woken: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a job whose retry an earlier release has stored can take this undeclared path."""
    monkeypatch.setattr(ReplayRule, "covers_all_releases", False)

    async def check() -> None:
        raise NonRetryable("no stock")

    async def function(ctx: Context) -> None:
        try:
            await order.step("charge")
            if order.release == 2:
                await ctx.run("check", check)
            await ctx.with_options(undo=order.effect).run("reserve", str, "release")
            await asyncio.gather(order.wait(), ctx.sleep("pause", "10m"))
            await order.step("ship")
        except BaseException:
            await order.step("refund")
            await order.step("mail")
            raise

    async with order.running(function):
        await order.deploy()
        await (order.wake() if is_woken else order.world.run("5m"))
        await order.deploy(3)
        await order.world.run("1h")
        assert order.done == ["charge", "refund", "mail", "release"]
        assert await order.job.status() == "failed" and "no stock" in await order.errors()


@pytest.mark.parametrize("first", ["step", "publish", "sleep"])
async def test_a_job_does_not_ship_after_half_of_a_handler(order: Order, first: str) -> None:
    async def function(ctx: Context) -> None:
        try:
            await order.step("charge")
            if order.release == 1:
                raise ConnectionError
            await order.step("ship")
        except ConnectionError:
            if first == "step":
                await ctx.run("note", str, "refunding")
            else:
                await (ctx.sleep("pause", 1) if first == "sleep" else ctx.publish("state", 1))
            await order.step("refund", 400)
            raise

    async with order.running(function, on_error="fail"):
        await order.deploy()
    assert (order.done, order.status) == (["charge", "refund"], "failed")


@pytest.mark.parametrize("pause", [None, slow_io, asyncio.sleep])
async def test_a_cancelled_job_starts_no_step_in_place_of_a_saved_step(
    order: Order, pause: Any
) -> None:
    setting = ["card"]

    async def beat() -> None:
        while pause and setting == ["invoice"]:
            await pause(20)

    async def function(ctx: Context) -> None:
        beating = asyncio.create_task(beat())
        try:
            await order.step(setting[0])
            await order.wait()
        finally:
            beating.cancel()
            await order.step("refund")

    async with order.running(function):
        setting[0] = "invoice"
        await order.job.cancel()
        await order.world.run("5m")
        assert order.done == ["card"]
        assert "would start 'invoice'" in await order.errors()
        setting[0] = "card"
    assert (order.done, order.status) == (["card", "refund"], "cancelled")


@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_cancellation_reaches_saved_work_behind_a_lock(
    order: Order, is_shared: bool
) -> None:
    shared = asyncio.Lock()

    async def pay(lock: asyncio.Lock, number: int) -> None:
        await slow_io(1 + number if current().attempt == 1 else 2 - number)
        async with lock:
            if number and current().attempt == 1:
                raise RetryLater("1h")
            await current().with_options(undo=order.effect).run(number, str, number)

    async def function(ctx: Context) -> None:
        lock = shared if is_shared else asyncio.Lock()
        await asyncio.gather(pay(lock, 0), pay(lock, 1))

    async with order.running(function):
        await order.job.cancel()
        await order.world.run("10m")
        assert await order.job.status() == "cancelled"
    assert (order.done, order.status) == (["1", "0"], "cancelled")


@pytest.mark.parametrize("returns", [False, True])
async def test_skipping_a_step_with_an_undo_stops_the_job(order: Order, returns: bool) -> None:
    setting = ["card"]

    async def function(ctx: Context) -> None:
        if setting == ["card"] or not returns:
            await ctx.with_options(undo=order.effect).run(setting[0], order.effect, setting[0])
            await order.wait()

    async with order.running(function):
        setting[0] = "invoice"
        await order.wake()
        assert await order.job.status() != "completed" and "'card' instead" in await order.errors()
        setting[0] = "card"
    assert (order.done, order.status) == (["card"], "completed")
