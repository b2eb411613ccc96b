"""Tests that lists of over 500 rows have pages and a search, and that none ends silently."""

import asyncio
import json
import re
from itertools import batched
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import pytest
from browser import IN_SHARED_BROWSER, expect

from quorate import Scheduler
from quorate.application.manifest import manifest_of

if TYPE_CHECKING:
    from dashboard_desk import Desk

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]

ROWS = 520
YEARLY = {"schedule": "0 0 1 1 *"}
WEBHOOK = {"kind": "webhook", "url": "http://127.0.0.1:1/"}


class LongList(NamedTuple):
    screen: str
    method: str
    path: str
    body: Any


LISTS = {
    "key": LongList("queues", "POST", "limits/customer/{}/pause", {}),
    "task": LongList("queues", "POST", "tasks/{}/pause", {}),
    "queue": LongList("queues", "POST", "queues/{}/pause", {}),
    "schedule": LongList("schedules", "PUT", "schedules/{}", {"name": "t", **YEARLY}),
    "check-in": LongList("schedules", "PUT", "checkins/{}", YEARLY),
    "template": LongList("templates", "PUT", "templates/{}", {"job": {"name": "t"}}),
    "alert": LongList("alerts", "PUT", "alerts/{}", {"watch": "failures", "limit": 1, "task": "t"}),
    "channel": LongList("alerts", "PUT", "channels/{}", WEBHOOK),
}


@pytest.mark.parametrize("noun", LISTS)
async def test_the_last_row_is_reached_by_pages_and_by_search(desk: Desk, noun: str) -> None:
    screen, method, path, body = LISTS[noun]
    names = [f"{desk.name}-{number:03}" for number in range(ROWS)]
    for part in batched(names, 40, strict=True):
        await asyncio.gather(*(desk.send(method, path.format(each), body) for each in part))
    page = desk.at.page
    await desk.at.open(f"#{screen}")
    await desk.at.sees(names[0])
    search = page.get_by_role("searchbox", name=f"Search {noun}s")
    pages = page.get_by_role("group", name=f"Pages of {noun}s")
    for first in names[100::100]:
        await pages.get_by_role("button", name="More").click()
        await desk.at.sees(first)
    await desk.at.sees(names[-1])
    await expect(pages.get_by_role("button", name="More")).to_have_count(0)
    await search.fill(names[-2])
    await expect(page.get_by_text(names[-1])).to_have_count(0)
    await desk.at.sees(names[-2])
    await search.fill("nothing-has-this-name")
    await desk.at.sees(f"No {noun}s match.")


async def test_a_worker_is_found_among_many(desk: Desk) -> None:
    for part in batched(range(ROWS), 40, strict=True):
        await asyncio.gather(*(desk.register_worker(f"host-{number}") for number in part))
    await desk.register_worker("the-last-host")
    await desk.at.open("#cluster")
    await desk.at.page.get_by_role("searchbox").fill("the-last")
    await desk.at.sees("the-last-host")


async def test_an_emptied_last_page_leads_back_to_the_first(desk: Desk) -> None:
    async with desk.waiting_functions(51):
        *_, last = await desk.items("questions?limit=100")
        await desk.at.open("#questions")
        await desk.at.click("More")
        rows = desk.at.page.locator("tbody tr")
        await expect(rows).to_have_count(1)
        await desk.send("POST", f"questions/{last['id']}/answer", {"value": True})
        await expect(rows).to_have_count(50)
        await desk.at.page.get_by_role("searchbox").fill("stop")
        await desk.at.sees("No questions match.")


async def test_the_oldest_undo_is_reached_by_pages_and_by_search(desk: Desk) -> None:
    queues = [f"{desk.name}-{number:03}" for number in range(105)]
    await desk.send("POST", "jobs/batch", [{"name": "t", "queue": each} for each in queues])
    for queue in queues:
        await desk.send("POST", "jobs/cancel", {"filter": {"queue": queue}})
    page = desk.at.page
    await desk.at.open("#jobs")
    await page.get_by_text("more that can be undone").click()
    undos = page.locator(".undoable")
    await undos.get_by_role("button", name="More").click()
    await expect(undos).to_contain_text(queues[0])
    await expect(undos.locator("[data-filter]")).to_have_count(0)  # `/` belongs to the screen.
    search = undos.get_by_role("searchbox")
    await search.fill(queues[50])
    await expect(undos.locator("p", has_text=desk.name)).to_contain_text([queues[50]])
    await expect(undos.get_by_role("button", name="Undo…")).to_have_count(1)
    await search.fill("nothing-has-this-name")
    await desk.at.sees("No operations match.")


async def test_incidents_are_found_by_their_alert_and_their_subject(desk: Desk) -> None:
    for subject in ("mail", "bank"):
        await desk.waiting_jobs([1], queue=f"{desk.name}-{subject}")
    alerts = {f"{desk.name}-slow": f"{desk.name}-mail", f"{desk.name}-stuck": f"{desk.name}-bank"}
    for name, queue in alerts.items():
        await desk.send("PUT", f"alerts/{name}", {"watch": "waiting", "limit": 1, "queue": queue})
        await desk.eventually(f"alerts/{name}", lambda alert: alert["open"])
    await desk.at.open("#alerts")
    rows = desk.at.page.locator(".incidents tr")
    search = desk.at.page.get_by_role("searchbox", name="Search incidents")
    await expect(rows).to_have_count(2)
    await search.fill("STUCK")
    await expect(rows).to_have_text([re.compile(f"{desk.name}-stuck")])
    await search.fill(f"{desk.name}-mail")
    await expect(rows).to_have_text([re.compile(f"{desk.name}-slow")])
    await search.fill("nothing-has-this-name")
    await desk.at.sees("No incidents match.")


async def test_the_last_application_is_reached_by_pages_and_by_search(desk: Desk) -> None:
    names = [f"{desk.name}-{number:02}" for number in range(52)]
    for name in names:
        manifest = manifest_of(Scheduler(desk.at.url, name=name), "1")
        version = {"manifest": manifest, "queues": [name], "starts_worker": True}
        await desk.send("POST", f"apps/{name}/versions", json.loads(msgspec.json.encode(version)))
    await desk.at.open("#apps")
    headings = desk.at.page.get_by_role("heading", name=desk.name)
    search = desk.at.page.get_by_role("searchbox", name="Search applications")
    await search.fill(names[-1])
    await expect(headings).to_have_text(names[-1:])
    await search.fill("nothing-has-this-name")
    await desk.at.sees("No applications match.")
    await search.fill(desk.name)  # Other tests may have left applications on this node.
    await expect(headings).to_have_text(names[:50])
    await desk.at.click("More")
    await expect(headings).to_have_text(names[50:])
