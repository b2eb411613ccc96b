"""Tests the dashboard in a real browser: main tasks, keyboard use, XSS and leader failover."""

import re
import signal
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec
import pytest
from browser import IN_SHARED_BROWSER, Browsing, browsing, expect
from dashboard_shop import FAILURES, ask, customers, open_shop, shop_node

from chaos.live.processes import LocalCluster
from quorate import Client
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]

CLICKS_MAX = 10


async def get(client: Client, path: str) -> Any:
    return msgspec.json.decode((await client.transport.request("GET", path)).body)


@pytest.mark.in_ci
@pytest.mark.counts_work
async def test_the_cause_of_many_failures_is_found_fixed_and_replayed() -> None:
    async with shop_node() as url, open_shop(url) as client, browsing(url) as at:
        async with customers(client):
            await at.open()
            await at.sees("no worker serves this queue and runs this task")
            await at.sees("CardMissing: customer # has no card on file")
            await at.picture("dashboard-now")
        await at.page.locator(".chart svg").last.dispatch_event("pointermove", {"clientX": 500})
        await at.page.locator(".chart .hover").nth(1).wait_for(state="attached")
        cursor_times = await at.page.locator(".chart time").all_inner_texts()
        assert len(cursor_times) == 2 and len(set(cursor_times)) == 1  # The charts share an axis.
        before = {job["id"]: job for job in (await get(client, "/v1/dlq?limit=500"))["items"]}

        await at.click("Failures", "link")
        await at.click("CardMissing", "row")
        await at.click(f"Fix and replay {FAILURES['card']} jobs")
        payload = at.page.locator("textarea")
        await expect(payload).to_have_value(re.compile('"card": null'))
        text = await payload.input_value()
        await payload.fill(text.replace("null", '"visa"'))
        await at.sees('card: "visa"')
        await at.picture("dashboard-replay")
        await at.click(f"Replay {FAILURES['card']} jobs")
        await at.page.get_by_text("CardMissing").first.wait_for(state="detached")
        assert at.clicks <= CLICKS_MAX

        left = {job["id"] for job in (await get(client, "/v1/dlq?limit=500"))["items"]}
        mended = [job for job_id, job in before.items() if job_id not in left]
        assert len(mended) == FAILURES["card"]
        for job in mended[:5]:
            ended = await get(client, f"/v1/jobs/{job['id']}?wait=30")
            assert ended["status"] == "completed"
            assert ended["payload"] == {**job["payload"], "card": "visa"}


async def test_a_running_job_is_followed_by_keyboard_on_a_phone_in_dark_mode() -> None:
    phone = {"viewport": {"width": 390, "height": 800}, "color_scheme": "dark"}
    async with local_node() as url, open_shop(url), browsing(url, **phone) as at:
        await at.open()
        await at.page.keyboard.press("j")
        await at.page.keyboard.press("/")
        await at.page.keyboard.type("nme:encode_video")
        await at.page.keyboard.press("Enter")
        await at.sees("there is no field “nme”: use queue, name, tag, error")
        await at.page.keyboard.press("Control+a")
        await at.page.keyboard.type("name:encode_video")
        await at.page.keyboard.press("Enter")
        await at.page.get_by_role("row", name="resize_image").first.wait_for(state="detached")
        await at.page.get_by_role("row", name="encode_video").wait_for()
        await at.page.keyboard.press("ArrowDown")
        await at.page.keyboard.press("Enter")
        await at.sees("encoded 12 of 600 segments")
        assert "filter=name%3Aencode_video" in at.page.url and "job=" in at.page.url
        await at.picture("dashboard-phone")
        width = await at.page.evaluate("document.documentElement.scrollWidth")
        assert width == 390  # no horizontal overflow
        await at.page.keyboard.press("Escape")
        await at.page.locator(".drawer").wait_for(state="detached")


FAST_KEYS = """async () => {
  const press = (key) =>
    document.body.dispatchEvent(new KeyboardEvent("keydown", { key, bubbles: true }));
  press("j");
  await null; await null;
  press("/");
  const box = document.activeElement;
  box.value = "name:resize";
  box.dispatchEvent(new Event("input", { bubbles: true }));
  for (let frame = 0; frame < 5; frame++) await new Promise(requestAnimationFrame);
  return document.activeElement.value;
}"""


async def test_keys_pressed_faster_than_the_screen_is_drawn_all_count() -> None:
    async with local_node() as url, browsing(url) as at:
        await at.open()
        assert await at.page.evaluate(FAST_KEYS) == "name:resize"
        await at.page.keyboard.press("Escape")
        await at.page.evaluate("document.activeElement.blur()")
        await at.page.keyboard.press("p")
        await at.sees("Paused")
        await at.page.keyboard.press("p")
        await at.page.get_by_text("Paused").wait_for(state="detached")


PLACES = (
    "now", "jobs", "jobs?status=running", "failures", "schedules", "workflows", "queues", "cluster",
    "alerts", "report", "report?by=queue", "report?by=tag",
)  # fmt: skip
MARK = "window.hurt=1"
ATTACKS = (
    f"<script>{MARK}</script>",
    f"<img src=x onerror={MARK}>",
    f'"><svg onload={MARK}>',
    f"javascript:{MARK}",
    f"</pre></textarea></title><iframe srcdoc='<script>parent.{MARK}</script>'>",
    "<link rel=stylesheet href=/stolen.css>",
    f"{{{{constructor.constructor('{MARK}')()}}}}",
    f"${{{MARK}}}`",
    "<base href=/stolen/><form action=/stolen><button>x</button></form>",
    "\u202e\u2066gnp.exe",
)


def hostile_jobs() -> list[dict[str, Any]]:
    """Returns about 200 jobs with an injection attempt in every free-text field."""
    return [
        {"name": ATTACKS[n % 10], "queue": ATTACKS[n // 10 % 10], "tags": [ATTACKS[(n + 3) % 9]],
         "payload": {ATTACKS[(n + 1) % 10]: ATTACKS[n % 10]}, "max_retries": 0,
         "description": ATTACKS[n % 10], "metadata": {"a": ATTACKS[n % 10]}}
        for n in range(250)
        if n % 10 != 9 and n // 10 % 10 != 9
    ]  # fmt: skip


async def fail_hostile(client: Client) -> None:
    """Fails jobs as a worker whose name, errors and logs contain injection attempts too."""
    names = list(ATTACKS[:9])
    labels = {ATTACKS[0]: ATTACKS[1]}
    body = {
        "speaks": [],
        "name": ATTACKS[1],
        "slots": 100,
        "queues": names,
        "tasks": names,
        "labels": labels,
    }
    worker = msgspec.json.decode((await ask(client, "POST", "/v1/workers", body)).body)
    wanted = {"max": 60}
    path = f"/v1/workers/{worker['worker_id']}/poll"
    taken = msgspec.json.decode((await ask(client, "POST", path, wanted)).body)["jobs"]
    for n, job in enumerate(taken[:-5]):
        text = ATTACKS[n % 10]
        report = {"attempt": job["attempt"], "error": text, "error_type": text, "log": text}
        await ask(client, "PUT", f"/v1/jobs/{job['job_id']}/fail", {**report, "retryable": False})
    for job in taken[-5:]:
        said = {"attempt": job["attempt"], "message": ATTACKS[0]}
        await ask(client, "PUT", f"/v1/jobs/{job['job_id']}/progress", said)


async def attack_operators(client: Client) -> None:
    """Puts injection attempts into tasks, limits, channels, alerts and job requirements."""
    first, second, third = (quote(text, safe="") for text in ATTACKS[:3])
    down = {"open": True, "note": ATTACKS[3]}
    await ask(client, "POST", f"/v1/tasks/{first}/breaker", down)
    await ask(client, "POST", f"/v1/tasks/{second}/pause", {"note": ATTACKS[4]})
    await ask(client, "PUT", f"/v1/limits/{first}/{second}", {"breaker": 3})
    await ask(client, "POST", f"/v1/limits/{first}/{second}/breaker", down)
    channel = {"kind": "slack", "url": "http://127.0.0.1:9/"}
    await ask(client, "PUT", f"/v1/channels/{third}", channel)
    alert = {"watch": "waiting", "limit": 1, "queue": ATTACKS[0], "note": ATTACKS[1]}
    await ask(client, "PUT", f"/v1/alerts/{first}", alert)
    keyed = {"keys": {ATTACKS[0]: ATTACKS[1]}, "requires": {ATTACKS[2]: ATTACKS[3]}}
    await ask(client, "POST", "/v1/jobs", {"name": ATTACKS[0], "queue": ATTACKS[0], **keyed})


async def look_around(at: Browsing) -> None:
    for place in PLACES:
        await at.page.evaluate("place => { location.hash = place }", place)
        await at.settles()
        row = at.page.locator("tbody tr[tabindex]").first
        if await row.count():
            await row.click()
            await at.page.locator(".drawer, .opened").first.wait_for()
            await at.settles()


@pytest.mark.in_ci
async def test_injected_markup_is_shown_as_text() -> None:
    async with local_node(worker_ttl_seconds=600) as url, Client([url]) as client:
        await client.upgrade()
        await ask(client, "POST", "/v1/jobs/batch", hostile_jobs())
        await fail_hostile(client)
        schedule = {"name": ATTACKS[0], "every_seconds": 3600, "payload": ATTACKS[1]}
        await ask(client, "PUT", "/v1/schedules/s", schedule)
        await ask(client, "POST", "/v1/schedules/s/pause", {"note": ATTACKS[2]})
        steps = [
            {"id": "a", "name": ATTACKS[3]}, {"id": "b", "name": ATTACKS[4], "after": ["a"]},
            {"id": "c", "wait_for": {"event": ATTACKS[6]}},
        ]  # fmt: skip
        await ask(client, "POST", "/v1/workflows", {"name": ATTACKS[5], "steps": steps})
        await attack_operators(client)
        async with browsing(url) as at:
            await at.open()
            await look_around(at)
            await at.page.evaluate("location.hash = 'failures'")
            await at.sees(ATTACKS[1])  # shown literally
            assert await at.page.evaluate("window.hurt") is None
            assert await at.page.evaluate("document.querySelectorAll('iframe, base').length") == 0


async def waiting(at: Browsing, count: int) -> None:
    """Waits until the page shows `count` waiting jobs."""
    await at.page.get_by_role("link", name=re.compile(rf"^Waiting {count}\b")).wait_for()


@pytest.mark.in_ci
@pytest.mark.counts_work
@pytest.mark.usefixtures("forked")
async def test_a_page_outlives_the_leader(tmp_path: Path) -> None:
    async with LocalCluster(tmp_path) as cluster:
        leader = await cluster.leader()
        follower = next(node for node in cluster.nodes if node is not leader)
        async with Client(cluster.urls) as client, browsing(follower.url) as at:
            await at.open()
            orphan = await at.beside(leader.url)
            await ask(client, "POST", "/v1/jobs", {"name": "a"})
            await waiting(at, 1)
            await waiting(orphan, 1)
            await orphan.settles()  # It has loaded the members, to which it will offer links.
            leader.signal(signal.SIGKILL)
            await leader.wait()
            await ask(client, "POST", "/v1/jobs", {"name": "b"})  # waits for a new leader
            await waiting(at, 2)  # the page updates without a reload
            await orphan.sees("This node does not answer.")
            others = orphan.page.get_by_role("alert").get_by_role("link")
            await expect(others).to_have_count(2)
            assert {await link.get_attribute("href") for link in await others.all()} == {
                f"{node.url}/" for node in cluster.nodes if node is not leader
            }
            other = next(node for node in cluster.nodes if node not in (leader, follower))
            other.signal(signal.SIGKILL)
            await at.sees("No leader is known")
