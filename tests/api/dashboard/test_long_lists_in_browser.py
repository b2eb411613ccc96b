"""Tests that lists of over 500 rows have pages and a search, and that none ends silently."""

import asyncio
from itertools import batched
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest
from browser import IN_SHARED_BROWSER, expect

if TYPE_CHECKING:
    from dashboard_desk import Desk

pytestmark = [pytest.mark.needs_program("chromium"), pytest.mark.slow, *IN_SHARED_BROWSER]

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
