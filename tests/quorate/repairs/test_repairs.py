"""Every outcome of a step is saved, every failure runs the undos, and repairs count per step."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from quorate import BeginAgain, Context, NonRetryable, Scheduler, SyncContext, Worker
from quorate.clients.large_payloads import LargePayloads
from quorate.errors import OutcomeUnknown, Unavailable
from quorate.testing import local_node, simulated
from quorate.worker.step_store import WorkerStepStore
from tests.quorate.durable.shop_releases import Shop, open_shop


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        found.options = {"max_retries": 0}
        yield found


# -- keys and retries ------------------------------------------------------------------------------


async def test_a_step_keeps_its_key_unless_it_is_asked_to_repeat(shop: Shop) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        raise TimeoutError

    async def function(ctx: Context) -> None:
        await shop.step("reserve")
        await ctx.run("charge", charge)

    await shop.begin(function)
    for how in ({}, {"failed_steps": "repeat"}, {"from_step": "charge"}, {}):
        await shop.retry(**how)
    old, new = dict.fromkeys(shop.keys["charge"])
    assert shop.keys["charge"] == [old, old, old, new, new]


@pytest.mark.parametrize("is_call", [False, True])
async def test_a_step_after_undone_work_keeps_its_key(is_call: bool) -> None:
    app, keys, orders = Scheduler(name="shop"), list[tuple[int, str]](), count()

    async def create() -> int:
        return next(orders)

    async def delete(outcome: Any) -> None:
        pass

    with_undo, without_undo = app.task(name="first")(create), app.task(name="later")(create)
    with_undo.undo(delete)

    @app.task(max_retries=0)
    async def checkout(ctx: Context) -> None:
        async def charge(order: int) -> None:
            keys.append((order, ctx.step_key))
            raise TimeoutError

        # Only the first order is undone.
        if is_call:
            order = await ctx.call("order", without_undo if keys else with_undo)
        else:
            order = await ctx.with_options(undo=None if keys else delete).run("order", create)
        await ctx.run("charge", charge, order)

    async with simulated(app, nodes=1, workers=1) as world:
        job = await checkout.submit()
        for _ in range(2):
            await world.run("10s")
            await app.client.jobs.retry(job.id, failed_steps="repeat", confirm="yes")
        await world.run("10s")
    (key,) = {key for _, key in keys}
    assert keys == [(0, key), (1, key), (1, key)]


async def test_a_retry_from_a_step_keeps_the_key_of_an_interrupted_step(shop: Shop) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        await asyncio.sleep(99)

    async def function(ctx: Context) -> None:
        await shop.step("pick")
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.run("charge", charge))
            await shop.step("render")
            await ctx.run("mail", divmod, 1, 0)

    await shop.begin(function)
    await shop.retry()
    await shop.retry(from_step="pick")
    first, second, third = shop.keys["charge"]
    assert first == second == third


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.parametrize("is_undone", [False, True])
async def test_a_step_after_repeated_work_keeps_its_key_for_other_arguments(
    shop: Shop, is_undone: bool, is_interrupted: bool
) -> None:
    async def price() -> int:
        await shop.effect("price")
        if not is_undone and len(shop.keys["price"]) == 1:
            raise ConnectionError
        return int(len(shop.keys["price"]) > 1)

    async def charge(amount: int, client: object) -> None:
        await shop.effect("charge")
        await asyncio.sleep(99 if is_interrupted else 0)
        raise TimeoutError

    async def function(ctx: Context) -> None:
        amount, undo = 0, (lambda _: None) if is_undone else None
        with suppress(ConnectionError):
            amount = await ctx.with_options(undo=undo).run("price", price)
        await ctx.run("charge", charge, amount, client=object())

    shop.options["timeout"] = 1
    await shop.begin(function)
    await asyncio.sleep(12)
    for _ in range(2):
        await shop.retry(failed_steps="repeat")
        await asyncio.sleep(12)
    first, *later = shop.keys["charge"]
    assert {*later} == {first}


async def test_a_clone_does_not_use_the_key_of_a_failed_step(shop: Shop) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        raise TimeoutError

    async def function(ctx: Context) -> None:
        await ctx.run("charge", charge)

    await shop.begin(function)
    await shop.retry()
    await shop.jobs.clone(shop.job.id, from_step="charge", confirm="yes")
    await asyncio.sleep(2)
    first, retried, cloned = shop.keys["charge"]
    assert first == retried != cloned


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.parametrize(
    ("step", "has_handler", "is_kept"),
    [("render", False, True), ("render", True, False), ("pick", False, True)],
)
async def test_a_retry_from_a_step_keeps_the_key_of_a_parallel_step(
    shop: Shop, step: str, has_handler: bool, is_kept: bool, is_interrupted: bool
) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        await asyncio.sleep(99 if is_interrupted else 0.1)
        raise TimeoutError

    async def notify() -> None:
        await shop.step("render")
        await asyncio.sleep(0.2)
        raise ConnectionError

    async def function(ctx: Context) -> None:
        await shop.step("pick")
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(ctx.run("charge", charge))
                group.create_task(notify())
        except* OSError:
            if has_handler:
                await shop.step("void")
            raise

    shop.options["on_error"] = "fail"
    await shop.begin(function)
    for _ in range(2):
        await shop.retry(from_step=step)
    assert len(shop.keys["charge"]) == 3
    assert len({*shop.keys["charge"]}) == (1 if is_kept else 3)


async def test_a_dead_letter_is_checked_up_to_its_failure(shop: Shop) -> None:
    async def ship() -> None:
        if await shop.effect("ship") and len(shop.done) == 2:
            raise ConnectionError

    def release(charge: str) -> Any:
        async def function(ctx: Context) -> None:
            await shop.step(charge)
            try:
                await ctx.run("ship", ship)
            except ConnectionError:
                await shop.step("alert")
                raise
            await shop.wait()
            await shop.step("mail")

        return function

    await shop.begin(release("charge"))
    await shop.deploy(release("pay"))
    await shop.site.client.dlq.replay([shop.job.id], failed_steps="repeat", confirm="yes")
    await asyncio.sleep(1)
    assert "would start 'pay'" in await shop.why()
    await shop.deploy(release("charge"))
    await shop.send()
    assert shop.done == ["charge", "ship", "alert", "ship", "mail"]
    assert len({*shop.keys["ship"]}) == 1


async def test_a_step_that_fails_again_leaves_later_steps_checked(shop: Shop) -> None:
    def release(charge: str) -> Any:
        async def function(ctx: Context) -> None:
            with pytest.raises(ZeroDivisionError):
                await ctx.run("optional", divmod, 1, 0)
            await shop.step(charge)
            raise NonRetryable("no stock")

        return function

    await shop.begin(release("charge"))
    await shop.deploy(release("pay"))
    await shop.retry(failed_steps="repeat")
    assert "would start 'pay'" in await shop.why()


async def test_a_retry_may_leave_out_the_handler_of_an_outside_error(shop: Shop) -> None:
    async def function(ctx: Context) -> None:
        try:
            await shop.step("charge")
            if ctx.attempt == 1:
                raise ConnectionError
        except ConnectionError:
            await shop.step("alert")
            await shop.step("mail")
            raise
        await shop.wait()
        await shop.step("ship")

    shop.options["on_error"] = "fail"
    await shop.begin(function)
    await shop.retry(failed_steps="repeat")
    await shop.send()
    assert shop.done == ["charge", "alert", "mail", "ship"]


@pytest.mark.parametrize("how", [{}, {"from_step": "charge / (undo)"}])
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_retry_finishes_the_undos(shop: Shop, how: Any, is_cancelled: bool) -> None:
    async def refund(_: str) -> None:
        await shop.effect("refund")
        if shop.done.count("refund") == 1:
            raise ConnectionError

    async def function(ctx: Context) -> None:
        await shop.step("reserve", "release")
        await ctx.with_options(undo=refund, undo_retries=0).run("charge", shop.effect, "charge")
        await shop.wait()
        raise NonRetryable("no stock")

    await shop.begin(function)
    await (shop.job.cancel() if is_cancelled else shop.send())
    await asyncio.sleep(1)
    await shop.retry(**how)
    assert shop.done == ["reserve", "charge", "refund", "release", "refund"]
    assert len({*shop.keys["refund"]}) == 1 + bool(how)
    view = await shop.job.job()
    assert view.status == "cancelled" if is_cancelled else view.error_message == "no stock"


async def test_an_undo_keeps_trying_for_a_day() -> None:
    app, tries = Scheduler(name="shop"), list[None]()

    async def refund(_: None) -> None:
        tries.append(None)
        raise ConnectionError

    @app.task()
    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=refund).run("charge", asyncio.sleep, 0)
        raise NonRetryable("no stock")

    async with simulated(app, nodes=1, workers=1) as world:
        job = await order.submit()
        await world.run("23h")
        assert "charge / (undo) has failed" in (await app.client.jobs.why(job.id)).explanation
        await world.run("3h")
        assert await job.status() == "failed" and len(tries) == 36


@pytest.mark.parametrize("limit", ["timeout", "total_timeout"])
@pytest.mark.parametrize("hangs_in_step", [True, False])
async def test_an_undo_keeps_trying_after_the_last_timeout(hangs_in_step: bool, limit: str) -> None:
    app, done = Scheduler(name="shop"), list[str]()

    async def refund(_: None) -> None:
        done.append("refund")
        if len(done) < 9:
            raise ConnectionError

    async def release(_: None) -> None:
        done.append("release")

    options: Any = {limit: 5}

    @app.task(max_retries=0, **options)
    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=release).run("reserve", asyncio.sleep, 0)
        await ctx.with_options(undo=refund).run("charge", asyncio.sleep, 0)
        await (ctx.run("ship", asyncio.sleep, 999) if hangs_in_step else asyncio.sleep(999))

    async with simulated(app, nodes=1, workers=1) as world:
        job = await order.submit()
        await world.run("10m")
        view = await job.job()
    assert done == [*["refund"] * 9, "release"]
    error = "timeout" if limit == "timeout" else "deadline"
    assert (view.status, view.error_type) == ("failed", error)
    assert view.attempt < 15


async def test_undos_are_exempt_from_the_limit(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.application.durable.step_runner.STEPS_MAX", 10)
    monkeypatch.setattr("cluster.machine.reducers.durable.step_and_wait_reducers.STEPS_MAX", 10)
    shop.options = {"on_error": "fail"}  # Otherwise the job stops instead of running its undos.

    async def function(ctx: Context) -> None:
        for number in range(9):
            await shop.step(number, f"undo {number}")

    await shop.begin(function)
    assert shop.done == [*range(5), *(f"undo {number}" for number in range(4, -1, -1))]


# -- outcomes --------------------------------------------------------------------------------------


async def test_an_expired_function_cleans_up(shop: Shop) -> None:
    async def function(ctx: Context) -> None:
        try:
            await shop.step("charge", "refund")
            await shop.wait()
            await shop.step("ship")
        finally:
            await shop.step("mail")

    await shop.begin(function, queue_timeout=8)
    await shop.stop()
    await shop.send()
    await asyncio.sleep(20)
    await shop.deploy(function)
    assert (shop.done, (await shop.job.job()).error_type) == (
        ["charge", "mail", "refund"],
        "expired",
    )


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize(
    ("limit", "error"), [("queue_timeout", "expired"), ("total_timeout", "deadline")]
)
async def test_a_limit_does_not_interrupt_a_finally_block(
    shop: Shop, limit: str, error: str, is_plain: bool
) -> None:
    async def function(ctx: Context) -> None:
        try:
            await shop.wait()
        finally:
            await shop.step("release")
            await shop.step("mail")
        await shop.step("ship")

    def plain(ctx: SyncContext) -> None:
        try:
            ctx.receive("go", timeout="1d")
        finally:
            ctx.run("release", shop.effect, "release")
            ctx.run("mail", shop.effect, "mail")
        ctx.run("ship", shop.effect, "ship")

    await shop.begin(plain if is_plain else function, **{limit: 8})
    await shop.stop()
    await shop.send()
    await asyncio.sleep(10)
    await shop.deploy(plain if is_plain else function)
    assert (shop.done, (await shop.job.job()).error_type) == (["release", "mail"], error)


async def test_a_function_whose_workers_keep_dying_runs_its_undos(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(WorkerStepStore, "is_held", lambda *_: True)  # A check counts as progress.
    app, done = Scheduler(name="shop"), list[str]()

    @app.task(max_retries=0)
    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=done.append).run("charge", str, "refund")
        await ctx.run("crash", asyncio.sleep, 200)

    async with simulated(app, nodes=1, workers=1) as world:
        job = await order.submit()
        for _ in range(2):
            await world.run("90s")
            world.kill_worker()
        await world.settle("1h")
        assert (done, (await job.job()).error_type) == (["refund"], "worker_lost")


@pytest.mark.parametrize("retries", [0, 1])
async def test_a_timeout_after_a_saved_step_uses_no_retry(shop: Shop, retries: int) -> None:
    async def function(ctx: Context) -> None:
        await shop.step("charge", "refund")
        try:
            for number in range(6):
                await ctx.run(number, asyncio.sleep, 1.4)
            await shop.step("ship")
            await ctx.run("hangs", asyncio.sleep, 99)
        finally:
            await shop.step("clean up")

    shop.options = {"max_retries": retries, "timeout": 2}
    await shop.begin(function)
    await asyncio.sleep(25)
    view = await shop.job.job()
    assert (view.status, view.error_type, view.failures) == ("failed", "timeout", retries + 1)
    assert shop.done == ["charge", "ship", "clean up", "refund"]


@pytest.mark.parametrize("retries", [0, 1])
async def test_a_saved_decision_is_no_progress(shop: Shop, retries: int) -> None:
    async def function(ctx: Context) -> None:
        for _ in range(100):
            with suppress(TimeoutError):
                await asyncio.wait_for(ctx.run("poll", asyncio.sleep, 99), 0.8)

    shop.options = {"max_retries": retries, "timeout": 2}
    await shop.begin(function)
    await asyncio.sleep(10)
    view = await shop.job.job()
    assert (view.status, view.error_type, view.attempt) == ("failed", "timeout", retries + 1)


async def test_progress_does_not_outlast_the_total_timeout(shop: Shop) -> None:
    async def function(ctx: Context) -> None:
        await shop.step("charge", "refund")
        for number in range(60):
            await ctx.run(number, asyncio.sleep, 0.7)

    shop.options = {"max_retries": 0, "timeout": 2, "total_timeout": 5}
    await shop.begin(function)
    await asyncio.sleep(6)
    assert (shop.done, (await shop.job.job()).error_type) == (["charge", "refund"], "deadline")


async def test_a_job_that_only_the_new_release_has_run_takes_the_patch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("QUORATE_RELEASE", "2")
    app = Scheduler(name="shop")

    @app.task()
    async def order(ctx: Context) -> bool:
        await ctx.run("charge", str)
        await ctx.receive("go", timeout="1d")
        return await ctx.patched("fraud")

    async with simulated(app, nodes=1, workers=1) as world:
        job = await order.submit()
        await world.run("5s")
        world.kill_worker()
        await job.send()
        assert await job.result()


# -- restarts and requests -------------------------------------------------------------------------


async def test_a_task_group_may_begin_again(shop: Shop) -> None:
    async def function(ctx: Context, turn: int = 0) -> None:
        await shop.step("charge", "refund")
        async with asyncio.TaskGroup() as group:
            if not turn:
                group.create_task(shop.wait())
                await ctx.sleep("nap", 0.1)
                raise BeginAgain({"turn": 1})

    await shop.begin(function)
    assert (shop.done, await shop.job.status()) == (["charge"] * 2, "completed")


@pytest.mark.parametrize("has_store", [True, False])
async def test_a_large_payload_for_a_restart(tmp_path: Path, has_store: bool) -> None:
    app = Scheduler(name="shop", large_outputs=tmp_path.as_uri() if has_store else None)
    done = list[str]()

    @app.task()
    async def chat(history: str, ctx: Context) -> int:
        await ctx.with_options(undo=done.append).run("charge", str, "refund")
        if not history:
            raise BeginAgain({"history": "x" * 300_000})
        return len(history)

    async with local_node() as url:
        app.use_nodes(url)
        async with Worker(app):
            view = await (await chat.submit("")).wait(30)
        await app.close()
    assert (view.output, done) == ((300_000, []) if has_store else (None, ["refund"]))
    assert has_store or "BeginAgain was refused" in str(view.error_message)


async def test_a_restart_outlasts_an_outage_of_the_store(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def offload(*_: Any) -> None:
        monkeypatch.undo()
        raise Unavailable("the store does not respond")

    async def function(ctx: Context, turn: int = 0) -> None:
        await shop.step("charge", "refund")
        if not turn:
            if ctx.attempt == 1:
                monkeypatch.setattr(LargePayloads, "offload", offload)
            raise BeginAgain({"turn": 1})

    await shop.begin(function)
    await asyncio.sleep(11)
    assert (shop.done, await shop.job.status()) == (["charge"] * 2, "completed")


async def test_a_request_without_its_reply_names_the_message(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def function(ctx: Context) -> None:
        await shop.wait()

    async def poll(*_: Any) -> None:
        raise Unavailable("no node answered")

    await shop.begin(function)
    monkeypatch.setattr(type(shop.site.client.messages), "_poll", poll)
    with pytest.raises(OutcomeUnknown, match=r"messages.reply\('1', '2'\)") as caught:
        await shop.site.client.messages.request(shop.job.id, 5)
    assert vars(caught.value)["message_id"] == "2"
