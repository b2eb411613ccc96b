"""Tests how the Schedules screen shows check-ins and time zones, in a real browser."""

import pytest
from browser import IN_SHARED_BROWSER, browsing

from quorate import Client
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


async def test_a_check_in_is_seen_with_its_state() -> None:
    async with local_node() as url, Client(url) as client, browsing(url) as at:
        await client.checkins.set("backup", schedule="30 2 * * *", timezone="Europe/Berlin")
        await client.checkins.set("sync", every_seconds=7200)
        await at.open("#schedules")
        await at.sees("30 2 * * * (Europe/Berlin)")
        await at.sees("every 2 h")


async def test_the_next_runs_of_a_schedule_name_the_zone_they_are_shown_in() -> None:
    async with (
        local_node() as url,
        Client(url) as client,
        browsing(url, timezone_id="UTC") as at,
    ):
        await client.schedules.create(
            "work", id="night", schedule="0 3 * * *", timezone="Asia/Tokyo"
        )
        await at.open("#schedules?schedule=night")
        await at.sees("(Asia/Tokyo)")
        await at.sees("03:00 UTC+09:00")
        assert "18:00 UTC" in await at.page.locator(".coming time").first.get_attribute("title")
