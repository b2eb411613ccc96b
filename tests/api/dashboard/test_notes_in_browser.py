"""Tests finding jobs by metadata and cancelling all matches, in a real browser."""

import pytest
from browser import IN_SHARED_BROWSER, browsing, expect

from quorate import Client
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


async def test_jobs_are_found_by_metadata_and_cancelled_together() -> None:
    async with local_node() as url, Client([url]) as client, browsing(url) as at:
        await client.upgrade()
        for order in ("42", "7 a"):
            for n in range(3):
                noted = {"order": order, "part": str(n)}
                await client.submit("bill", n, description=f"Invoice {order}", metadata=noted)
        await at.open("#jobs")
        await at.page.get_by_role("row", name="Invoice 42").first.click()
        await at.click("order=42", "link")
        await at.page.keyboard.press("Escape")
        await at.page.get_by_role("row", name="Invoice 7 a").first.wait_for(state="detached")
        box = at.page.locator("[data-filter]")
        await expect(box).to_have_value("metadata:order=42")
        await box.fill('metadata:"order=7 a" metadata:part=1 description:invoice')
        await box.press("Enter")
        await at.page.get_by_role("row", name="Invoice 42").first.wait_for(state="detached")
        await expect(at.page.get_by_role("row", name="Invoice 7 a")).to_have_count(1)
        await box.fill('metadata:"order=7 a"')
        await box.press("Enter")
        await at.page.get_by_role("row", name="Invoice 7 a").nth(2).wait_for()
        await at.page.get_by_label("Select all on this page").click()
        await at.click("Cancel 3")
        await at.click("Cancel 3 jobs")
        await at.page.locator("dialog[open]").wait_for(state="detached")
        page = await client.jobs.list(status="cancelled")
        assert {(job.metadata or {})["order"] for job in page.items} == {"7 a"}
        assert len(page.items) == 3
