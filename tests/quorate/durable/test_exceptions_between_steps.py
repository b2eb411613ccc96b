"""An exception between steps fails the job, unless its failure would start an undo."""

import asyncio
from typing import Any
from unittest.mock import patch

import pytest
from first_drafts import FORMS, PLACES, outcome, running

from cluster.services.durable import steps
from quorate import Context, NonRetryable, RetryLater, Scheduler, SyncContext
from quorate.testing import run_task
from tests.quorate.durable.shop_releases import open_shop


class Declined(NonRetryable):
    pass


class OrderFailed(Exception):
    pass


def decline() -> None:
    raise Declined("no funds")


@PLACES
@FORMS
@pytest.mark.parametrize("max_retries", [0, 3])
async def test_a_function_without_undos_fails(place: str, form: str, max_retries: int) -> None:
    fetched: list[int] = []

    def fetch() -> list[str]:
        fetched.append(1)
        return []

    async def load(ctx: Context) -> None:
        if not await ctx.run("fetch", fetch):
            raise ValueError("the feed is empty")

    def plain(ctx: SyncContext) -> None:
        if not ctx.run("fetch", fetch):
            raise ValueError("the feed is empty")

    def declare(app: Scheduler) -> None:
        app.task(name="load", max_retries=max_retries)(plain if form == "plain" else load)

    async with running(place, declare) as app:
        job = await app.submit("load")
        assert await outcome(app, job) == "ValueError"
        assert (await app.client.jobs.get(job.id)).attempt == max_retries + 1
        log = repr(await app.client.jobs.logs(job.id))
    assert log.count("The retry gets the saved results") == min(max_retries, 1)
    assert fetched == [1]


async def test_a_schedule_goes_on_after_a_failed_run() -> None:
    feeds = iter([[], ["a"], ["b"]])
    done: list[str] = []

    def declare(app: Scheduler) -> None:
        @app.task()
        async def alert(job: Any) -> None:
            done.append("alert")

        @app.every("10s", on_failure=alert)
        @app.task()
        async def load(ctx: Context) -> None:
            rows = await ctx.run("fetch", lambda: next(feeds, ["later"]))
            if not rows:
                raise RuntimeError("the feed is empty")
            await ctx.run("store", done.extend, rows)

    async with running("node", declare):
        await asyncio.sleep(35)
    assert done[:3] == ["alert", "a", "b"]


@pytest.mark.in_ci
@PLACES
@FORMS
@pytest.mark.parametrize("how", ["from the error", "from None", "a bug in the handler"])
async def test_a_translated_error_of_a_step_undoes(place: str, form: str, how: str) -> None:
    released: list[int] = []

    def translate(error: Exception) -> None:
        if how == "a bug in the handler":
            raise KeyError("typo")
        raise OrderFailed from (None if how == "from None" else error)

    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=released.append).run("reserve", int, 7)
        try:
            await ctx.run("charge", decline)
        except Declined as error:
            translate(error)

    def plain(ctx: SyncContext) -> None:
        ctx.with_options(undo=released.append).run("reserve", int, 7)
        try:
            ctx.run("charge", decline)
        except Declined as error:
            translate(error)

    function = plain if form == "plain" else order
    async with running(place, lambda app: app.task(name="order")(function)) as app:
        job = await app.submit("order")
        ended = await outcome(app, job)
        attempts = (await app.client.jobs.get(job.id)).attempt
    if how == "a bug in the handler":
        assert (ended, released) == ("stopped", [])
    else:
        assert (ended, released, attempts) == ("OrderFailed", [7], 1)


@pytest.mark.in_ci
@PLACES
@FORMS
@pytest.mark.parametrize("handler", ["raise", "typo", "assert", "raise later"])
async def test_only_a_raise_in_the_handler_translates_without_from(
    place: str, form: str, handler: str
) -> None:
    released: list[int] = []
    reasons = {} if handler == "typo" else {"card": "declined"}

    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=released.append).run("reserve", int, 7)
        try:
            await ctx.run("charge", decline)
        except Declined:
            assert handler != "assert"
            if handler != "raise later":
                raise OrderFailed(reasons["card"])  # noqa: B904
        raise OrderFailed

    def plain(ctx: SyncContext) -> None:
        ctx.with_options(undo=released.append).run("reserve", int, 7)
        try:
            ctx.run("charge", decline)
        except Declined:
            assert handler != "assert"
            if handler != "raise later":
                raise OrderFailed(reasons["card"])  # noqa: B904
        raise OrderFailed

    function = plain if form == "plain" else order
    async with running(place, lambda app: app.task(name="order")(function)) as app:
        ended = await outcome(app, await app.submit("order"))
    assert (ended, released) == (("OrderFailed", [7]) if handler == "raise" else ("stopped", []))


@PLACES
async def test_a_translated_timeout_of_a_wait_undoes(place: str) -> None:
    released: list[int] = []

    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=released.append).run("reserve", int, 7)
        try:
            await asyncio.wait_for(ctx.run("pay", asyncio.sleep, 9), 0.01)
        except TimeoutError as error:
            raise OrderFailed from error

    async with running(place, lambda app: app.task(name="order", max_retries=0)(order)) as app:
        assert await outcome(app, await app.submit("order")) == "OrderFailed"
    assert released == [7]


@PLACES
async def test_a_postponement_from_the_error_of_a_step_is_no_failure(place: str) -> None:
    async def order(ctx: Context) -> str:
        try:
            await ctx.run("charge", decline)
        except Declined as error:
            if ctx.attempt == 1:
                raise RetryLater(1) from error
        return "done"

    async with running(place, lambda app: app.task(name="order")(order)) as app:
        assert await outcome(app, await app.submit("order")) == "done"


def family(undo: str, form: str, refunds: list[Any]) -> Any:
    """`ship` has a bug. It is called by `pack`, which is called by `order`."""

    async def ship(ctx: Context) -> None:
        await ctx.run("label", int)
        raise KeyError("typo")

    def plain(ctx: SyncContext) -> None:
        ctx.run("label", int)
        raise KeyError("typo")

    def declare(app: Scheduler) -> None:
        shipping = app.task(name="ship", max_retries=0)(plain if form == "plain" else ship)

        @app.task()
        async def charge() -> None:
            pass

        @charge.undo
        async def refund(job: Any) -> None:
            refunds.append("call")

        @app.task()
        async def pack(ctx: Context) -> None:
            await ctx.call("ship", shipping)

        @app.task(name="order")
        async def order(ctx: Context) -> None:
            if undo == "step":
                await ctx.with_options(undo=refunds.append).run("charge", int)
            if undo in ("call", "own call"):
                await ctx.call("charge", charge)
            if undo == "own call":
                raise KeyError("typo")
            await ctx.call("pack", pack)

    return declare


@PLACES
@FORMS
@pytest.mark.parametrize("undo", ["none", "step", "call", "own call"])
async def test_a_bug_in_a_called_function_refunds_no_ancestor(
    place: str, form: str, undo: str
) -> None:
    refunds: list[Any] = []
    async with running(place, family(undo, form, refunds)) as app:
        ended = await outcome(app, await app.submit("order"))
    assert (ended, refunds) == ("JobFailed" if undo == "none" else "stopped", [])


@pytest.mark.parametrize("undo", ["none", "step"])
async def test_encrypted_names_hide_no_undo(undo: str) -> None:
    async with running("node", family(undo, "async", []), encryption_key="ab" * 32) as app:
        ended = await outcome(app, await app.submit("order"))
    assert ended == ("JobFailed" if undo == "none" else "stopped")


async def test_a_function_stops_if_its_node_does_not_know_about_undos() -> None:
    with patch.object(steps, "starts_undos", return_value=None):
        async with running("node", family("none", "async", [])) as app:
            assert await outcome(app, await app.submit("order")) == "stopped"


async def test_an_undo_counts_that_the_caller_has_gained_since_the_call() -> None:
    refunds: list[int] = []

    def declare(app: Scheduler) -> None:
        @app.task(max_retries=0)
        async def ship(ctx: Context) -> None:
            await ctx.run("label", asyncio.sleep, 5)
            raise KeyError("typo")

        @app.task(name="order")
        async def order(ctx: Context) -> None:
            shipping = asyncio.create_task(ctx.call("ship", ship))
            await ctx.sleep("pause", 2)
            await ctx.with_options(undo=refunds.append).run("charge", int)
            await shipping

    async with running("node", declare) as app:
        assert (await outcome(app, await app.submit("order")), refunds) == ("stopped", [])


@PLACES
@pytest.mark.parametrize("has_undo", [False, True])
async def test_a_bug_below_a_workflow_undoes_no_step(place: str, has_undo: bool) -> None:
    refunds: list[Any] = []
    flows: list[Any] = []

    def declare(app: Scheduler) -> None:
        family("none", "async", refunds)(app)
        flow = app.workflow("checkout")
        flows.append(flow)

        @flow.task()
        async def pay() -> None:
            pass

        if has_undo:

            @pay.undo
            async def pay_back(job: Any) -> None:
                refunds.append("workflow")

        @flow.task(after=[pay])
        async def deliver(ctx: Context) -> None:
            await ctx.call("pack", app.tasks["pack"])

    async with running(place, declare) as app:
        await flows[0].submit()
        await asyncio.sleep(30)
        failed = await app.client.jobs.list(status="failed")
    assert (bool(failed.items), refunds) == (not has_undo, [])


async def test_run_task_raises_the_exception_itself() -> None:
    async def load(ctx: Context) -> None:
        await ctx.run("fetch", list)
        raise ValueError("the feed is empty")

    with pytest.raises(ValueError, match="the feed is empty"):
        await run_task(Scheduler(name="shop").task()(load))


async def test_a_job_that_awaits_its_retry_passes_the_replay_check() -> None:
    async def load(ctx: Context) -> None:
        await ctx.run("fetch", list)
        raise ValueError("the feed is empty")

    async with open_shop() as shop:
        await shop.begin(load, max_retries=10)
        assert (await shop.check(load)).verdict == "resumes"


async def test_a_stopped_job_without_undos_fails_on_the_default() -> None:
    async def load(ctx: Context) -> None:
        await ctx.run("fetch", list)
        raise ValueError("the feed is empty")

    async with open_shop() as shop:
        shop.options = {"max_retries": 0, "on_error": "stop"}
        await shop.begin(load)
        del shop.options["on_error"]
        assert (await shop.check(load)).detail == "raises ValueError: the feed is empty"
        await shop.deploy(load)
        assert await shop.job.status() == "failed"


@pytest.mark.parametrize("wait", ["confirm", "event", "receive"])
@pytest.mark.parametrize("timeout", ["1d", "3d"])
async def test_another_timeout_passes_the_replay_check(wait: str, timeout: str) -> None:
    def release(timeout: str, name: str = "approval") -> Any:
        async def order(ctx: Context) -> None:
            await ctx.run("quote", int)
            if wait == "confirm":
                await ctx.confirm("Go on?", timeout=timeout, name=name)
            else:
                await getattr(ctx, wait)(name, timeout=timeout)

        return order

    async with open_shop() as shop:
        await shop.begin(release("2d"))
        await asyncio.sleep(60)
        assert (await shop.check(release(timeout))).verdict == "resumes"
        assert (await shop.check(release(timeout, "renamed"))).verdict == "stops"
