"""Tests signing in to the dashboard with a tenant's API key or by single sign-on."""

from typing import Any

import pytest
from browser import IN_SHARED_BROWSER, browsing, expect

from quorate import Client
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


@pytest.mark.in_ci
async def test_the_page_asks_for_a_key_at_first_and_after_revocation() -> None:
    async with local_node() as url, Client(url) as anybody, browsing(url) as at:
        await anybody.upgrade()
        first = await anybody.access.init()
        async with Client(url, key=first.key) as admin:
            red = await admin.access.create("lead", "admin", tenant="red")
            async with Client(url, key=red.key) as lead:
                await lead.submit("bake_bread", queue="oven")
                await admin.submit("count_money", queue="safe")
                viewer = await lead.access.create("ann", "viewer")
                key = at.page.locator("[name=key]")
                await at.open()
                for _ in range(2):  # the first requests for the stream are refused
                    await at.page.wait_for_event("response", lambda got: "/stream" in got.url)
                assert await at.page.get_by_text("does not answer").count() == 0
                await key.fill(viewer.key)
                await at.click("Use this key")
                await key.wait_for(state="detached")
                await at.sees(
                    "1 job of bake_bread in oven: no worker serves this queue and runs this task"
                )
                await at.page.get_by_role("link", name="Waiting 1").wait_for()
                await at.click("Jobs", "link")
                await at.page.get_by_role("row", name="bake_bread").wait_for()
                assert await at.page.get_by_text("count_money").count() == 0
                await admin.limits.set("red.customer", concurrency=2)
                await at.click("Queues", "link")
                await at.sees("customer: each")
                await lead.access.revoke(viewer.id)
                await key.wait_for()
                await at.sees("This cluster requires an API key")


async def test_a_deep_link_survives_single_sign_on() -> None:
    """The test mocks the issuer, and redirects the browser back with a key."""
    async with local_node() as url, Client(url) as anybody, browsing(url) as at:
        await anybody.upgrade()
        first = await anybody.access.init()

        async def known(route: Any) -> None:
            access = await (await route.fetch()).json()
            await route.fulfill(json={**access, "sign_on": ["corp"]})

        async def issuer(route: Any) -> None:
            await route.fulfill(status=302, headers={"Location": f"/#key={first.key}"})

        await at.page.route("**/v1/access?*", known)
        await at.page.route("**/v1/access/login?*", issuer)
        await at.open("#schedules?schedule=backup")
        await at.click("corp", "link")
        await at.page.wait_for_url("**/#schedules?schedule=backup")
        await expect(at.page.get_by_label("Signed in as")).to_contain_text("admin")
        await at.page.unroute_all(behavior="ignoreErrors")
        await expect(at.page.locator("nav [aria-current]")).to_have_text("Schedules")
