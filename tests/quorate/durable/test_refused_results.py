"""A step whose result is refused after its effect stops its job. No undo or handler runs, the step
is not repeated, and the job continues once the code is fixed."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from inspect import formatannotation
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any, TypedDict
from unittest.mock import patch

import pytest
from attempts import Attempts

from quorate import Context, NonRetryable, Scheduler, StepRefused, SyncContext
from quorate.application.durable.open_call import OpenCall
from quorate.deploys.plan import plan_deploy
from quorate.errors import QuorateError, ReplayDiverged
from quorate.testing import eager, run_task, survives_interruptions
from quorate.testing.memory_step_store import MemoryStepStore
from quorate.wire.durable import MoveAnswer
from tests.quorate.durable.shop_releases import Shop, open_shop

ADDRESS = IPv4Address("10.0.0.1")  # Only an annotation restores it.
UNANNOTATED = object()
REFUSED = {
    "inexact": (ADDRESS, UNANNOTATED),
    "inexact for a JSON type": (b"abc", str),
    "misfit": ("seven", int),
    "no JSON": (object(), UNANNOTATED),
    "NaN": (float("nan"), float),
    "too large": ("x" * (5 << 20), str),
    "inexact and too large": ([ADDRESS, "x" * (5 << 20)], UNANNOTATED),
}


def local_class() -> Any:
    @dataclass
    class Ticket:
        seat: int
        price: Decimal

    return Ticket


Ticket = local_class()


class Booking(TypedDict):
    id: str
    at: IPv4Address


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with open_shop() as found:
        yield found


def returning(shop: Shop, value: Any, returns: Any = UNANNOTATED, name: str = "book") -> Any:
    async def step():
        await shop.effect(name)
        return value

    if returns is not UNANNOTATED:
        step.__annotations__["return"] = returns
    return step


def trip(shop: Shop, value: Any, returns: Any = UNANNOTATED) -> Any:
    """Returns a function that compensates in every possible way, and returns what it has booked."""
    book = returning(shop, value, returns)

    async def order(ctx: Context) -> str:
        await shop.step("charge", "refund")
        try:
            booked = await ctx.with_options(undo=lambda _: shop.effect("unbook")).run("book", book)
        except BaseException:
            await shop.step("apologise")
            raise
        finally:
            await shop.step("unlock")
        await shop.wait()
        return repr(booked)

    return order


async def stop_reason(shop: Shop) -> str:
    assert "it has stopped" in await shop.why()
    return (await shop.jobs.get(shop.job.id)).error_message


async def finish(shop: Shop) -> Any:
    """Ends the wait in another attempt, so that the result is replayed once more."""
    await shop.send()
    return await shop.job.result(timeout=60)


@pytest.mark.parametrize("kind", REFUSED)
async def test_a_refused_result_stops_the_job_in_every_attempt(shop: Shop, kind: str) -> None:
    await shop.begin(trip(shop, *REFUSED[kind]))
    reason = await stop_reason(shop)
    assert "'book'" in reason
    await shop.deploy(trip(shop, *REFUSED[kind]))
    job = await shop.jobs.get(shop.job.id)
    assert job.attempt > 1 and await stop_reason(shop) == reason
    assert shop.done == ["charge", "book"]


@pytest.mark.parametrize(
    ("value", "returns", "advice"),
    [
        (ADDRESS, IPv4Address, "`-> IPv4Address`"),
        ([ADDRESS], list[IPv4Address], "`-> list[IPv4Address]`"),
        ((1, ADDRESS), tuple[int, IPv4Address], "`-> tuple[int, IPv4Address]`"),
        ({1: ADDRESS}, dict[int, IPv4Address], "`-> dict[int, IPv4Address]`"),
        (Ticket(7, Decimal(3)), Ticket, "`-> Ticket`"),
        ({"id": "b", "at": ADDRESS}, Booking, "{'id': str, 'at': IPv4Address})`"),
    ],
)
async def test_the_named_annotation_continues_the_job(
    shop: Shop, value: Any, returns: Any, advice: str
) -> None:
    await shop.begin(trip(shop, value))
    assert advice in await stop_reason(shop)
    assert (await shop.check(trip(shop, value))).verdict == "stops"
    assert (await shop.check(trip(shop, value, returns))).verdict == "resumes"
    await shop.deploy(trip(shop, value, returns))
    assert await finish(shop) == repr(value)
    assert shop.done == ["charge", "book", "unlock"]


@pytest.mark.parametrize(
    ("value", "returns", "copy"),
    [
        (ADDRESS, str, "10.0.0.1"),
        ({"n": 1, "at": ADDRESS}, dict[str, int | str], {"n": 1, "at": "10.0.0.1"}),
        (([], [ADDRESS]), list[list[str]], [[], ["10.0.0.1"]]),
    ],
)
async def test_the_annotation_of_the_json_continues_the_job(
    shop: Shop, value: Any, returns: Any, copy: Any
) -> None:
    await shop.begin(trip(shop, value))
    assert f"`-> {formatannotation(returns)}`" in await stop_reason(shop)
    await shop.deploy(trip(shop, value, returns))
    assert await finish(shop) == repr(copy)
    assert shop.done == ["charge", "book", "unlock"]


async def test_the_stop_names_the_part_that_needs_an_annotation(shop: Shop) -> None:
    await shop.begin(trip(shop, (Decimal(3), ADDRESS)))
    reason = await stop_reason(shop)
    assert "at `$[1]` is sent as IPv4Address" in reason
    assert "`-> tuple[Decimal, IPv4Address]`" in reason


async def test_a_job_that_has_stopped_before_the_upgrade_stays_stopped(tmp_path: Path) -> None:
    """Release 0.8.0 has saved only the JSON of its step."""
    keeps_json = property(lambda _: "json", lambda *_: None)
    with patch.object(OpenCall, "keeps", keeps_json):
        async with open_shop(data=tmp_path) as old:
            await old.begin(trip(old, Decimal(3)))
            reason = await stop_reason(old)
    async with open_shop(data=tmp_path) as shop:
        shop.job = shop.site.client.handle(old.job.id)
        await shop.deploy(trip(shop, Decimal(3)))
        assert await stop_reason(shop) == reason
        await shop.deploy(trip(shop, Decimal(3), Decimal))
        assert await finish(shop) == "Decimal('3')"
        assert shop.done == ["unlock"]


async def test_a_stopped_job_that_would_fail_is_an_error_of_the_plan(shop: Shop) -> None:
    def release(returns: Any) -> Any:
        async def order(ctx: Context) -> None:
            str.upper(await ctx.run("book", returning(shop, ADDRESS, returns)))

        return order

    async def severities(returns: Any) -> list[str]:
        plan = await plan_deploy(shop.app(release(returns)), shop.site.client)
        return [each.severity for each in plan.findings if each.id == "function:order"]

    shop.options = {"on_error": "fail"}
    await shop.begin(release(UNANNOTATED))
    assert await severities(UNANNOTATED) == ["info"]
    assert await severities(IPv4Address) == ["error"]
    assert await severities(str) == []


async def test_an_annotation_that_fits_the_saved_result_continues_the_job(shop: Shop) -> None:
    await shop.begin(trip(shop, "seven", int))
    assert "Expected `int`, got `str`" in await stop_reason(shop)
    await shop.deploy(trip(shop, "seven", str))
    assert await finish(shop) == "'seven'"
    assert shop.done == ["charge", "book", "unlock"]


async def test_only_an_operator_accepts_a_changed_result(shop: Shop) -> None:
    value = {"at": ADDRESS}
    returns = dict
    await shop.begin(trip(shop, value))
    await shop.deploy(trip(shop, value, returns))
    assert "--accept-changes" in await shop.why()
    await shop.retry(accept_changes=True)
    await shop.deploy(trip(shop, value, returns))
    assert await finish(shop) == "{'at': '10.0.0.1'}"
    assert shop.done == ["charge", "book", "unlock"]


@pytest.mark.parametrize("kind", ["no JSON", "too large"])
async def test_only_an_operator_repeats_a_step_whose_result_is_lost(shop: Shop, kind: str) -> None:
    await shop.begin(trip(shop, *REFUSED[kind]))
    await shop.deploy(trip(shop, "b-1", str))
    assert "--accept-changes" in await stop_reason(shop)
    assert shop.done == ["charge", "book"]
    await shop.retry(accept_changes=True)
    assert await finish(shop) == "'b-1'"
    assert shop.done == ["charge", "book", "book", "unlock"]
    assert len({*shop.keys["book"]}) == 1


async def test_code_that_needs_no_result_continues_without_a_lost_one(shop: Shop) -> None:
    await shop.begin(trip(shop, object()))
    assert "`-> None`" in await stop_reason(shop)
    await shop.deploy(trip(shop, None, None))
    assert await finish(shop) == "None"
    assert shop.done == ["charge", "book", "unlock"]


async def test_a_cancelled_job_undoes_the_step_once_its_result_is_readable(shop: Shop) -> None:
    undone: list[Any] = []

    def release(returns: Any) -> Any:
        async def order(ctx: Context) -> None:
            book = returning(shop, ADDRESS, returns)
            await ctx.with_options(undo=undone.append).run("book", book)
            await shop.wait()

        return order

    await shop.begin(release(UNANNOTATED))
    await shop.job.cancel()
    await asyncio.sleep(2)
    assert not undone
    await shop.deploy(release(IPv4Address))
    assert (undone, shop.done, await shop.job.status()) == ([ADDRESS], ["book"], "cancelled")


async def test_steps_that_are_running_save_their_results_before_the_stop(shop: Shop) -> None:
    def release(returns: Any) -> Any:
        async def hotel() -> None:
            await shop.effect("hotel")
            await asyncio.sleep(1)

        async def order(ctx: Context) -> None:
            async with asyncio.TaskGroup() as group:
                group.create_task(ctx.run("hotel", hotel))
                for name in "out", "back":
                    group.create_task(ctx.run(name, returning(shop, ADDRESS, returns, name)))

        return order

    await shop.begin(release(UNANNOTATED))
    await stop_reason(shop)
    await shop.deploy(release(IPv4Address))
    assert (sorted(shop.done), await shop.job.status()) == (["back", "hotel", "out"], "completed")


async def test_a_timeout_around_a_step_with_an_undo_starts_no_handler(shop: Shop) -> None:
    async def book():
        await shop.effect("book")
        await asyncio.sleep(1)
        return ADDRESS

    async def order(ctx: Context) -> None:
        try:
            async with asyncio.timeout(0.5):
                await ctx.with_options(undo=lambda _: shop.effect("unbook")).run("book", book)
        except TimeoutError:
            await shop.step("apologise")
            raise

    await shop.begin(order)
    await shop.deploy(order)
    assert "`-> IPv4Address`" in await stop_reason(shop)
    assert shop.done == ["book"]


@pytest.mark.parametrize("value", [ADDRESS, object()], ids=["inexact", "no JSON"])
async def test_a_result_that_arrives_after_a_timeout_is_not_computed_again(value: Any) -> None:
    calls = list[str]()

    def book():
        calls.append("book")
        time.sleep(0.3)
        return value

    async def order(ctx: Context) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.run("book", book), 0.1)
        await ctx.run("book", book)

    job = Attempts(order)
    for _ in range(2):
        _, message = await job.attempt()
        assert message.startswith("ReplayDiverged: The step 'book' has run")
    assert calls == ["book"]


async def test_a_called_job_whose_result_does_not_fit_stops_its_caller(shop: Shop) -> None:
    async def child() -> str:
        shop.done.append("child")
        return "seven"

    async def child_of_caller() -> int:
        raise AssertionError

    declared = Scheduler(name="caller").task(name="child")(child_of_caller)

    async def order(ctx: Context) -> None:
        await shop.step("charge", "refund")
        await ctx.call("child", declared)

    app = shop.app(order)
    app.task(name="child")(child)
    await shop.site.start(app, release="1")
    shop.job = await app.submit("order")
    await asyncio.sleep(3)
    assert "'child' does not match" in await stop_reason(shop)
    assert shop.done == ["charge", "child"]


async def test_a_renamed_step_keeps_its_refusal(shop: Shop) -> None:
    async def renamed(ctx: Context) -> None:
        ctx.renamed("book", "reserve")
        await ctx.run("reserve", returning(shop, "b-1"))

    async def order(ctx: Context) -> None:
        await ctx.run("book", returning(shop, object()))

    await shop.begin(order)
    await shop.deploy(renamed)
    assert "its result is lost" in await stop_reason(shop)
    assert shop.done == ["book"]


@pytest.mark.parametrize("kind", ["inexact", "no JSON"])
async def test_a_worker_that_does_not_know_the_refusal_stops_too(
    shop: Shop, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.begin(trip(shop, *REFUSED[kind]))
    monkeypatch.setattr("quorate.application.durable.step_journal.REFUSED_RESULT", "(unknown)")
    await shop.deploy(trip(shop, *REFUSED[kind]))
    assert "went on to 'book / (refused result)'" in await stop_reason(shop)
    assert shop.done == ["charge", "book"]


async def test_a_step_that_a_retry_repeats_is_not_refused_for_its_old_result(shop: Shop) -> None:
    def release(value: Any, returns: Any, *, fails: bool) -> Any:
        async def order(ctx: Context) -> Any:
            booked = await ctx.run("book", returning(shop, value, returns))
            if fails:
                raise NonRetryable("sold out")
            await shop.wait()
            return booked

        return order

    shop.options = {"max_retries": 0}
    await shop.begin(release(ADDRESS, UNANNOTATED, fails=True))
    await shop.deploy(release(ADDRESS, IPv4Address, fails=True))
    assert await shop.job.status() == "failed"
    await shop.deploy(release("b-1", UNANNOTATED, fails=False))
    await shop.retry(from_step="book")
    assert await finish(shop) == "b-1"


async def test_a_job_fails_if_the_refusal_cannot_be_saved_either() -> None:
    """A stopped job is tried again, and would repeat a step of which there is no record."""

    class FullStore(MemoryStepStore):
        async def send_move(self, move: Any) -> MoveAnswer:
            if move.kind == "completed":
                return MoveAnswer("too_many_steps", "no room")
            return await super().send_move(move)

    async def order(ctx: Context) -> None:
        await ctx.run("book", lambda: 1)

    outcome, message = await Attempts(order, FullStore()).attempt()
    assert outcome == "dead" and "no room" in message


# -- plain functions and the test kit --------------------------------------------------------------


@pytest.mark.parametrize("kind", ["inexact", "misfit", "no JSON"])
async def test_the_kit_reports_the_stop_of_a_plain_function(kind: str) -> None:
    app, done = Scheduler(name="shop"), list[str]()
    value, returns = REFUSED[kind]

    def book():
        done.append("book")
        return value

    if returns is not UNANNOTATED:
        book.__annotations__["return"] = returns

    @app.task()
    def order(ctx: SyncContext) -> None:
        ctx.with_options(undo=lambda _: done.append("refund")).run("charge", lambda: None)
        try:
            ctx.run("book", book)
        except Exception:
            done.append("handler")
        finally:
            ctx.run("unlock", done.append, "unlock")

    for run in run_task, survives_interruptions:
        with pytest.raises(ReplayDiverged, match="'book'"):
            await run(order)
    with eager(app):
        job = await order.submit()
        assert (await job.job()).attempt == 2
        with pytest.raises((QuorateError, AssertionError), match="'book'"):
            await job.result()
    assert done == ["book"] * 3


async def test_a_direct_call_has_no_job_to_stop() -> None:
    @Scheduler(name="shop").task()
    async def order(ctx: Context) -> None:
        await ctx.run("book", lambda: ADDRESS)

    with pytest.raises(StepRefused, match="`-> IPv4Address`"):
        await order(Context(0, 1, "order"))
