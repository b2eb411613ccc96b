"""Tests creating channels and alerts and downloading a report, in a real browser."""

from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from browser import IN_SHARED_BROWSER, browsing

from cluster.actors.alerts import evaluator as watch
from cluster.history import pruning_and_merging as upkeep
from quorate import Client
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


@pytest.mark.in_ci
async def test_an_alert_is_made_and_fires(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "CHECK_INTERVAL_S", 0.1)
    monkeypatch.setattr(upkeep, "IDLE_SECONDS", 0.1)

    async def take(request: web.Request) -> web.Response:
        return web.Response()

    people = web.Application()
    people.router.add_post("/hook", take)
    async with (
        TestServer(people) as server,
        local_node(tmp_path) as url,
        Client(url) as client,
        browsing(url) as at,
    ):
        await client.upgrade()
        await client.channels.set("pigeon", "slack", url=f"{server.make_url('/nowhere')}")
        assert not (await client.channels.test("pigeon")).delivered
        await at.open("#alerts")
        await at.sees("the receiver answered with HTTP status 404")
        await at.click("New channel…")
        await at.page.locator("[name=name]").fill("ops")
        await at.page.locator("[name=kind]").select_option("webhook")
        await at.page.locator("[name=url]").fill(str(server.make_url("/hook")))
        await at.click("Create")
        await at.sees("not tried yet")
        await at.click("Test")
        await at.sees("the receiver answered with HTTP status 200")
        await at.click("New alert…")
        await at.page.locator("[name=name]").fill("<b>waiting")
        await at.page.locator("[name=watch]").select_option("waiting")
        await at.page.locator("[name=subject]").fill("mail")
        await at.click("Create")
        await at.sees("<b>waiting")
        job = await client.submit("send", queue="mail")
        await at.refreshes_until("1 job waits for a worker")
        await at.click("Acknowledge")
        await at.sees("acknowledged by somebody without a key")
        await client.jobs.cancel(job.id)
        while "send" not in [row.name for row in await client.reports.get()]:
            pass  # each request paces the loop
        await at.open("#report")
        await at.sees("send")
        assert "send" in await at.download("CSV")
