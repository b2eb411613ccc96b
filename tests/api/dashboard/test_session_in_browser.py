"""The dashboard says who is signed in, what the key may not see, and what does not answer."""

import signal
from pathlib import Path

import pytest
from browser import IN_SHARED_BROWSER, Browsing, browsing, expect

from chaos.live.processes import LocalCluster
from quorate import Client
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


async def enter_key(at: Browsing, key: str) -> None:
    await at.fill({"key": key})
    await at.click("Use this key")


async def test_nothing_of_the_previous_key_remains() -> None:
    async with local_node() as url, Client(url) as anybody, browsing(url) as at:
        first = await anybody.access.init()
        async with Client(url, key=first.key) as admin:
            await admin.submit("count_money")
            ann = await admin.access.create("ann", "operator", tenant="red")
            await at.open("#jobs")
            await enter_key(at, f"{first.key}\u200b")
            await at.sees("U+200B")
            await enter_key(at, first.key[:-1])
            await at.sees("This key is unknown")
            await enter_key(at, first.key)
            await expect(at.page.locator("nav .number")).to_have_text("1")

            await at.click("Sign out")
            await at.page.locator("[name=key]").wait_for()
            assert await at.page.evaluate("sessionStorage.length") == 0
            await enter_key(at, ann.key)
            signed_in = at.page.get_by_label("Signed in as")
            await expect(signed_in).to_have_text("ann operator · tenant red")
            await at.click("Cluster", "link")
            await at.sees("This key cannot see workers")
            assert await at.page.locator("nav .number").count() == 0

            await admin.access.revoke(ann.id)
            await at.sees("It may have been revoked")
            await expect(at.page.locator(".state")).to_have_text("Signed out")
            assert await at.page.get_by_text("does not answer").count() == 0


async def test_hidden_payloads_and_failed_actions_are_named() -> None:
    async with local_node() as url, Client(url) as anybody, browsing(url) as at:
        first = await anybody.access.init()
        async with Client(url, key=first.key) as admin:
            await admin.schedules.put("nightly", name="t", schedule="0 2 * * *", payload={"a": 1})
            await admin.schedules.pause("nightly")
            operator = await admin.access.create("ops", "operator")
            await at.open("#workflows?search=4711", key=operator.key)
            await at.sees("only names and keys are searched")
            await at.open("#schedules?schedule=nightly")
            await at.sees("Hidden: this key may not see payloads.")

            await at.page.route("**/resume", lambda route: route.abort())
            await at.page.route("**/report.csv?*", lambda route: route.abort())
            error = at.page.locator(".notices").get_by_role("alert")
            await at.click("Resume")
            await at.sees("Trying again…")
            await expect(error).to_contain_text("It is not known whether the change was made")
            assert (await admin.schedules.get("nightly")).paused
            await at.open("#report")
            await at.click("CSV")
            await expect(error).to_contain_text("this node does not answerDismiss")


@pytest.mark.usefixtures("forked")
async def test_a_tenant_signs_in_without_a_leader_and_sees_a_frozen_node(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster, Client(cluster.urls) as anybody:
        first = await anybody.access.init()
        own, *others = cluster.nodes
        async with Client(cluster.urls, key=first.key) as admin:
            tenant = await admin.access.create("ann", "viewer", tenant="red")
        headers = {"Authorization": f"Bearer {tenant.key}"}

        async def knows_key() -> bool:
            path = "/v1/access?consistency=stale"
            return bool((await cluster.request("GET", path, own, headers=headers))[1]["key_id"])

        await cluster.until(knows_key, "the key to reach the node")
        for node in others:
            node.signal(signal.SIGKILL)
        async with browsing(own.url) as at:
            await at.open()
            await enter_key(at, tenant.key)
            await expect(at.page.get_by_label("Signed in as")).to_contain_text("ann")
            await expect(at.page.locator(".state")).to_have_text("Live")
            own.signal(signal.SIGSTOP)
            await expect(at.page.locator(".state")).to_have_text("Offline")
            await at.sees("This node does not answer.")
            await expect(at.page.get_by_text("Nothing needs attention")).to_have_count(0)
