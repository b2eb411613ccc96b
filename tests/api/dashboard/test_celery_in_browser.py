"""Tests finding a Celery task by its id, and how its arguments are shown, in a real browser."""

import pytest
from browser import IN_SHARED_BROWSER, browsing, expect

from quorate import Client
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]

TASK_ID = "8f14e45f-ceea-467f-a0e6-0123456789ab"


async def test_a_task_is_found_by_its_id_and_shown_with_its_argsrepr() -> None:
    headers = {"argsrepr": '("card ****",)', "kwargsrepr": "{}", "padding": "x" * 600}
    payload = {"envelope": {"headers": headers}, "body": [["4111"], {}, {}]}
    async with local_node() as url, Client([url]) as client, browsing(url) as at:
        await client.upgrade()
        record = b'{"put": {"name": "binding", "payload": 1}}'
        await client.transport.request("POST", "/v1/broker/records", record)
        await client.submit("charge", payload, metadata={"task_id": TASK_ID})
        await at.open("#jobs")
        await at.page.get_by_role("row", name='charge ("card ****",)').wait_for()
        box = at.page.locator("[data-filter]")
        await box.fill(TASK_ID)
        await box.press("Enter")
        await at.page.get_by_text(f"Celery task {TASK_ID}").wait_for()
        await expect(at.page.locator("code", has_text="card ****")).to_be_visible()
        await expect(at.page.get_by_text('"4111"')).to_be_hidden()
