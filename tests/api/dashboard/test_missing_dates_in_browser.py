"""The grid shows the dates that have not run, in a real browser."""

from pathlib import Path

import pytest
from browser import IN_SHARED_BROWSER, browsing, expect
from dashboard_pipeline import AFTER, schedule
from dashboard_shop import ask

from quorate import Client
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


async def test_missing_dates_are_shown_and_can_be_run(tmp_path: Path) -> None:
    async with local_node() as url, Client([url]) as client, browsing(url) as at:
        definition = {**schedule(tmp_path / "ledger"), "tags": ["declared-in:shop:app"]}
        await ask(client, "PUT", "/v1/schedules/sales", definition)
        for day in ("2025-03-01", "2025-03-04"):
            await client.schedules.backfill("sales", day, day)
        await at.open("#schedules")
        await at.click("sales", "row")
        await at.sees("missing: no run is on record")
        await expect(at.page.locator("tbody .cell.missing")).to_have_count(2 * len(AFTER))
        await at.page.get_by_role("button", name="Run…", exact=True).click()
        await at.click("Start 2 runs")
        await at.closes_dialog()
        assert not (await client.schedules.dates("sales", status="missing")).items
        await at.click("Edit…")
        await at.sees("declared in the code of shop:app")
