"""A handler cannot hide a mistake in a call of `ctx`, but it can handle a bad value."""

import asyncio
from collections import Counter, defaultdict
from contextlib import suppress
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any

import pytest
from first_drafts import PLACES, outcome, running

from quorate import BeginAgain, Context, NonRetryable, Scheduler, SyncContext, current
from quorate.application.durable.step_store_interface import SuspendTimeouts


async def ended(place: str, function: Any, **options: Any) -> Any:
    async with running(place, lambda app: app.task(name="order", **options)(function)) as app:
        return await outcome(app, await app.submit("order"))


async def wait_in_step(ctx: Context) -> None:
    await ctx.sleep("inner", 1)


MISTAKES: dict[str, tuple[Any, str]] = {
    "repeated name": (lambda ctx: ctx.run("first", str, 2), "StepNameError"),
    "wait in a step": (lambda ctx: ctx.run("outer", wait_in_step, ctx), "StepNameError"),
    "no function": (lambda ctx: ctx.run("mail", None), "NonRetryable"),
    "no task": (lambda ctx: ctx.call("mail", str), "NonRetryable"),
    "no timeout": (lambda ctx: ctx.receive("reply"), "WrongCall"),
    "invalid undo": (lambda ctx: ctx.with_options(undo=lambda: 1), "WrongCall"),
}
BAD_VALUES: dict[str, tuple[Any, str]] = {
    "invalid name": (lambda ctx: ctx.run(("mail", None), str), "StepNameError"),
    "long name": (lambda ctx: ctx.run(("get", "u" * 1200), str), "StepNameError"),
    "long question": (lambda ctx: ctx.confirm("x" * 1200, timeout=1, name="q"), "StepRefused"),
    "invalid topic": (lambda ctx: ctx.receive("reply", topic="", timeout=1), "StepRefused"),
    "endless timeout": (lambda ctx: ctx.event("paid", timeout=None), "StepRefused"),
    "invalid duration": (lambda ctx: ctx.sleep("rest", "soon"), "ValueError"),
    "naive time": (lambda ctx: ctx.sleep("rest", until=datetime(2030, 1, 1)), "WrongCall"),
    "no duration": (lambda ctx: ctx.sleep("rest", None), "WrongCall"),
}
WRONG_CALLS = MISTAKES | BAD_VALUES


@pytest.mark.in_ci
@PLACES
@pytest.mark.parametrize("kind", [*BAD_VALUES, "large payload"])
async def test_a_bad_value_can_be_handled(place: str, kind: str) -> None:
    def declare(app: Scheduler) -> None:
        @app.task
        def store(text: str) -> None: ...

        @app.task(name="order")
        async def order(ctx: Context) -> Any:
            await ctx.run("first", str, 1)
            try:
                if kind == "large payload":
                    await ctx.call("store", store, "x" * 400_000)
                else:
                    await BAD_VALUES[kind][0](ctx)
            except Exception:
                if kind in BAD_VALUES:  # A refusal by the cluster is not saved for a replay.
                    await ctx.sleep("later", 15)
                return await ctx.run("handler", str, "handled")

    async with running(place, declare) as app:
        assert await outcome(app, await app.submit("order")) == "handled"


@pytest.mark.parametrize("kind", ["invalid name", "long question", "repeated name"])
async def test_steps_in_finally_run_after_a_wrong_call(kind: str) -> None:
    call, error_type = WRONG_CALLS[kind]
    done: list[str] = []

    async def order(ctx: Context) -> None:
        await ctx.run("first", str, 1)
        try:
            await call(ctx)
        finally:
            await ctx.run("destroy", done.append, "destroy")

    assert (await ended("node", order), done) == (error_type, ["destroy"])


async def test_a_handler_of_a_bad_value_may_fail_the_job_on_purpose() -> None:
    done: list[str] = []

    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=done.append).run("reserve", str, "release")
        try:
            await ctx.run(("ship", ""), str)
        except Exception as error:
            await ctx.run("refund", done.append, "refund")
            raise NonRetryable("refunded") from error

    assert (await ended("node", order), done) == ("NonRetryable", ["refund", "release"])


@PLACES
async def test_gather_skips_only_the_bad_item(place: str) -> None:
    async def order(ctx: Context) -> list[bool]:
        calls = (ctx.run(("get", url), len, url) for url in ("a", "u" * 1200, "b"))
        return [each == 1 for each in await asyncio.gather(*calls, return_exceptions=True)]

    assert await ended(place, order) == [True, False, True]


async def test_a_declined_charge_is_repeated_before_the_subscription_ends() -> None:
    keys: list[str] = []

    def charge() -> None:
        keys.append(current().step_key)
        if len(keys) < 3:
            raise NonRetryable("declined")

    async def order(ctx: Context) -> str:
        for _ in range(3):
            try:
                await ctx.run("charge", charge)
                return "paid"
            except NonRetryable:
                await ctx.sleep("day", 1)
        return await ctx.run("cancel", str, "cancelled")

    assert (await ended("node", order), len(keys)) == ("paid", 3)


@PLACES
@pytest.mark.parametrize("continues", [False, True])
@pytest.mark.parametrize("kind", MISTAKES)
async def test_a_caught_mistake_fails_the_job(place: str, kind: str, continues: bool) -> None:
    call, error_type = MISTAKES[kind]
    done: list[str] = []

    async def order(ctx: Context) -> None:
        await ctx.run("first", str, 1)
        with suppress(Exception):
            await call(ctx)
        if continues:
            await ctx.sleep("suspended", 15)
            await ctx.run("later", done.append, "later")

    assert await ended(place, order, max_retries=0) == error_type
    assert done == (["later"] if continues else [])


@PLACES
async def test_gather_and_plain_functions_do_not_hide_a_mistake(place: str) -> None:
    async def gathering(ctx: Context) -> None:
        await asyncio.gather(*(ctx.run("mail", str, to) for to in "abc"), return_exceptions=True)

    def looping(ctx: SyncContext) -> None:
        for to in "abc":
            with suppress(ValueError):
                ctx.run("mail", str, to)
        ctx.run("report", str)

    def without_steps(ctx: SyncContext) -> None:
        with suppress(Exception):
            ctx.receive("reply")  # type: ignore[call-arg]

    assert await ended(place, gathering) == "StepNameError"
    assert await ended(place, looping) == "StepNameError"
    assert await ended(place, without_steps) == "WrongCall"


@pytest.mark.in_ci
@pytest.mark.parametrize("kind", [kind for kind in WRONG_CALLS if kind != "wait in a step"])
async def test_a_mistake_starts_no_undo(kind: str) -> None:
    undone: list[str] = []

    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=undone.append).run("first", str, 1)
        await WRONG_CALLS[kind][0](ctx)

    def plain_order(ctx: SyncContext) -> None:
        ctx.with_options(undo=undone.append).run("first", str, 1)
        WRONG_CALLS[kind][0](ctx)

    assert (await ended("node", order), undone) == ("stopped", [])
    assert (await ended("node", plain_order), undone) == ("stopped", [])


@pytest.mark.parametrize("then", ["return", "step", "use"])
async def test_a_missing_await_starts_no_undo(then: str) -> None:
    undone: list[str] = []

    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=undone.append).run("charge", str, 1)
        if then == "use":
            ctx.run("ship", str).upper()  # type: ignore[attr-defined]
        ctx.run("ship", str)  # type: ignore[unused-coroutine]
        if then == "step":
            await ctx.run("mail", undone.append, "mail")

    assert (await ended("node", order), undone) == ("stopped", [])


async def test_a_mistake_in_the_first_call_of_a_child_starts_no_undo_of_its_caller() -> None:
    undone: list[str] = []

    def declare(app: Scheduler) -> None:
        @app.task
        async def ship(ctx: Context) -> None:
            await ctx.event("packed")  # type: ignore[call-arg]

        @app.task(name="order")
        async def order(ctx: Context) -> None:
            await ctx.with_options(undo=undone.append).run("charge", str, 1)
            await ctx.call("ship", ship)

    async with running("node", declare) as app:
        assert (await outcome(app, await app.submit("order")), undone) == ("stopped", [])


@pytest.mark.parametrize("kind", ["invalid name", "no timeout"])
async def test_a_mistake_in_the_first_call_fails_a_job_without_undos(kind: str) -> None:
    call, error_type = WRONG_CALLS[kind]

    async def order(ctx: Context) -> None:
        await asyncio.sleep(1)  # The worker's link is connected by now.
        await call(ctx)

    assert await ended("node", order) == error_type


async def test_on_error_decides_about_a_mistake_and_a_deliberate_failure_still_undoes() -> None:
    undone: list[str] = []

    async def waits(ctx: Context) -> None:
        await ctx.event("paid")  # type: ignore[call-arg]

    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=undone.append).run("charge", str, 1)
        await waits(ctx)

    async def declined(ctx: Context) -> None:
        await ctx.with_options(undo=undone.append).run("charge", str, 2)
        raise NonRetryable("declined")

    assert await ended("node", waits, on_error="stop") == "stopped"
    assert await ended("node", order, on_error="fail") == "WrongCall"
    assert await ended("node", declined) == "NonRetryable"
    assert undone == ["1", "2"]


async def test_a_caught_name_error_starts_no_undo() -> None:
    undone: list[str] = []

    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=undone.append).run("charge", str, 1)
        try:
            await ctx.run("charge", str, 2)
        except Exception as error:
            raise NonRetryable("declined") from error

    assert (await ended("node", order), undone) == ("stopped", [])


@PLACES
async def test_a_duration_that_has_passed_ends_at_once(
    place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The test kit's idle check then comes before the wait's timer, as it may on a busy machine.
    monkeypatch.setattr("quorate.testing.memory_step_store.IDLE", SuspendTimeouts(0.0, 0.0, 0.0))

    async def order(ctx: Context) -> list[Any]:
        left = timedelta(seconds=-5)
        await ctx.sleep("rest", left)
        return [await ctx.receive("bid", timeout=left), await ctx.event("paid", timeout=left)]

    assert await ended(place, order) == [None, None]


@PLACES
@pytest.mark.parametrize("cursor", ["p2", None, {"page": 2}])
async def test_begin_again_takes_a_keyword(place: str, cursor: Any) -> None:
    async def order(ctx: Context, cursor_="start"):  # type: ignore[no-untyped-def]
        if cursor_ == "start":
            raise BeginAgain({"cursor_": cursor})
        return [cursor_]

    assert await ended(place, order) == [cursor]


@PLACES
async def test_a_step_keeps_a_counter_and_a_defaultdict(place: str) -> None:
    def count() -> Any:
        return [Counter([1, 1, 2]), defaultdict(list, a=[Decimal(1)]), defaultdict(int)]

    def annotated() -> Counter[int]:
        return Counter([3])

    async def order(ctx: Context) -> bool:
        counts, groups, totals = await ctx.run("count", count)
        other = await ctx.run("annotated", annotated)
        await ctx.sleep("rest", 15)
        found = [counts.most_common(1), groups["a"], groups["b"], totals["c"], other[3], other[4]]
        return found == [[(1, 2)], [Decimal(1)], [], 0, 1, 0]

    assert await ended(place, order) is True
