"""Tests that forms check values against contracts, and that screens offer and say true things."""

from decimal import Decimal
from typing import TYPE_CHECKING

import pytest
from browser import IN_SHARED_BROWSER, expect

from quorate import Worker

if TYPE_CHECKING:
    from dashboard_desk import Desk

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


async def refused_at(desk: Desk, field: str, text: str) -> None:
    box = desk.at.page.locator(".field", has=desk.at.page.locator(f"[name={field}]"))
    await expect(box.get_by_role("alert")).to_contain_text(text)


async def declare_task(desk: Desk) -> None:
    app = desk.application()

    @app.template()
    @app.task(name=desk.name, queue=desk.name)
    async def charge(price: Decimal, ids: list[int], days: int = 1) -> None: ...

    async with Worker(app):
        await desk.eventually("templates", lambda page: desk.name in str(page))
    await app.close()


async def test_the_form_of_a_template_checks_its_values(desk: Desk) -> None:
    await declare_task(desk)
    page = desk.at.page
    await desk.at.open(f"#templates?template={desk.name}")
    labels = ["price required", "ids required · JSON, list", "days", "Unique key optional"]
    await expect(page.locator(".drawer .field label > span")).to_have_text(labels)
    await page.locator("[name=price]").fill("abc")
    await page.locator("[name=ids]").fill('[1, "two"]')
    await desk.at.click("Submit")
    await refused_at(desk, "price", "expected a decimal number")
    await page.locator("[name=price]").fill("1.50")
    await desk.at.click("Submit")
    await refused_at(desk, "ids", 'expected a whole number, not "two"')


async def test_every_form_with_a_payload_checks_it(desk: Desk) -> None:
    await declare_task(desk)
    good = {"price": "1", "ids": []}
    (dead,) = await desk.failed_jobs([good])
    (waiting,) = await desk.waiting_jobs([good])
    task = {"name": desk.name, "queue": desk.name}
    schedule = {**task, "id": desk.name, "schedule": "0 2 * * *"}
    for place, button, fields in (
        ("#jobs", "Submit a job…", task),
        ("#schedules", "New schedule…", schedule),
        (f"#jobs?job={waiting}", "Change…", {}),
        (f"#jobs?job={dead}", "Replay…", {}),
    ):
        await desk.at.open(place)
        await desk.at.click(button)
        for payload, text in (
            ('{"price": "1", "ids": [], "days": "many"}', "expected a whole number"),
            ('{"price": "1"}', "this argument is missing"),
        ):
            await desk.at.fill({**fields, "payload": payload})
            await desk.at.page.locator("dialog [type=submit]").click()
            await refused_at(desk, "payload", text)
        await desk.at.click("Back")


async def test_a_pinned_schedule_is_edited_with_its_own_version(desk: Desk) -> None:
    for parameter in ("old", "new"):
        step = {"id": "a", "name": desk.name, "payload": {"$param": parameter}}
        template = {"workflow": {"name": "w", "steps": [step]}, "parameters": {parameter: {}}}
        await desk.send("PUT", f"templates/{desk.name}", template)
    pinned = {"template": desk.name, "template_version": 1, "parameters": {"old": "a"}}
    await desk.send("PUT", f"schedules/{desk.name}", {"schedule": "0 0 1 1 *", **pinned})
    await desk.at.open(f"#schedules?schedule={desk.name}")
    await desk.at.click("Edit…")
    await desk.at.fill({"old": "b"})
    await desk.at.click("Save changes")
    await desk.at.closes_dialog()
    assert (await desk.get(f"schedules/{desk.name}"))["parameters"] == {"old": "b"}


async def test_a_submitter_can_retry_a_job(desk: Desk) -> None:
    (job_id,) = await desk.failed_jobs([1])
    key = (await desk.client.access.create(desk.name, "submitter")).key
    await desk.at.open(f"#jobs?job={job_id}", key)
    await desk.at.click("Retry")
    await desk.eventually(f"jobs/{job_id}", lambda job: job["status"] == "pending")


async def test_a_purged_job_offers_no_replay(desk: Desk) -> None:
    (job_id,) = await desk.failed_jobs([1])
    await desk.send("POST", "dlq/purge", {"ids": [job_id]})
    await desk.at.open(f"#jobs?job={job_id}")
    await desk.at.sees("no longer a dead letter")
    await expect(desk.at.page.get_by_role("button", name="Replay…")).to_have_count(0)


async def test_a_cancelled_row_shows_its_arguments(desk: Desk) -> None:
    ids = await desk.waiting_jobs([{"order": 4711}])
    await desk.send("POST", "jobs/cancel", {"ids": ids})
    await desk.at.open(f"#jobs?status=cancelled&filter=queue:{desk.name}")
    await desk.at.sees('{"order":4711}')


async def test_the_link_of_a_tenants_task_finds_its_jobs(desk: Desk) -> None:
    await desk.client.access.create(desk.name, "admin", tenant="red")
    await desk.waiting_jobs(["of red"], queue="red.default")
    await desk.send("POST", f"tasks/red.{desk.name}/pause", {})
    await desk.at.open("#queues")
    await desk.at.click(f"red.{desk.name}", "link")
    await desk.at.sees("of red")


async def test_a_refusal_names_buttons_instead_of_commands(desk: Desk) -> None:
    step = {"id": "a", "name": desk.name, "queue": desk.name}
    body = {"name": "w", "steps": [step]}
    await desk.send("PUT", f"templates/{desk.name}", {"workflow": body})
    await desk.at.open(f"#templates?template={desk.name}")
    page = desk.at.page
    for detail, shown in {
        "Continue it with `quorate workflows retry 7`, or use another key.": (
            "Continue it with “Retry failed steps” on workflow 7, or use another key."
        ),
        "Run `quorate dlq replay 5 --merge JSON --failed-steps repeat` without `--keep-steps`.": (
            "Use “Replay” on job 5 with a corrected payload and “Repeat the failed and undone "
            "steps” without “Keep the completed steps”."
        ),
        "Add `--keep-steps` (`keep_steps` in the API), or leave `name` out.": (
            "Add “Keep the completed steps”, or leave “name” out."
        ),
        "Use `quorate jobs cancel 5 --no-clean-up`.": (
            "Use “quorate jobs cancel 5 --no-clean-up” on the command line."
        ),
    }.items():
        problem = {"code": "conflict", "detail": detail}
        await page.route("**/submit", lambda route, _, p=problem: route.fulfill(status=409, json=p))
        await desk.at.click("Start")
        await expect(page.locator(".answer [role=alert]")).to_have_text(shown)
