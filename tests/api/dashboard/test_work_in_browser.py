"""Tests job actions, a worker's current jobs, and workflow graphs, in a real browser."""

import msgspec
import pytest
from browser import IN_SHARED_BROWSER, browsing
from dashboard_shop import application, ask, charge, shop_node

from quorate import Client, Worker
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


@pytest.mark.in_ci
async def test_a_workers_page_shows_its_running_jobs() -> None:
    async with (
        local_node() as url,
        Client([url]) as client,
        Worker(application(url), nodes=[url], name="till-1", grace=0),
        browsing(url) as at,
    ):
        payload = {"path": "/videos/launch.mov", "codec": "av1"}
        job = await client.submit("encode_video", payload, queue="media")
        await at.open("#cluster")
        await at.click("till-1", "row")
        await at.sees("encode_video segment")
        await at.click(job.id)
        await at.sees("encoded 2 of 600 segments")
        await client.submit("train", queue="gpu")
        await at.open("#cluster")
        await at.refreshes_until("More workers would help")


async def test_a_job_that_waits_is_changed_and_runs_at_once() -> None:
    async with (
        local_node() as url,
        Client([url]) as client,
        Worker(application(url), nodes=[url], grace=0),
        browsing(url) as at,
    ):
        payload = {"path": "/photos/1.jpg", "width": 0}
        job = await client.submit("resize_image", payload, queue="media", delay="1h")
        await at.open(f"#jobs?job={job.id}")
        await at.click("Change…")
        await at.page.locator("textarea").fill('{"path": "/photos/1.jpg", "width": 80}')
        await at.click("Save changes")
        await at.closes_dialog()
        await at.click("Run now")
        assert await job.result(30) == "/photos/1.jpg@80"
        await at.sees('"/photos/1.jpg@80"')


@pytest.mark.in_ci
@pytest.mark.counts_work
async def test_all_matching_jobs_are_counted_purged_and_restored() -> None:
    async with (
        local_node() as url,
        Client([url]) as client,
        Worker(application(url), nodes=[url], grace=0),
        browsing(url) as at,
    ):
        await ask(client, "POST", "/v1/jobs/batch", [charge(number, None) for number in range(60)])
        await at.open("#jobs?status=failed&filter=queue:billing")
        await at.sees("Failed 60")
        await at.page.get_by_label("Select all on this page").check()
        await at.click("Select all 60 that match")
        await at.click("Purge 60")
        await at.click("Purge 60 jobs")
        await at.sees("No job matches.")
        await at.click("Undo…")
        await at.click("Restore 60 jobs")
        await at.sees("Failed 60")


async def test_a_replay_continues_after_a_part_in_which_every_job_conflicts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The two newest dead letters fill one request, and other jobs hold their unique keys."""
    monkeypatch.setattr("cluster.services.dead_letters.operations.IDS_MAX", 2)
    monkeypatch.setattr("cluster.services.jobs.bulk_selection.IDS_MAX", 2)
    monkeypatch.setattr("cluster.services.bulk.cancel_retry_status.IDS_MAX", 2)
    keys = [{}, *({"unique_key": key, "unique_ttl_seconds": 0} for key in "ab")]
    async with shop_node() as url, Client([url]) as client:
        async with Worker(application(url), nodes=[url], grace=0):
            failing = [{**charge(0, None), **key} for key in keys]
            told = await ask(client, "POST", "/v1/jobs/batch", failing)
            for job_id in msgspec.json.decode(told.body)["ids"]:
                assert (await client.jobs.get(job_id, wait=60)).status == "failed"
        await ask(client, "POST", "/v1/jobs/batch", failing[1:])
        async with browsing(url) as at:
            await at.open("#failures")
            await at.click("CardMissing", "row")
            await at.click("Fix and replay 3 jobs")
            await at.click("Replay 3 jobs")
            await at.sees("2 jobs failed permanently")


# Counts the points of edges, except their ends, that lie inside a box or outside the picture.
HIDDEN = """() => {
  const frame = document.querySelector("svg.graph").getBoundingClientRect();
  const boxes = [...document.querySelectorAll(".step .box")]
    .map((box) => box.getBoundingClientRect());
  const isIn = ({ x, y }, { left, right, top, bottom }) =>
    x > left + 2 && x < right - 2 && y > top + 2 && y < bottom - 2;
  return [...document.querySelectorAll(".edge")].flatMap((edge) => {
    const [length, place] = [edge.getTotalLength(), edge.getScreenCTM()];
    return Array.from({ length: 99 }, (_, at) => edge.getPointAtLength(((at + 1) / 100) * length))
      .map((point) => point.matrixTransform(place))
      .filter((point) => !isIn(point, frame) || boxes.some((box) => isIn(point, box)));
  }).length;
}"""


async def test_no_edge_of_a_graph_runs_behind_a_step() -> None:
    after = {"a": "", "b": "a", "c": "a", "d": "a", "e": "b", "f": "ce", "g": "adf"}
    steps = [{"id": name, "name": "t", "after": [*before]} for name, before in after.items()]
    async with local_node() as url, Client([url]) as client, browsing(url) as at:
        await ask(client, "POST", "/v1/workflows", {"name": "order", "steps": steps})
        await at.open("#workflows")
        await at.click("order", "row")
        await at.page.locator(".edge").nth(8).wait_for(state="attached")
        assert await at.page.locator(".edge").count() == 9
        assert await at.page.evaluate(HIDDEN) == 0


@pytest.mark.in_ci
async def test_a_step_shows_its_condition_on_another_steps_result() -> None:
    when = {"pointer": "/total", "op": ">", "value": 100}
    steps = [
        {"id": "price", "name": "t"},
        {"id": "review", "name": "t", "after": [{"step": "price", "when": when}]},
    ]
    async with local_node() as url, Client([url]) as client, browsing(url) as at:
        await ask(client, "POST", "/v1/workflows", {"name": "order", "steps": steps})
        await at.open("#workflows")
        await at.click("order", "row")
        await at.page.locator(".edge.when").wait_for(state="attached")
        await at.page.locator(".step", has_text="review").click()
        await at.sees("Begins when price returns /total > 100")
