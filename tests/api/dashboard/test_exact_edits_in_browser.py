"""The dashboard sends what its forms show, and changes nothing else."""

import json
from typing import Any

import pytest
from browser import IN_SHARED_BROWSER, Browsing, browsing, expect
from dashboard_shop import ask

from quorate import Client
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]

LARGE = 1234567890123456789


async def press_in_row(at: Browsing, row: str, button: str) -> None:
    await at.page.locator("tr", has_text=row).get_by_role("button", name=button).click()


async def is_refused(at: Browsing, name: str, message: str) -> None:
    field = at.page.locator(".field", has=at.page.locator(f'[name="{name}"]'))
    await expect(field.get_by_role("alert")).to_contain_text(message)


async def test_a_templates_form_never_falls_back_to_a_default() -> None:
    parameters: Any = {
        "day": {"type": "date", "default": "2026-12-24"},
        "at": {"type": "time", "default": None},
        "pages": {"type": "integer", "default": 3},
        "note": {"default": "hello"},
        "id": {"type": "integer", "default": LARGE},
    }
    job = {"name": "report", "payload": {name: {"$param": name} for name in parameters}}
    async with local_node() as url, Client(url) as client, browsing(url, locale="en-US") as at:
        await client.templates.set("report", job=job, parameters=parameters)
        await at.open("#templates?template=report")

        def field(name: str) -> Any:
            return at.page.locator(f'[name="{name}"]')

        await at.click("Copy")
        await at.sees("Copied")
        await field("day").press_sequentially("11312026")
        await field("at").press_sequentially("11302026")
        await field("pages").fill("10-20")
        await at.click("Submit")
        await is_refused(at, "day", "a complete date that exists")
        await is_refused(at, "at", "and a time")
        await is_refused(at, "pages", "Write a whole number.")
        await field("pages").fill("")
        await is_refused(at, "pages", "This is required.")
        assert not (await client.jobs.list()).items

        texts = {"day": "2026-11-30", "at": "2026-11-30T10:00", "pages": "10", "note": ""}
        for name, text in {**texts, "/key": "november"}.items():
            await field(name).fill(text)
        await at.click("Submit")
        await at.sees("Created")
        (made,) = (await client.jobs.list()).items
        assert (made.payload["note"], made.payload["id"], made.payload["pages"]) == ("", LARGE, 10)

        taken = f"Job {made.id} already has this key; nothing was started."
        await at.click("Once more")
        await at.click("Submit")
        await at.sees(taken)
        await at.open("#jobs")
        await at.click("Submit a job…")
        await at.page.get_by_text("More options").click()
        await at.fill({"name": "report", "unique_key": "november"})
        await at.click("Submit")
        await at.sees(taken)
        assert len((await client.jobs.list()).items) == 1


async def test_an_edit_keeps_the_digits_and_the_dialog_and_shows_at_once() -> None:
    async with local_node() as url, Client(url) as client, browsing(url) as at:
        job = await client.submit("bill", {"id": LARGE, "price": 1.0, "city": "Bonn"})
        await at.open(f"#jobs?filter=args:price=1&job={job.id}")
        await expect(at.page.locator("aside pre")).to_contain_text(str(LARGE))
        await at.click("Change…")
        payload = at.page.locator("dialog [name=payload]")
        await payload.fill((await payload.input_value()).replace('"Bonn"', "null"))
        await at.page.mouse.click(5, 5)
        await at.open("#queues")  # The button that opened the dialog is gone.
        await at.click("Save changes")
        await at.sees(f"Changed job {job.id}.")
        stored = (await client.jobs.get(job.id)).payload
        assert repr(stored) == repr({"id": LARGE, "price": 1.0, "city": None})

        await at.click("Live")
        await at.click("Pause…")
        await at.click("Pause")
        await at.page.locator("tbody .status", has_text="paused").wait_for()
        await at.open(f"#jobs?filter=args:price=1&job={job.id}")
        await at.page.locator("tbody .status.held").wait_for()
        await at.page.locator("aside").get_by_role("button", name="Cancel").click()
        await at.click("Cancel 1 job")
        await at.page.locator("tbody .status.cancelled").wait_for()


async def test_limits_change_only_where_they_were_edited() -> None:
    async with local_node() as url, Client(url) as client, browsing(url) as at:
        await client.submit("send", queue="mail")
        await ask(client, "PATCH", "/v1/tasks/resize", {"concurrency": 1})
        await at.open("#queues")
        await press_in_row(at, "mail", "Limits…")
        await at.fill({"concurrency": "1.5"})
        await is_refused(at, "concurrency", "Write a whole number.")
        await ask(client, "PATCH", "/v1/queues/mail", {"rate": "5/s"})
        await at.fill({"concurrency": "4"})
        await at.click("Set")
        await at.closes_dialog()
        queue = await client.queues.get("mail")
        assert (queue.concurrency, queue.rate) == (4, "5/s")

        await press_in_row(at, "resize", "Limits…")
        await at.fill({"concurrency": "0"})
        await at.click("Set")
        await is_refused(at, "concurrency", "pause it instead")
        await at.click("Back")
        await at.click("New limit…")
        await at.fill({"name": "resize ", "concurrency": "9"})
        await at.click("Set")
        await is_refused(at, "name", "already exists")
        await at.fill({"name": "crop "})
        await at.click("Set")
        await at.closes_dialog()
        listed = await client.transport.request("GET", "/v1/tasks?limited=true")
        limits = {each["name"]: each["concurrency"] for each in json.loads(listed.body)["items"]}
        assert limits == {"resize": 1, "crop": 9}


async def test_creating_never_overwrites_and_nobody_means_nobody() -> None:
    async with local_node() as url, Client(url) as client, browsing(url) as at:
        for name in ("ops", "boss"):
            await client.channels.set(name, "webhook", url=f"{url}/unused")
        await client.alerts.set("late", watch="waiting", limit=5, notify=["ops", "boss"])
        await client.schedules.put("nightly", name="t", schedule="0 2 * * *")
        attempts = [
            ("#alerts", "New alert…", {"name": "late"}),
            ("#alerts", "New channel…", {"name": "ops", "url": f"{url}/other"}),
            (
                "#schedules",
                "New schedule…",
                {"id": "nightly", "name": "u", "schedule": "0 3 * * *"},
            ),
        ]
        for place, button, texts in attempts:
            await at.open(place)
            await at.click(button)
            await at.fill(texts)
            await at.click("Create")
            await is_refused(at, next(iter(texts)), "already exists")
            await at.click("Back")
        assert {each.kind for each in await client.channels.list()} == {"webhook"}
        assert (await client.schedules.get("nightly")).name == "t"

        await at.open("#alerts")
        await at.click("Edit…")
        await at.page.locator("[name=notify]").select_option(label="nobody")
        await at.click("Set")
        await at.closes_dialog()
        alert = await client.alerts.get("late")
        assert (alert.watch, alert.limit, alert.notify) == ("waiting", 5, [])
