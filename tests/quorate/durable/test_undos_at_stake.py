"""A bug refunds nobody who awaits its job, and delays no undo that is due already."""

import asyncio
import itertools
from typing import Any

import pytest
from first_drafts import PLACES, outcome, running

from quorate import Context, EndedJob, NonRetryable, Scheduler


async def typo(ctx: Context) -> None:
    await ctx.run("label", asyncio.sleep, 3)
    raise KeyError("typo")


def shop(how: str, refunds: list[Any], *, has_undo: bool = True) -> Any:
    def declare(app: Scheduler) -> None:
        ship = app.task(name="ship", max_retries=0)(typo)
        flow = app.workflow("shipping")
        flow.add(ship)

        async def submit_and_wait() -> None:
            await (await ship.submit(key="parcel")).result()

        async def request() -> None:
            await app.messages.request(ship.job(key="parcel"), 1)

        @app.task()
        async def relay() -> None:
            await submit_and_wait()

        @app.task(name="order", max_retries=0)
        async def order(ctx: Context) -> None:
            await ctx.with_options(undo=refunds.append if has_undo else None).run("charge", int)
            if how == "workflow":
                await ctx.run("shipped", (await ctx.submit("ship", flow)).result)
            elif how == "step":
                await ctx.run("ship", submit_and_wait)
            elif how == "request":
                await ctx.run("ship", request)
            else:
                job = await ctx.submit("ship", relay if how == "relay" else ship)
                if how in ("later", "never"):
                    await ctx.sleep("pause", 20)
                if how != "never":
                    await job.result()

    return declare


@pytest.mark.in_ci
@pytest.mark.parametrize("how", ["workflow", "job", "later", "step", "request", "relay"])
async def test_a_bug_in_submitted_work_refunds_nobody(how: str) -> None:
    refunds: list[Any] = []
    async with running("node", shop(how, refunds)) as app:
        assert (await outcome(app, await app.submit("order")), refunds) == ("stopped", [])


@pytest.mark.parametrize("how", ["workflow", "job", "step"])
async def test_the_kit_refunds_nobody_either(how: str) -> None:
    refunds: list[Any] = []
    async with running("kit", shop(how, refunds)) as app:
        assert (await outcome(app, await app.submit("order")), refunds) == ("stopped", [])


@pytest.mark.parametrize("how", ["step", "request"])
async def test_a_bug_in_the_job_of_another_submitter_refunds_nobody(how: str) -> None:
    refunds: list[Any] = []
    async with running("node", shop(how, refunds)) as app:
        await app.tasks["ship"].submit(key="parcel")
        assert (await outcome(app, await app.submit("order")), refunds) == ("stopped", [])


@PLACES
@pytest.mark.parametrize("how", ["workflow", "job"])
async def test_submitted_work_fails_if_its_submitter_has_no_undo(place: str, how: str) -> None:
    async with running(place, shop(how, [], has_undo=False)) as app:
        assert await outcome(app, await app.submit("order")) in ("JobFailed", "WorkflowFailed")


async def test_submitted_work_fails_once_its_submitter_has_ended() -> None:
    async with running("node", shop("never", [])) as app:
        assert await outcome(app, await app.submit("order")) is None
        await asyncio.sleep(60)
        (failed,) = (await app.client.jobs.list(status="failed")).items
    assert failed.error_type == "KeyError"


@PLACES
@pytest.mark.parametrize(
    ("last", "has_failed"), [("handler", True), ("teardown", True), ("teardown", False)]
)
async def test_a_bug_after_a_failure_delays_no_undo(
    place: str, last: str, has_failed: bool
) -> None:
    refunds: list[Any] = []
    flows: list[Any] = []

    def declare(app: Scheduler) -> None:
        flow = app.workflow("checkout")
        flows.append(flow)

        @flow.task()
        async def charge() -> None: ...

        @charge.undo
        async def refund(job: Any) -> None:
            refunds.append("refund")

        @flow.task(after=charge)
        async def ship() -> None:
            if has_failed:
                raise NonRetryable("out of stock")

        if last == "handler":
            flow.on_failure(typo)
        else:
            flow.task(after=ship, teardown_of=charge)(typo)

    async with running(place, declare):
        await flows[0].submit()
        if place == "node":
            await asyncio.sleep(60)
    assert refunds == ["refund"] * has_failed


async def test_a_bug_in_a_call_of_the_clean_up_delays_no_undo() -> None:
    refunds: list[Any] = []

    def declare(app: Scheduler) -> None:
        notify = app.task(name="notify", max_retries=0)(typo)

        @app.task(name="order")
        async def order(ctx: Context) -> None:
            await ctx.with_options(undo=refunds.append).run("charge", int)
            try:
                await ctx.sleep("cooling off", "1d")
            finally:
                await ctx.call("notify", notify)

    async with running("node", declare) as app:
        job = await app.submit("order")
        await asyncio.sleep(5)
        await job.cancel()
        await asyncio.sleep(30)
    assert refunds == [0]


async def test_a_timeout_around_a_polling_loop_fails_the_job() -> None:
    """Each attempt completes a further step before the same error."""
    refunds: list[int] = []

    def declare(app: Scheduler) -> None:
        @app.task(name="order", max_retries=2)
        async def order(ctx: Context) -> None:
            await ctx.with_options(undo=refunds.append).run("charge", int)
            async with asyncio.timeout(3):
                for number in itertools.count():
                    await ctx.run(("status", number), str)
                    await ctx.sleep(("wait", number), 1)

    async with running("node", declare) as app:
        job = await (await app.submit("order")).wait(60)
    assert (job.error_type, refunds) == ("TimeoutError", [0])


@pytest.mark.parametrize("remedy", ["nothing", "stop", "step"])
async def test_errors_between_steps_add_up_over_the_life_of_a_job(remedy: str) -> None:
    outages = {0, 1, 2}

    async def notify(month: int) -> None:
        if month in outages:
            outages.remove(month)
            raise ConnectionError

    def declare(app: Scheduler) -> None:
        options: dict[str, Any] = {"on_error": "stop"} if remedy == "stop" else {}

        @app.task(name="subscription", max_retries=1, **options)
        async def subscription(ctx: Context) -> None:
            for month in range(3):
                await ctx.run(("bill", month), int)
                if remedy == "step":
                    await ctx.run(("notify", month), notify, month)
                else:
                    await notify(month)

    async with running("node", declare) as app:
        job = await app.submit("subscription")
        await job.wait("1h")
        assert await job.status() == ("failed" if remedy == "nothing" else "completed")


async def test_a_handler_learns_that_the_timeout_has_ended_a_wait() -> None:
    error_types: list[str | None] = []
    flows: list[Any] = []

    def declare(app: Scheduler) -> None:
        flow = app.workflow("checkout")
        flows.append(flow)
        flow.wait("cooling-off", "2h")

        @flow.on_failure
        async def tell(failures: dict[str, EndedJob]) -> None:
            error_types.extend(each.error_type for each in failures.values())

    async with running("node", declare):
        await flows[0].submit(timeout=5)
        await asyncio.sleep(10)
    assert error_types == ["deadline"]
