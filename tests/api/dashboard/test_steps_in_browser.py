"""Tests the steps of a durable function on its job's page, in a real browser."""

import asyncio
import re
from typing import Any

import pytest
from browser import IN_SHARED_BROWSER, browsing, expect

from quorate import Client, Context, NonRetryable, Scheduler, Worker, current
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]

PLAN = {"text": "<img src=x onerror=alert(1)>"}


@pytest.mark.in_ci
@pytest.mark.counts_work
async def test_steps_appear_as_they_end_and_can_be_rerun() -> None:
    done: list[str] = []

    def plan() -> dict[str, str]:
        done.append("plan")
        return PLAN

    def book() -> None:
        done.append("book")
        if len(done) < 3:
            raise NonRetryable("the ledger is closed")
        assert current().step_key

    async with local_node() as url, Client([url]) as client, browsing(url) as at:
        app = Scheduler(url, name="shop")

        @app.task(max_retries=0)
        async def order(ctx: Context) -> str:
            await ctx.run(("<b>plan</b>", 7), plan)
            await ctx.event("paid", timeout="1h")
            await ctx.run("book", book)
            return "sent"

        async with Worker(app):
            job = await order.submit()
            await at.open(f"#jobs?job={job.id}")
            await at.sees("<b>plan</b> / 7")
            await at.sees("waits for")
            await at.click("Result")
            await at.sees(PLAN["text"])
            await client.events.send("paid", {"by": "ann"})
            await at.page.locator(".steps .status.failed").wait_for()
            await at.page.locator(".steps tr", has_text="paid").get_by_text("Re-run…").click()
            await at.page.locator("dialog .again li", has_text="book").wait_for()
            await at.picture("steps")
            await at.click("Run again")
            await at.closes_dialog()  # Until then, the result is that of the failed run.
            assert await job.result(30) == "sent"
            await at.page.locator(".steps .status.completed", has_text="book").wait_for()
            await at.page.locator(".steps tr", has_text="book").get_by_text("Re-run…").click()
            await at.click("Run again")
            await at.sees("This repair may repeat or skip an effect")
            await at.click("Go ahead")
            await at.sees(f"job {int(job.id) + 1}")
            assert await app.handle(str(int(job.id) + 1)).result(30) == "sent"
        await app.close()
    assert done == ["plan", "book", "book", "book"]


async def test_a_sleep_beside_a_step_is_shown_once_with_its_duration_and_time() -> None:
    async with local_node() as url, browsing(url) as at:
        app = Scheduler(url, name="shop")

        @app.task()
        async def nap(ctx: Context) -> None:
            await asyncio.gather(ctx.sleep("nap", 0.2), ctx.run("work", int))

        async with Worker(app):
            job = await nap.submit()
            await job.result(30)
            sleeps = [each for each in await app.client.jobs.steps(job.id) if each.kind == "sleep"]
            assert [(each.name, each.seconds) for each in sleeps] == [("nap", 0.2)]
            await at.open(f"#jobs?job={job.id}")
            line = at.page.locator(".steps tr", has_text="nap")
            await expect(line).to_contain_text("200 ms")
            await expect(line.locator("time")).to_contain_text(re.compile(r"\d\d:\d\d"))
            await at.picture("sleep")
        await app.close()


async def test_steps_and_waits_form_a_waterfall() -> None:
    async with local_node() as url, browsing(url) as at:
        app = Scheduler(url, name="shop")

        @app.task()
        async def order(ctx: Context) -> None:
            await ctx.run("reserve", asyncio.sleep, 0.2)
            await ctx.sleep("nap", 0.3)
            await ctx.event("paid", timeout="1h")

        async with Worker(app):
            job = await order.submit()
            await at.open(f"#jobs?job={job.id}")
            bars = at.page.locator(".steps .gantt button")
            await expect(bars).to_contain_text(["reserve", "nap", "paid"])
            await expect(bars.nth(1)).to_have_accessible_name(re.compile("waited 300 ms"))
            await expect(bars.last).to_have_accessible_name(re.compile("waiting, started"))
            await app.client.events.send("paid")
            await expect(bars.last).to_have_accessible_name(re.compile("completed"))
            lefts = await bars.locator("i:last-child").evaluate_all(
                "bars => bars.map((bar) => parseFloat(bar.style.left))"
            )
            assert 0 == lefts[0] < lefts[1] < lefts[2]
            await bars.first.click()
            await expect(at.page.locator(".steps tr.chosen")).to_contain_text("reserve")
        await app.close()


@pytest.mark.in_ci
async def test_the_waterfall_omits_the_jobs_delay_and_keeps_a_cancelled_wait() -> None:
    errors = [OSError("the bank is closed")]

    def charge() -> None:
        if errors:
            raise errors.pop()

    async with local_node() as url, browsing(url) as at:
        app = Scheduler(url, name="shop")

        @app.task(max_retries=1)
        async def order(ctx: Context) -> None:
            await ctx.run("charge", charge)
            await ctx.event("paid", timeout="1h")

        async def backdate(route: Any) -> None:
            job = await (await route.fetch()).json()
            await route.fulfill(json={**job, "created_at": "2020-01-01T00:00:00Z"})

        async with Worker(app):
            job = await order.submit()
            await at.page.route(re.compile(rf"/v1/jobs/{job.id}(\?|$)"), backdate)
            await at.open(f"#jobs?job={job.id}")
            await at.sees("waits for")
            bars = at.page.locator(".steps .gantt button")
            await expect(bars.first).to_have_accessible_name(re.compile(r"queued [\d.]+ m?s,"))
            await at.page.unroute_all(behavior="wait")
            await job.cancel()
            wait = bars.filter(has_text="paid")
            await expect(wait).to_have_accessible_name(re.compile("cancelled, started .* waited"))
        await app.close()
