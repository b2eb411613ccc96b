"""The forms that submit a job and that create or edit a schedule, in a real browser."""

from typing import Any

import pytest
from browser import IN_SHARED_BROWSER, browsing, expect
from dashboard_shop import ask

from quorate import Client
from quorate.testing import local_node
from quorate.wire.alerts import WATCHED

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]

LARGE = 2**62 + 1  # JavaScript would round this number.
LOSE_NEXT_SUBMISSIONS_RESPONSE = """() => {
  const send = window.fetch;
  window.fetch = async (path, options) => {
    const response = await send(path, options);
    if (options.method !== "POST" || !path.endsWith("/v1/jobs")) return response;
    window.fetch = send;
    window.hasLostResponse = true;
    throw new TypeError("the response is lost");
  };
}"""


@pytest.mark.in_ci
@pytest.mark.counts_work
async def test_a_job_is_submitted_once_although_the_first_response_is_lost() -> None:
    async with local_node() as url, Client(url) as client, browsing(url) as at:
        await at.open("#jobs")
        await at.click("Submit a job…")
        await at.fill({"name": "resize", "payload": "{photo}"})
        await at.click("Submit")
        await at.sees("Payload: This is not valid JSON")
        await at.page.get_by_text("More options").click()
        await at.fill({"payload": f'{{"photo": {LARGE}}}', "priority": "11"})
        await at.click("Submit")
        await at.sees("Priority: ")
        await expect(at.page.locator("[name=priority]")).to_be_focused()

        await at.page.evaluate(LOSE_NEXT_SUBMISSIONS_RESPONSE)
        await at.fill({"priority": "9", "options": '{"tags": ["manual"]}'})
        await at.click("Submit")
        await at.page.get_by_role("heading", name="resize").wait_for()
        assert await at.page.evaluate("window.hasLostResponse")
        (job,) = (await client.jobs.list(tag="manual")).items
        assert (job.payload, job.priority) == ({"photo": LARGE}, 9)


@pytest.mark.in_ci
async def test_a_schedule_is_created_with_a_preview_and_edited_by_an_operator() -> None:
    payload = {"day": {"$param": "day"}, "shop": {"$param": "shop"}}
    workflow = {"name": "etl", "steps": [{"id": "load", "name": "t", "payload": payload}]}
    parameters: Any = {"day": {"type": "date"}, "shop": {"type": "string"}}
    values = {"day": "{{ quorate.run_date }}", "shop": "north"}
    async with local_node() as url, Client(url) as anybody, browsing(url) as at:
        first = await anybody.access.init()
        async with Client(url, key=first.key) as admin:
            await admin.templates.set("etl", workflow=workflow, parameters=parameters)
            await at.open("#schedules", key=first.key)
            await at.click("New schedule…")
            await at.page.locator("[name=starts]").select_option("template")
            await at.page.locator("[name=template]").select_option("etl")
            await at.fill({"id": "nightly", **values, "schedule": "0 25 * * *"})
            await at.sees("Cron: ")
            await at.fill({"schedule": "30 2 * * *", "timezone": "Asia/Tokyo"})
            await at.sees("02:30 UTC+09:00")
            await at.click("Create schedule")
            await at.page.get_by_role("heading", name="nightly").wait_for()

            await at.click("Edit…")
            await at.fill({"shop": "south"})
            await ask(admin, "PATCH", "/v1/schedules/nightly", {"jitter_seconds": 0.5})
            await at.click("Save changes")
            await (
                at.page.locator("dialog").get_by_role("alert").filter(has_text="version").wait_for()
            )
            assert (await admin.schedules.get("nightly")).parameters == values
            values["shop"] = "south"
            await at.click("Save changes")
            await at.closes_dialog()

            operator = await admin.access.create("ops", "operator")
            await at.open("#schedules?grid=nightly", key=operator.key)
            await at.click("Edit…")
            await at.sees("This key may not see payloads.")
            await at.fill({"schedule": "15 4 * * *"})
            await at.sees("04:15 UTC+09:00")
            await at.click("Save changes")
            await at.closes_dialog()
            stored = await admin.schedules.get("nightly")
            assert (stored.schedule, stored.jitter_seconds) == ("15 4 * * *", 0.5)
            assert (stored.template, stored.parameters) == ("etl", values)


async def test_the_alert_form_offers_every_kind_and_keeps_a_check_in() -> None:
    async with local_node() as url, Client(url) as client, browsing(url) as at:
        await client.checkins.set("backup", every_seconds=3600)
        await client.alerts.set("late", watch="checkins", limit=1, checkin="backup")
        await at.open("#alerts")
        await at.click("Edit…")
        await expect(at.page.locator("[name=watch] option")).to_have_count(len(WATCHED))
        await at.fill({"note": "Call the vendor."})
        await at.click("Set")
        await at.closes_dialog()
        stored = await client.alerts.get("late")
        assert (stored.checkin, stored.note) == ("backup", "Call the vendor.")
