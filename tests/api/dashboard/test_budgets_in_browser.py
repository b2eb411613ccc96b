"""The dashboard shows what is left of a budget, and overrides it for one value."""

import pytest
from browser import IN_SHARED_BROWSER, browsing

from quorate import Scheduler, Worker
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


async def test_an_operator_sees_and_raises_a_budget() -> None:
    async with local_node() as url, browsing(url) as at:
        app = Scheduler(url, name="shop")
        app.limit("customer", budget="1000/month")
        ask = app.task("ask", keys={"customer": "ann"}, costs={"customer": 300})(lambda: None)
        async with Worker(app):
            await (await ask.submit()).result()
        await at.open("#queues")
        await at.sees("300 spent, 700 left, resets")
        row = at.page.locator("tr", has_text="customer: ann")
        await row.get_by_role("button", name="Limits…").click()
        await at.fill({"budget": "2000/month"})
        await at.click("Set")
        await at.closes_dialog()
        await at.sees("300 spent, 1700 left, resets")
        assert (await app.client.limits.get("customer", "ann")).budget == "2000/month"
        await app.close()
