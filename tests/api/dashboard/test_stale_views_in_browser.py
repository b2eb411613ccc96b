"""An action applies to what the operator saw, also if the cluster has changed since."""

import asyncio
from typing import Any

import pytest
from browser import IN_SHARED_BROWSER, expect
from dashboard_desk import Desk

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


async def status_of(desk: Desk, job_id: str) -> str:
    return str((await desk.get(f"jobs/{job_id}"))["status"])


async def test_the_rows_of_an_earlier_filter_cannot_be_selected(desk: Desk) -> None:
    page = desk.at.page
    (payroll,) = await desk.waiting_jobs([1], name="payroll")
    (letter,) = await desk.waiting_jobs([2], name="letter", tags=[desk.name])
    may_answer = asyncio.Event()

    async def hold(route: Any) -> None:
        await may_answer.wait()
        await route.continue_()

    await page.route("**/v1/jobs?tag=*", hold)
    await desk.at.open(f"#jobs?filter=queue:{desk.name}")
    await page.get_by_label(f"Select job {payroll}", exact=True).wait_for()
    await page.get_by_label("Filter").fill(f"tag:{desk.name}")
    await page.get_by_label("Filter").blur()
    await expect(page.get_by_role("checkbox")).to_have_count(0)
    may_answer.set()
    await page.get_by_label("Select all on this page").check()
    await desk.at.click("Cancel 1")
    await expect(page.locator("dialog")).to_contain_text("Tasks: letter (1).")
    await desk.at.click("Cancel 1 job")
    await desk.at.closes_dialog()
    assert await status_of(desk, payroll) == "pending"
    assert await status_of(desk, letter) == "cancelled"


@pytest.mark.parametrize("moment", ["before the dialog", "during the dialog"])
async def test_a_ticked_job_that_starts_is_spared(desk: Desk, moment: str) -> None:
    (starting,) = await desk.waiting_jobs([1])
    (waiting,) = await desk.waiting_jobs([2], name="unserved")
    await desk.waiting_jobs([3], queue="other", depends_on=[waiting])
    await desk.at.open(f"#jobs?status=pending&filter=queue:{desk.name}")
    await desk.at.page.get_by_label("Select all on this page").check()
    if moment == "during the dialog":
        await desk.at.click("Cancel 2")
        await desk.at.sees("Cancel 2 jobs?")
    await desk.take_jobs(await desk.register_worker(desk.name), 1)
    if moment == "before the dialog":
        await desk.at.click("Cancel 2")
        await desk.at.sees("Spared: 1 job that started")
    await desk.at.sees("This also ends 1 job outside the selection")
    await desk.at.page.locator("dialog [type=submit]").click()
    await desk.at.sees("Cancelled 1")
    assert await status_of(desk, starting) == "running"
    assert await status_of(desk, waiting) == "cancelled"


async def test_an_edit_of_a_job_keeps_the_edit_of_another_field(desk: Desk) -> None:
    (job_id,) = await desk.waiting_jobs([1])
    await desk.at.open(f"#jobs?job={job_id}")
    await desk.at.click("Change…")
    await desk.at.fill({"payload": "2"})
    await desk.send("PATCH", f"jobs/{job_id}", {"priority": 9})
    await desk.at.click("Save changes")
    await desk.at.closes_dialog()
    job = await desk.get(f"jobs/{job_id}")
    assert (job["payload"], job["priority"]) == (2, 9)


async def test_a_job_that_lacks_the_edited_field_can_be_left_out(desk: Desk) -> None:
    unfit, *_ = await desk.failed_jobs([{"total": 5}, {"amont": 6}, {"amont": 7}])
    (group,) = await desk.items(f"dlq/groups?queue={desk.name}")
    await desk.at.open(f"#failures?group={group['group']}")
    await desk.at.click("Fix and replay 3 jobs")
    await desk.at.fill({"payload": '{"amount": 7}'})
    await desk.at.page.get_by_label("Skip the jobs that this edit cannot change").check()
    await desk.at.click("Replay 2 jobs")
    await desk.at.closes_dialog()
    assert [job["id"] for job in await desk.items(f"dlq?queue={desk.name}")] == [unfit]


async def test_a_schedule_stores_only_the_parameters_that_were_given(desk: Desk) -> None:
    parameters: Any = {name: {"default": "usual"} for name in ("mine", "theirs", "untouched")}
    payload = {name: {"$param": name} for name in parameters}
    workflow = {"name": desk.name, "steps": [{"id": "a", "name": desk.name, "payload": payload}]}
    await desk.client.templates.set(desk.name, workflow=workflow, parameters=parameters)
    path = f"schedules/{desk.name}"
    await desk.send("PUT", path, {"template": desk.name, "schedule": "0 2 1 1 *"})
    await desk.at.open(f"#schedules?schedule={desk.name}")
    await desk.at.click("Edit…")
    await desk.at.fill({"mine": "new"})
    await desk.send("PATCH", path, {"parameters": {"theirs": "other"}})
    await desk.at.click("Save changes")
    await desk.at.sees("Somebody has changed this schedule")
    await desk.at.click("Save changes")
    await desk.at.closes_dialog()
    assert (await desk.get(path))["parameters"] == {"mine": "new", "theirs": "other"}


async def test_run_now_says_that_its_date_is_running_or_has_succeeded(desk: Desk) -> None:
    at = desk.at
    start = at.page.locator("dialog [type=submit]")
    path = f"schedules/{desk.name}"
    workflow = {"name": desk.name, "steps": [{"id": "load", "name": desk.name}]}
    await desk.send("PUT", path, {"schedule": "0 2 1 1 *", "workflow": workflow})
    await at.open(f"#schedules?grid={desk.name}")
    await at.click("Run now…")
    await at.click("Start run")
    await at.closes_dialog()
    await at.click("Run now…")
    await at.sees("This date is running already")
    await expect(start).to_be_disabled()
    await at.click("Back")
    (run,) = await desk.items(f"{path}/dates?status=running")
    await desk.client.workflows.mark(run["workflow_id"], "load", "completed", output=None)
    await at.click("Run now…")
    await at.sees("This date has already succeeded")
    await expect(start).to_be_disabled()
    await at.page.get_by_label("Run every step again").check()
    await start.click()
    await at.closes_dialog()
    await desk.eventually(f"{path}/dates?status=running", lambda page: page["items"])


async def test_a_second_enter_does_not_submit_a_template_again(desk: Desk) -> None:
    await desk.client.templates.set(desk.name, job={"name": desk.name})
    await desk.at.open(f"#templates?template={desk.name}")
    field = desk.at.page.locator('[name="/key"]')
    await field.press("Enter")
    await desk.at.sees("Created")
    await field.press("Enter")
    await desk.at.settles()
    assert len(await desk.items(f"jobs?name={desk.name}")) == 1
    await desk.at.click("Once more")
    await desk.at.click("Submit")
    await desk.eventually(f"jobs?name={desk.name}", lambda page: len(page["items"]) == 2)
