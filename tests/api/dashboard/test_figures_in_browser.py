"""The overview, the queues, the report and a run's charts show what really happened.

All tests share one node, and each has its own names."""

import asyncio
import re
from datetime import datetime, timedelta
from typing import Any

import pytest
from browser import IN_SHARED_BROWSER, expect
from dashboard_desk import Desk

from quorate import Context, RetryLater, Worker

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


@pytest.mark.in_ci
async def test_sleeping_functions_use_no_slots_and_are_no_backlog(desk: Desk) -> None:
    page = desk.at.page
    app = desk.application()

    @app.task(queue=desk.name)
    async def remind(ctx: Context) -> None:
        await ctx.sleep("pause", "3d")

    async with Worker(app, slots=2, grace=0):
        jobs = [await remind.submit() for _ in range(3)]
        await desk.eventually(f"queues/{desk.name}", lambda queue: queue["sleeping"] == 3)
        stats = await desk.get("stats")
        free = stats["slots_total"] - stats["slots_used"]
        await desk.at.open()
        await expect(page.locator(".figure", has_text="Waiting")).to_contain_text(
            f"{stats['sleeping']} sleeping"
        )
        await expect(page.locator(".figure", has_text="Free slots").locator("b")).to_have_text(
            f"{free} of {stats['slots_total']}"
        )
        await desk.at.open("#queues")
        await expect(page.locator("tr", has_text=desk.name)).to_contain_text("3 sleeping")
        for job in jobs:
            await job.cancel()
    await app.close()


@pytest.mark.in_ci
async def test_the_columns_of_the_report_say_what_they_count(desk: Desk) -> None:
    async def with_a_row(route: Any) -> None:
        row = {"name": "send", "completed": 105, "failed": 12, "cancelled": 0, "skipped": 0}
        await route.fulfill(json={"items": [row], "notes": []})

    page = desk.at.page
    await page.route(re.compile(r"/v1/stats/report\?"), with_a_row)
    await desk.at.open("#report")
    for heading in ("Outcomes", "Failures"):
        column = page.locator("th").get_by_role("button", name=heading)
        await expect(column).to_have_attribute("title", re.compile("replayed"))
    median = page.locator("th").get_by_role("button", name="Median elapsed")
    await expect(median).to_have_attribute("title", re.compile("including its sleeps"))
    await page.unroute_all(behavior="wait")


async def test_cancelled_items_are_not_shown_as_failed(desk: Desk) -> None:
    app = desk.application()
    flow = app.workflow(desk.name)

    @flow.task(each=[*range(6)], queue=desk.name)
    async def resize(number: int) -> None:
        if number >= 3:
            await asyncio.Event().wait()

    async with Worker(app, slots=6, grace=0):
        run = await flow.submit()
        path = f"workflows/{run.id}"
        await desk.eventually(path, lambda view: view["steps"][0]["counts"]["completed"] == 3)
        await run.cancel()
        await desk.eventually(path, lambda view: view["status"] == "cancelled")
    await app.close()
    await desk.at.open(f"#workflows?workflow={run.id}")
    await expect(desk.at.page.locator(".step")).to_contain_text("3 of 6 cancelled")


async def test_a_large_fan_out_is_not_drawn_as_work_while_it_is_idle(desk: Desk) -> None:
    app = desk.application()
    flow = app.workflow(desk.name)

    @flow.task(each=[*range(600)], queue=desk.name)
    async def resize(number: int) -> None: ...

    async def end_later(route: Any) -> None:
        view = await (await route.fetch()).json()
        (step,) = view["steps"]
        ended = datetime.fromisoformat(step["finished_at"]) + timedelta(hours=9)
        step["finished_at"] = ended.isoformat()
        await route.fulfill(json=view)

    async with Worker(app):
        run = await flow.submit()
        await run.wait(60)
    await app.close()
    await desk.at.page.route(re.compile(rf"/v1/workflows/{run.id}\?"), end_later)
    await desk.at.open(f"#workflows?workflow={run.id}&view=gantt")
    bar = desk.at.page.locator(".gantt button")
    await expect(bar).to_have_accessible_name(re.compile(r"idle 9 h.*, ran [\d.]+ m?s$"))
    await desk.at.page.unroute_all(behavior="wait")


async def test_the_wait_for_another_attempt_is_not_drawn_as_work(desk: Desk) -> None:
    app = desk.application()
    flow = app.workflow(desk.name)

    @flow.task(queue=desk.name)
    async def poll() -> None:
        raise RetryLater("1h")

    async with Worker(app):
        run = await flow.submit()
        await desk.eventually(f"queues/{desk.name}", lambda queue: queue["retrying"])
        await run.cancel()
    await app.close()
    await desk.at.open(f"#workflows?workflow={run.id}&view=gantt")
    bar = desk.at.page.locator(".gantt button")
    await expect(bar).to_have_accessible_name(re.compile(r"queued .*, ran 0 m?s$"))
