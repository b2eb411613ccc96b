"""Tests the versions of a named application in a real browser: a canary, its rollback and a pin."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from browser import IN_SHARED_BROWSER, browsing, expect

from quorate import Client, Scheduler, Worker
from quorate.testing import local_node

pytestmark = [
    pytest.mark.real,
    pytest.mark.needs_program("chromium"),
    *IN_SHARED_BROWSER,
]


@asynccontextmanager
async def shop(url: str, *, is_broken: bool = False) -> AsyncIterator[Scheduler]:
    app = Scheduler(url, name="shop")

    @app.task(max_retries=0)
    async def cleanup() -> None:
        assert not is_broken

    app.cron("0 2 1 1 *", id="yearly")(cleanup)
    try:
        yield app
    finally:
        await app.close()


@pytest.mark.in_ci
async def test_a_canary_is_shown_and_rolled_back_with_a_pin() -> None:
    async with (
        local_node() as url,
        shop(url) as old,
        shop(url, is_broken=True) as new,
        browsing(url) as at,
    ):
        async with Worker(old, release="1.0") as worker:
            await worker.registered.wait()
        async with Worker(new, release="1.1"):
            job = await new.client.submit("cleanup")
            await at.open(f"#apps?job={job.id}")
            await expect(at.page.locator(".timeline")).to_contain_text("(release 1.1)")
            await at.click("Close")
            await at.refreshes_until("100 %")
            first = at.page.get_by_role("row", name="1.0")
            await first.get_by_role("button", name="Pin…").click()
            await at.sees("This version has no workers")
            await at.click("Pin")
            await expect(first).to_contain_text("current pinned")
            await at.click("Unpin…")
            await at.click("Unpin")
            await expect(at.page.get_by_role("row", name="1.1")).to_contain_text("current")

        await at.page.get_by_text("1 declaration").click()
        await at.click("yearly", "link")
        await at.click("Edit…")
        await at.sees("This schedule belongs to the application shop. The next deploy")
        await at.click("Back")
        await at.open("#now")
        deploys = [
            "Deployed shop 1.1",
            "Rolled back to shop 1.0",
            "Deployed shop 1.1",
            "Deployed shop 1.0",
        ]
        await expect(at.page.locator(".marks path")).to_contain_text(deploys)
        plot = await at.page.locator(".chart .tick").first.bounding_box()
        for mark in await at.page.locator(".marks > *").all():
            box = await mark.bounding_box()
            assert box["y"] + box["height"] <= plot["y"]

        await at.open("#alerts")
        await at.click("New alert…")
        await at.fill({"name": "deploys"})
        await at.page.locator("[name=watch]").select_option("stranded")
        await at.page.locator("[name=scope]").select_option("")
        await at.click("Create")
        await at.sees("1 job that no live version can run")


async def test_applications_are_hidden_unless_there_is_one_that_the_key_may_read() -> None:
    async with local_node() as url, shop(url) as app, browsing(url) as at:
        entry = at.page.get_by_role("link", name="Applications")
        await at.open("#queues")
        await at.settles()
        assert await entry.count() == 0
        await app.sync_schedules()
        async with Client(url, key=(await app.client.access.init()).key) as admin:
            viewer = await admin.access.create("ann", "viewer")
            scoped = await admin.access.create("bob", "operator", queues=["default"])
        await at.open("#queues", key=viewer.key)
        await entry.click()
        await at.sees("Failure rate")
        await expect(at.page.get_by_role("button", name="Pin…")).to_be_disabled()
        await at.open(key=scoped.key)
        await at.sees("Needs attention")
        await at.settles()
        assert await entry.count() == 0 and await at.page.get_by_role("alert").count() == 0
