"""The dashboard shows what needs a person: failed undos, pauses, pending alerts and new logs.

All tests share one node, and each has its own names."""

import asyncio
import re
from typing import Any

import pytest
from browser import IN_SHARED_BROWSER, expect
from dashboard_desk import Desk

from quorate import Client

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


async def report(desk: Desk, worker_id: str, verb: str, **fields: Any) -> str:
    """Ends the next attempt of the test's task, and returns its job's id."""
    (job,) = await desk.take_jobs(worker_id, 1)
    await desk.send("PUT", f"jobs/{job['job_id']}/{verb}", {"attempt": job["attempt"], **fields})
    return str(job["job_id"])


async def test_a_pending_alert_is_not_firing(desk: Desk) -> None:
    alert = {"watch": "waiting", "limit": 1, "queue": desk.name, "for_seconds": 3600}
    await desk.waiting_jobs([1])
    await desk.send("PUT", f"alerts/{desk.name}", alert)
    await desk.eventually(f"alerts/{desk.name}", lambda found: found["open"])
    await desk.at.open("#alerts")
    rule = desk.at.page.locator("table.list tr", has_text=desk.name)
    await expect(rule.locator(".status")).to_have_text(["pending"])
    incident = desk.at.page.locator(".incidents tr", has_text=desk.name)
    for row in (rule, incident):
        await expect(row).to_contain_text(re.compile(r"pending\s*fires in \d+ min"))


async def test_a_failed_undo_is_shown_and_a_retry_asks(desk: Desk) -> None:
    page = desk.at.page
    job = {"name": desk.name, "queue": desk.name, "max_retries": 0}
    steps = [
        {"id": "hold", **job, "undo": job},
        {"id": "charge", **job, "undo": job, "after": ["hold"]},
        {"id": "ship", **job, "after": ["charge"]},
    ]
    flow_id = (await desk.send("POST", "workflows", {"name": desk.name, "steps": steps}))["id"]
    worker_id = await desk.register_worker(desk.name)
    for _ in range(2):
        await report(desk, worker_id, "complete")
    await report(desk, worker_id, "fail", error="no stock")
    refund_id = await report(desk, worker_id, "fail", error="the bank is closed")
    await report(desk, worker_id, "complete")
    await desk.at.open(f"#workflows?workflow={flow_id}&step=charge")
    await expect(page.locator(".step text.soft")).to_have_text(["undone", "undo failed", "failed"])
    await expect(page.locator(".step.completed")).to_have_count(0)
    await expect(page.locator("tr", has_text=desk.name)).to_contain_text("undo failed")
    await desk.at.sees(f"Undo job {refund_id} and logs")
    await desk.at.click("Retry failed steps")
    await expect(page.locator("dialog")).to_contain_text("The undo of 'charge'")
    assert (await desk.get(f"workflows/{flow_id}"))["status"] == "failed"
    await desk.at.click("Go ahead")
    await desk.eventually(f"workflows/{flow_id}", lambda flow: flow["status"] == "running")


async def test_the_log_follows_the_attempts_of_a_retrying_job(desk: Desk) -> None:
    retry = {"strategy": "fixed", "base_seconds": 3600, "max_seconds": 3600}
    (job_id,) = await desk.waiting_jobs([1], max_retries=5, retry=retry)
    worker_id = await desk.register_worker(desk.name)
    await report(desk, worker_id, "fail", error="first error", log="first log")
    await desk.at.open(f"#jobs?job={job_id}")
    log = desk.at.page.locator("pre.log")
    await expect(log).to_contain_text("first log")
    released = asyncio.Event()

    async def hold(route: Any) -> None:
        await released.wait()
        await route.continue_()

    # The page must not see the job running.
    await desk.at.page.route(re.compile(rf"/v1/jobs/{job_id}\?"), hold)
    await desk.send("PATCH", f"jobs/{job_id}", {"delay_seconds": 0})
    await report(desk, worker_id, "fail", error="second error", log="second log")
    released.set()
    await expect(log).to_contain_text("second log")


async def test_a_tenant_sees_the_pause_of_everything_and_a_burst(desk: Desk) -> None:
    page = desk.at.page
    tenant = await desk.client.access.create("ann", "admin", tenant=desk.name)
    async with Client(desk.at.url, key=tenant.key) as client:
        limits = {"rate": "10/s", "burst": 20}
        await client.transport.json("PATCH", "/v1/queues/mail", limits | {"paused": True})
        await client.transport.json("PATCH", "/v1/tasks/send", limits | {"burst": 30})
    await desk.client.queues.pause("*")
    try:
        await desk.at.open("#queues", tenant.key)
        await desk.at.sees("Everything is paused")
        await expect(page.locator("tr", has_text="mail")).to_contain_text("10/s, burst 20")
        await expect(page.locator("tr", has_text="send")).to_contain_text("10/s, burst 30")
        await desk.at.click("Resume")
        await desk.at.sees("Resumed the queue mail, but everything is still paused")
        await expect(page.locator("tr", has_text="mail")).to_contain_text("everything is paused")
    finally:
        await desk.client.queues.resume("*")


async def test_a_payload_with_a_repeated_key_is_shown_as_its_task_reads_it(desk: Desk) -> None:
    body = f'{{"name":"{desk.name}","payload":{{"a":1,"a":2}}}}'
    await desk.client.transport.request("POST", "/v1/jobs", body.encode())
    await desk.at.open(f"#jobs?filter=name:{desk.name}")
    await expect(desk.at.page.locator("tr", has_text=desk.name)).to_contain_text('{"a":2}')


async def test_an_unreadable_response_is_not_called_a_missing_one(desk: Desk) -> None:
    await desk.at.page.route("**/v1/queues?*", lambda route: route.fulfill(body="<html>"))
    await desk.at.open("#queues")
    await desk.at.sees("the node's response is not valid JSON")


async def test_a_rerun_names_the_date_of_the_run_after_a_change_of_zone(desk: Desk) -> None:
    path = f"schedules/{desk.name}"
    workflow = {"name": desk.name, "steps": [{"id": "a", "name": desk.name, "queue": desk.name}]}
    nightly = {"schedule": "0 2 * * *", "timezone": "Europe/Berlin", "workflow": workflow}
    await desk.send("PUT", path, nightly)
    await desk.send("POST", f"{path}/backfill", {"from": "2025-05-10", "to": "2025-05-10"})
    job_id = await report(desk, await desk.register_worker(desk.name), "complete")
    await desk.send("PATCH", path, {"timezone": "America/Los_Angeles"})
    tags = (await desk.get(f"jobs/{job_id}"))["tags"]
    flow_id = min(tag for tag in tags if tag.startswith("workflow:")).removeprefix("workflow:")
    await desk.at.open(f"#workflows?workflow={flow_id}")
    await desk.at.click("Rerun…")
    await desk.at.page.locator("dialog [name=scope]").select_option(label="A range of dates")
    await expect(desk.at.page.locator("dialog .again .soft")).to_have_text("2025-05-10")


async def test_the_grid_marks_a_step_whose_undo_has_failed(desk: Desk) -> None:
    job = {"name": desk.name, "queue": desk.name, "max_retries": 0}
    steps = [
        {"id": "hold", **job, "undo": job},
        {"id": "charge", **job, "undo": job, "after": ["hold"]},
        {"id": "ship", **job, "after": ["charge"]},
    ]
    path = f"schedules/{desk.name}"
    nightly = {"schedule": "0 2 * * *", "workflow": {"name": desk.name, "steps": steps}}
    await desk.send("PUT", path, nightly)
    await desk.send("POST", f"{path}/backfill", {"from": "2025-05-10", "to": "2025-05-10"})
    worker_id = await desk.register_worker(desk.name)
    for _ in range(2):
        await report(desk, worker_id, "complete")
    for _ in range(2):
        await report(desk, worker_id, "fail", error="the bank is closed")
    await report(desk, worker_id, "complete")
    await desk.at.open(f"#schedules?grid={desk.name}")
    cells = {"charge, 2025-05-10: undo failed": "failed", "hold, 2025-05-10: undone": "cancelled"}
    for label, style in cells.items():
        await expect(desk.at.page.get_by_label(label)).to_have_class(re.compile(f"cell {style}"))


async def test_a_failed_undo_leads_to_its_dead_letter_and_its_workflow(desk: Desk) -> None:
    page = desk.at.page
    job = {"name": desk.name, "queue": desk.name, "max_retries": 0}
    steps = [{"id": "charge", **job, "undo": job}, {"id": "ship", **job, "after": ["charge"]}]
    flow = await desk.send("POST", "workflows", {"name": desk.name, "key": "o-47", "steps": steps})
    worker_id = await desk.register_worker(desk.name)
    await report(desk, worker_id, "complete")
    await report(desk, worker_id, "fail", error="no stock")
    refund_id = await report(desk, worker_id, "fail", error="the bank is closed")
    await desk.at.open(f"#workflows?workflow={flow['id']}")
    await expect(page.locator("p.under", has_text="Key")).to_contain_text("o-47")
    await desk.at.open("#now")
    await page.locator(".needs a", has_text=f"job {refund_id} of {desk.name}").click()
    await expect(page.locator("p.error", has_text="effect remains")).to_contain_text("“Replay”")
