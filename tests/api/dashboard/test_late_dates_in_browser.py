"""The overview and the grid show late dates, and settle them, in a real browser."""

import pytest
from browser import IN_SHARED_BROWSER, browsing, expect
from dashboard_dates import LATE, PARTIAL, STALE, STEPS, fill

from quorate import Client
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


async def test_late_dates_are_shown_and_can_be_settled() -> None:
    async with local_node() as url, Client([url]) as client, browsing(url) as at:
        dates = await fill(client)
        await at.open()
        await at.click(f"pipeline sales: 3 late dates, {dates[STALE]} to {dates[PARTIAL]}", "link")
        await expect(at.page.locator(".durations .late")).to_have_count(3)
        await at.open("#schedules?grid=sales")
        for mark in ("stale", "partial", "accepted"):
            await expect(at.page.locator(f"tbody .cell.{mark}")).to_have_count(len(STEPS))
        await at.sees(f"it was built on {dates[STALE]} of orders")

        await at.click("Run now…")
        await at.sees(f"The run has the date {dates[PARTIAL]}")
        await at.page.locator("dialog [name=interval]").select_option("partial")
        await at.sees("but only a partial interval")
        await at.click("Back")
        await at.closes_dialog()

        reason = at.page.locator(".date-reasons li", has_text=dates[LATE])
        await reason.get_by_role("button", name="Skip…").click()
        await at.click("Skip 1 date")
        await at.closes_dialog()
        await at.click("Rerun stale dates…")
        await at.click("Rerun 2 dates")
        await at.closes_dialog()
        running = (await client.schedules.dates("sales", status="running")).items
        assert [each.date for each in running] == [dates[PARTIAL], dates[STALE]]
        assert len((await client.schedules.dates("sales", status="skipped")).items) == 2
