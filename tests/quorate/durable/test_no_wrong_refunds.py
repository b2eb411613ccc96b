"""No deploy, rollback or bug runs the undos of a job that has not failed, or loses one."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any
from unittest.mock import patch

import pytest

from quorate import Context, NonRetryable, RetryLater, Scheduler, SyncContext
from quorate.application.durable.step_store_interface import Store, SuspendTimeouts
from quorate.errors import QuorateError, TaskDefinitionError
from quorate.testing import eager
from tests.quorate.durable.shop_releases import Shop, open_shop


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        found.options = {"max_retries": 0}
        yield found


async def is_stopped(shop: Shop) -> bool:
    return "it has stopped" in await shop.why()


def shipping(shop: Shop, *, undo: str | None = "refund", before_wait: Any = None) -> Any:
    async def order(ctx: Context) -> Any:
        await shop.step("charge", undo)
        await shop.step("ship")
        if before_wait is not None and (outcome := await before_wait(ctx)):
            return outcome
        await shop.wait()
        return "done"

    return order


# -- replays that end before their saved work ------------------------------------------------------


async def test_an_added_step_that_fails_stops_the_job_until_it_works(shop: Shop) -> None:
    async def fail() -> None:
        raise KeyError("old jobs lack this field")

    def audit_with(body: Any) -> Any:
        async def audit(ctx: Context) -> None:
            ctx.added("audit")
            await ctx.run("audit", body)

        return shipping(shop, before_wait=audit)

    await shop.begin(shipping(shop))
    await shop.deploy(audit_with(fail))
    assert shop.done == ["charge", "ship"] and await is_stopped(shop)
    await shop.deploy(audit_with(lambda: shop.effect("audit")))
    await shop.send()
    assert await shop.job.result() == "done"
    assert shop.done == ["charge", "ship", "audit"]


async def test_a_saved_error_that_is_no_longer_caught_stops_the_job(shop: Shop) -> None:
    async def fail() -> None:
        raise KeyError("no coupon")

    def catching(caught: type[Exception]) -> Any:
        async def order(ctx: Context) -> None:
            await shop.step("charge", "refund")
            with suppress(caught):
                await ctx.run("coupon", fail)
            await shop.step("ship")
            await shop.wait()

        return order

    await shop.begin(catching(KeyError))
    assert (await shop.check(catching(ValueError))).verdict == "stops"
    await shop.deploy(catching(ValueError))
    assert shop.done == ["charge", "ship"] and await is_stopped(shop)


async def test_a_listener_does_not_excuse_an_early_return(shop: Shop) -> None:
    def returning(is_early: bool) -> Any:
        async def order(ctx: Context) -> None:
            listener = asyncio.create_task(shop.wait("listen", topic="news"))
            await shop.step("look up")
            if not is_early:
                await shop.step("hold")
                await shop.wait()
            listener.cancel()

        return order

    await shop.begin(returning(False))
    await shop.deploy(returning(True))
    assert await is_stopped(shop)


async def test_an_added_approval_may_end_the_job(shop: Shop) -> None:
    async def approve(ctx: Context) -> str | None:
        ctx.added("approval")
        return None if await ctx.confirm("Go on?", timeout="1d", name="approval") else "refused"

    await shop.begin(shipping(shop))
    await shop.deploy(shipping(shop, before_wait=approve))
    (question,) = await shop.site.client.questions.list()
    await shop.site.client.questions.answer(question.id, False)
    assert await shop.job.result(timeout=5) == "refused"
    assert shop.done == ["charge", "ship"]


@pytest.mark.parametrize("skipped", ["a step", "a wait"])
async def test_added_work_excuses_no_other_early_return(shop: Shop, skipped: str) -> None:
    async def order(ctx: Context) -> None:
        ctx.added("check")
        await shop.step("charge", "refund")
        if skipped == "a step":
            await shop.step("check")
        else:
            await shop.step("ship")
            await ctx.run("check", asyncio.sleep, 0)

    await shop.begin(shipping(shop))
    await shop.deploy(order)
    assert await is_stopped(shop)


# -- replays that lack a saved undo ----------------------------------------------------------------


@pytest.mark.parametrize("end", ["cancelled", "failed"])
async def test_a_job_waits_for_the_version_that_has_its_undo(shop: Shop, end: str) -> None:
    def with_undo(undo: str | None) -> Any:
        async def order(ctx: Context) -> None:
            await shop.step("charge", undo)
            try:
                await shop.wait()
                raise NonRetryable("sold out")
            finally:
                await shop.step("release")

        return order

    await shop.begin(with_undo("refund"))
    assert (await shop.check(with_undo(None))).verdict == "stops"
    await shop.deploy(with_undo(None))
    await (shop.job.cancel() if end == "cancelled" else shop.send())
    await asyncio.sleep(2)
    assert shop.done == ["charge"] and await is_stopped(shop)
    await shop.deploy(with_undo("refund"))
    assert (shop.done, await shop.job.status()) == (["charge", "release", "refund"], end)


@pytest.mark.parametrize("how", ["declared", "accepted"])
async def test_an_undo_can_be_given_up(shop: Shop, how: str) -> None:
    async def order(ctx: Context) -> None:
        if how == "declared":
            ctx.removed(("charge", "(undo)"))
        await shipping(shop, undo=None)(ctx)

    await shop.begin(shipping(shop))
    await shop.deploy(order)
    await shop.job.cancel()
    await asyncio.sleep(2)
    if how == "accepted":
        await shop.retry(accept_changes=True)
    assert (shop.done, await shop.job.status()) == (["charge", "ship"], "cancelled")


async def test_a_patch_can_be_retired(shop: Shop) -> None:
    def release(line: str) -> Any:
        async def order(ctx: Context) -> None:
            if line == "removed":
                ctx.removed(("patched", "fraud check"))
            if line != "patched" or await ctx.patched("fraud check"):
                await shop.step("check")
            await shop.wait()

        return order

    await shop.begin(release("patched"))
    await shop.deploy(release("removed"))
    await shop.send()
    assert await shop.job.status() == "completed"
    await shop.begin(release("removed"))
    await shop.deploy(release("gone"))
    await shop.send()
    assert (shop.done, await shop.job.status()) == (["check", "check"], "completed")


# -- numbered calls --------------------------------------------------------------------------------


async def test_a_publish_after_a_wait_takes_no_earlier_record(shop: Shop) -> None:
    def publishing(is_removed: bool) -> Any:
        async def order(ctx: Context) -> None:
            if is_removed:
                ctx.removed(("publish", "status"))
            else:
                await ctx.publish("status", "new")
            await ctx.publish("status", "active")
            await shop.wait()
            await ctx.publish("status", "cancelled")
            await shop.wait("end")

        return order

    await shop.begin(publishing(False))
    await shop.deploy(publishing(True))
    await shop.send()
    await shop.send()
    assert await shop.job.status() == "completed"
    assert await shop.job.state("status") == "cancelled"


@pytest.mark.parametrize("between", ["step", "wait"])
async def test_a_later_value_is_not_that_of_a_removed_call(shop: Shop, between: str) -> None:
    seen: dict[str, set[Any]] = {"first": set(), "second": set()}

    def drawing(is_removed: bool) -> Any:
        async def order(ctx: Context) -> None:
            if is_removed:
                ctx.removed("uuid")
            else:
                seen["first"].add(await ctx.uuid())
            await (shop.step("charge") if between == "step" else shop.wait("first"))
            seen["second"].add(await ctx.uuid())
            await shop.wait()

        return order

    await shop.begin(drawing(False))
    await shop.deploy(drawing(True))
    await shop.send()
    await shop.send() if between == "wait" else None
    assert await shop.job.status() == "completed"
    assert len(seen["second"]) == 1 and seen["second"] != seen["first"]


# -- bugs between steps ----------------------------------------------------------------------------


def failing(shop: Shop, error: BaseException | None, *, is_plain: bool = False) -> Any:
    async def order(ctx: Context) -> None:
        await shop.step("charge", "refund")
        if error is not None:
            raise error
        await shop.step("ship")

    def plain(ctx: SyncContext) -> None:
        ctx.with_options(undo=lambda _: shop.effect("refund")).run("charge", shop.effect, "charge")
        if error is not None:
            raise error
        ctx.run("ship", shop.effect, "ship")

    return plain if is_plain else order


@pytest.mark.parametrize("is_plain", [False, True])
async def test_a_bug_stops_the_function_until_it_is_fixed(shop: Shop, is_plain: bool) -> None:
    await shop.begin(failing(shop, KeyError("typo"), is_plain=is_plain))
    assert shop.done == ["charge"] and "KeyError: 'typo'" in await shop.why()
    assert "raise error" in await log_of(shop)
    await shop.deploy(failing(shop, None, is_plain=is_plain))
    assert (shop.done, await shop.job.status()) == (["charge", "ship"], "completed")


async def log_of(shop: Shop) -> str:
    return repr(await shop.jobs.logs(shop.job.id))


async def problems(shop: Shop) -> list[str]:
    return [each.kind for each in await shop.site.client.problems.list()]


async def test_a_bug_after_a_wait_refunds_nothing_and_is_listed_at_once(shop: Shop) -> None:
    def with_bug(has_bug: bool) -> Any:
        async def order(ctx: Context) -> None:
            await shop.step("charge", "refund")
            await shop.wait()
            if has_bug:
                raise KeyError("typo")
            await shop.step("ship")

        return order

    await shop.begin(with_bug(False))
    await shop.deploy(with_bug(True))
    await shop.send()
    (problem,) = await shop.site.client.problems.list()
    assert problem.kind == "functions_stopped"
    assert f"quorate why {shop.job.id}" in problem.fix
    await asyncio.sleep(45)
    assert "work_stranded" not in await problems(shop)
    await shop.deploy(with_bug(False))
    assert (shop.done, await problems(shop)) == (["charge", "ship"], [])


async def test_an_error_before_the_first_step_fails_the_job(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        await ctx.uuid()
        await ctx.sleep("pause", 1)
        raise KeyError("typo")

    await shop.begin(order)
    assert await shop.job.status() == "failed"


async def test_a_task_can_choose_to_fail_and_undo(shop: Shop) -> None:
    shop.options["on_error"] = "fail"
    await shop.begin(failing(shop, KeyError("typo")))
    assert (shop.done, await shop.job.status()) == (["charge", "refund"], "failed")


@pytest.mark.parametrize("form", ["timeout", "wait_for", "gather", "task group", "finally"])
async def test_the_timeout_of_a_durable_wait_fails_the_job(shop: Shop, form: str) -> None:
    async def order(ctx: Context) -> None:
        await shop.step("charge", "refund")
        if form == "wait_for":
            await asyncio.wait_for(shop.wait(), 1)
        try:
            async with asyncio.timeout(1):
                if form == "gather":
                    await asyncio.gather(shop.wait("a"), shop.wait("b"))
                if form == "task group":
                    async with asyncio.TaskGroup() as group:
                        group.create_task(shop.wait("a"))
                await shop.wait()
        finally:
            if form == "finally":
                await ctx.run("close", int)

    await shop.begin(order)
    assert (shop.done, await shop.job.status()) == (["charge", "refund"], "failed")


async def test_the_timeout_of_other_work_stops_the_function(shop: Shop) -> None:
    async def order(ctx: Context) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(shop.wait(), 0.5)
        await shop.step("charge", "refund")
        await asyncio.wait_for(asyncio.sleep(10), 0.5)

    await shop.begin(order)
    assert shop.done == ["charge"] and await is_stopped(shop)


async def test_a_dead_letter_that_would_raise_again_passes_the_replay_check(shop: Shop) -> None:
    shop.options["on_error"] = "fail"
    await shop.begin(failing(shop, KeyError("typo")))
    del shop.options["on_error"]
    assert (await shop.check(failing(shop, KeyError("typo")))).verdict == "resumes"


async def test_an_operator_continues_a_function_that_a_bug_has_stopped(shop: Shop) -> None:
    settings: dict[str, int] = {}

    async def order(ctx: Context) -> int:
        return settings["limit"]

    shop.options["on_error"] = "stop"  # The function has no step.
    await shop.begin(order)
    assert await is_stopped(shop)
    settings["limit"] = 3
    await shop.retry()
    assert await shop.job.result(timeout=1) == 3


async def test_a_function_that_a_bug_has_stopped_can_be_cancelled(shop: Shop) -> None:
    await shop.begin(failing(shop, KeyError("typo")))
    await shop.job.cancel()
    await asyncio.sleep(2)
    assert (shop.done, await shop.job.status()) == (["charge", "refund"], "cancelled")


async def test_a_step_in_the_handler_of_a_bug_needs_an_operator(shop: Shop) -> None:
    def with_bug(has_bug: bool) -> Any:
        async def order(ctx: Context) -> None:
            await shop.step("charge", "refund")
            try:
                assert not has_bug
            except AssertionError:
                await shop.step("alert")
                raise
            await shop.step("ship")

        return order

    await shop.begin(with_bug(True))
    await shop.deploy(with_bug(False))
    assert shop.done == ["charge", "alert"] and await is_stopped(shop)
    await shop.retry(accept_changes=True)
    assert (shop.done, await shop.job.status()) == (["charge", "alert", "ship"], "completed")


@pytest.mark.parametrize("cause", ["NonRetryable", "non_retryable", "step", "task group"])
async def test_deliberate_failures_still_run_the_undos(shop: Shop, cause: str) -> None:
    async def fail() -> None:
        raise KeyError("no such address")

    async def give_up() -> None:
        raise NonRetryable("sold out")

    async def order(ctx: Context) -> None:
        await shop.step("charge", "refund")
        if cause == "step":
            await ctx.run("ship", fail)
        if cause == "task group":
            async with asyncio.TaskGroup() as group:
                group.create_task(give_up())
        raise LookupError if cause == "non_retryable" else NonRetryable("sold out")

    shop.options["non_retryable"] = LookupError
    await shop.begin(order)
    assert (shop.done, await shop.job.status()) == (["charge", "refund"], "failed")


async def test_the_test_kit_names_the_bug() -> None:
    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=str).run("charge", int)
        raise KeyError("typo")

    app = Scheduler(name="kit")
    task = app.task()(order)
    with eager(app), pytest.raises(QuorateError, match=r"has stopped: .* KeyError: 'typo'"):
        await (await task.submit()).result()


def test_on_error_is_checked() -> None:
    with pytest.raises(TaskDefinitionError, match='on_error must be "fail" or "stop"'):
        Scheduler(name="shop").task(on_error="pause")(lambda: None)  # type: ignore[call-overload]


# -- cancellations in the middle of a step or an undo ----------------------------------------------


async def test_a_begun_step_waits_for_the_version_that_has_its_undo(shop: Shop) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        if len(shop.done) == 1:
            raise RetryLater(60)

    def with_undo(undo: Any) -> Any:
        async def order(ctx: Context) -> None:
            await ctx.with_options(undo=undo).run("charge", charge)

        return order

    refunding = with_undo(lambda _: shop.effect("refund"))
    await shop.begin(refunding)
    await shop.deploy(with_undo(None))
    await shop.job.cancel()
    await asyncio.sleep(2)
    await shop.deploy(refunding)
    await asyncio.sleep(70)
    assert shop.done == ["charge", "charge", "refund"]


async def test_a_retry_ships_no_order_that_was_cancelled_during_its_refund(shop: Shop) -> None:
    async def refund(receipt: Any) -> None:
        await asyncio.sleep(3)
        await shop.effect("refund")
        raise NonRetryable("no answer")

    async def ship() -> None:
        await shop.effect("ship")
        raise NonRetryable("no such address")

    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=refund).run("charge", shop.effect, "charge")
        await ctx.run("ship", ship)

    await shop.begin(order)
    await shop.job.cancel()
    await asyncio.sleep(5)
    await shop.retry(failed_steps="repeat")
    await asyncio.sleep(5)
    assert shop.done == ["charge", "ship", "refund", "refund"]


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize("wait", ["receive", "sleep", "confirm"])
@pytest.mark.parametrize("has_result", [False, True])
async def test_a_cancellation_in_an_added_wait_reaches_the_undo_behind_it(
    shop: Shop, has_result: bool, wait: str, is_resumed: bool
) -> None:
    async def charge() -> None:
        await shop.effect("charge")
        if len(shop.done) == 1 and not has_result:
            raise RetryLater(3)

    async def old(ctx: Context) -> None:
        await ctx.with_options(undo=lambda _: shop.effect("refund")).run("charge", charge)
        await shop.wait()
        await shop.step("ship")

    async def new(ctx: Context) -> None:
        ctx.added("check")
        if wait == "sleep":
            await ctx.sleep("check", "1d")
        elif wait == "confirm":
            await ctx.confirm("Go on?", timeout="1d", name="check")
        else:
            await shop.wait("check", topic="checks")
        await old(ctx)

    await shop.begin(old)
    with patch.object(Store, "suspend_timeouts", SuspendTimeouts(*[0.2 if is_resumed else 99] * 3)):
        await shop.deploy(new)
        await asyncio.sleep(5)
        await shop.job.cancel()
        await asyncio.sleep(5)
    assert (shop.done[-1], await shop.job.status()) == ("refund", "cancelled")
    assert "ship" not in shop.done and len({*shop.keys["charge"]}) == 1


@pytest.mark.parametrize("ahead", ["an undo", "a removed step"])
async def test_a_cancelled_job_starts_no_step_on_its_way_to_work_that_no_code_reaches(
    shop: Shop, ahead: str
) -> None:
    async def slowly(name: str) -> None:
        await shop.effect(name)
        if shop.done.count(name) == 1:
            raise RetryLater(60)

    def release(is_old: bool) -> Any:
        async def order(ctx: Context) -> None:
            charging = ctx.with_options(undo=lambda _: slowly("refund"))
            await charging.run("charge", shop.effect, "charge")
            if not is_old:
                ctx.removed("check")
            elif ahead == "an undo":
                await shop.wait("check")
            else:
                await ctx.run("check", slowly, "check")
            await shop.step("ship")

        return order

    await shop.begin(release(True))
    if ahead == "a removed step":
        await shop.stop()
    await shop.job.cancel()
    await asyncio.sleep(2)
    await shop.deploy(release(False))
    await asyncio.sleep(100)
    assert "ship" not in shop.done
    assert (shop.done[-1], await shop.job.status()) == ("refund", "cancelled")


async def test_a_failed_job_does_not_wait_in_code_that_lacks_its_undo(shop: Shop) -> None:
    def release(undo: str | None, *, fails: bool) -> Any:
        async def order(ctx: Context) -> None:
            await shop.step("charge", undo)
            await shop.wait()
            if fails:
                await ctx.run("check", divmod, 1, 0)
            await ctx.sleep("packing", "1d")

        return order

    await shop.begin(release("refund", fails=False))
    await shop.deploy(release(None, fails=True))
    await shop.send()
    await shop.deploy(release(None, fails=False))
    assert await is_stopped(shop)
    await shop.deploy(release("refund", fails=False))
    assert (shop.done, await shop.job.status()) == (["charge", "refund"], "failed")


async def test_a_plain_function_gets_its_cancellation_again_in_a_replay(shop: Shop) -> None:
    async def refund(receipt: Any) -> None:
        await shop.effect("refund")
        if shop.done.count("refund") == 1:
            raise RetryLater(60)

    def order(ctx: SyncContext) -> None:
        ctx.run("quote", shop.effect, "quote")
        ctx.removed("basket")
        ctx.renamed("pay", "charge")
        ctx.with_options(undo=refund).run("charge", shop.effect, "charge")
        ctx.receive("go", timeout=30)
        ctx.run("ship", shop.effect, "ship")

    await shop.begin(order)
    await shop.job.cancel()
    await asyncio.sleep(100)
    assert shop.done == ["quote", "charge", "refund", "refund"]


async def test_a_job_that_stops_twice_in_a_second_soon_moves_to_a_fix(shop: Shop) -> None:
    await shop.begin(shipping(shop))
    await shop.deploy(shipping(shop, before_wait=lambda ctx: shop.step("undeclared")))
    for _ in range(6):  # Each stop doubles the delay.
        await shop.jobs.retry(shop.job.id)
        await asyncio.sleep(0.3)
    await shop.deploy(shipping(shop))
    await shop.job.send(None)
    await asyncio.sleep(15)
    assert await shop.job.status() == "completed"
