"""Each screen shows the state that the API has, and offers a way to what the user looks for.

All tests share one node, and each has its own names."""

import asyncio
import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from browser import IN_SHARED_BROWSER, expect
from dashboard_desk import Desk

from cluster.actors.alerts import evaluator
from quorate import Client, Context, NonRetryable, Scheduler, Worker
from quorate.application.manifest import manifest_of
from quorate.wire.applications import DeployRequest

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]

PHONE = {"width": 390, "height": 800}
SCREENS = "now jobs failures questions schedules workflows templates queues report alerts cluster"


@pytest.fixture(autouse=True, scope="module")
def prompt_alerts() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(evaluator, "CHECK_INTERVAL_S", 0.2)
        yield


async def search(desk: Desk, text: str) -> None:
    box = desk.at.page.locator("[data-filter]")
    await box.fill(text)
    await box.press("Enter")


# -- jobs and workers ------------------------------------------------------------------------------


async def test_functions_that_wait_for_answers_hold_no_slots(desk: Desk) -> None:
    page = desk.at.page
    async with desk.waiting_functions(2):
        counts = await desk.get("jobs/count")
        slots = sum(worker["slots"] for worker in await desk.items("workers"))
        await desk.at.open()
        free = page.locator(".figure", has_text="Free slots").locator("b")
        await expect(free).to_have_text(f"{slots} of {slots}")
        waiting = page.locator(".figure", has_text="Waiting")
        await expect(waiting.locator("b")).to_have_text(
            str(counts["pending"] + counts["running"] - 2)
        )
        await expect(waiting).to_contain_text("2 sleeping")
        await desk.at.open("#jobs?status=pending")
        await desk.at.sees("Waiting without a slot, in all queues: 2 jobs")
        await desk.at.open("#cluster")
        await expect(page.locator("tr", has_text=desk.name)).to_contain_text("0 / 2")


@pytest.mark.in_ci
async def test_a_tenant_sees_the_limit_and_the_pause_for_all_tenants(desk: Desk) -> None:
    tenant = await desk.client.access.create("ann", "operator", tenant=desk.name)
    async with Client(desk.at.url, key=tenant.key) as client:
        await client.submit(desk.name)
    await desk.send("PATCH", f"tasks/{desk.name}", {"concurrency": 1, "paused": True})
    await desk.at.open("#queues", tenant.key)
    row = desk.at.page.locator("tr", has_text=desk.name)
    await expect(row).to_contain_text("for all tenants: paused, 1 at a time")


@pytest.mark.parametrize("scope", ["tenant", "queues"])
async def test_a_key_for_some_queues_cannot_pause_everything(desk: Desk, scope: str) -> None:
    limits: dict[str, Any] = {scope: desk.name if scope == "tenant" else [desk.name]}
    scoped = await desk.client.access.create(desk.name, "operator", **limits)
    await desk.at.open("#queues", scoped.key)
    await expect(desk.at.page.get_by_role("button", name="Pause everything")).to_be_disabled()


@pytest.mark.parametrize("screen", ["queues", "alerts"])
async def test_a_key_for_some_queues_is_refused_once(desk: Desk, screen: str) -> None:
    scoped = await desk.client.access.create(desk.name, "operator", queues=[desk.name])
    await desk.at.open(f"#{screen}", scoped.key)
    await desk.at.sees("this key is for some queues only")
    await expect(desk.at.page.locator("p.empty", has_text="…")).to_have_count(0)
    assert await desk.at.page.get_by_text("this key is for some queues only").count() == 1


async def test_attempts_are_labelled_and_only_steps_are_listed(desk: Desk) -> None:
    app = desk.application()

    errors = [OSError("the bank is closed")]

    @app.task(queue=desk.name, max_retries=1)
    async def order(ctx: Context) -> None:
        await ctx.with_options(undo=lambda _: None).run("reserve", int)
        await ctx.run("charge", int)
        if errors:
            raise errors.pop()

    async with Worker(app):
        job = await order.submit()
        await job.result(30)
    await app.close()
    names = [step["name"] for step in await desk.items(f"jobs/{job.id}/steps")]
    assert any(isinstance(name, list) for name in names)
    await desk.at.open(f"#jobs?job={job.id}")
    await expect(desk.at.page.locator(".steps tr .status")).to_have_text(["reserve", "charge"])
    logged = (await desk.items(f"jobs/{job.id}/logs"))[-1]["attempt"]
    await desk.at.sees(f"Log of attempt {logged} of 2")


async def test_a_repair_starts_at_a_step_that_the_preview_omits(desk: Desk) -> None:
    app = desk.application()
    ledger: list[int] = []

    @app.task(queue=desk.name, max_retries=0)
    async def count(ctx: Context) -> None:
        for number in range(252):
            await ctx.run(f"step-{number}", ledger.append, number)
        if len(ledger) == 252:
            raise NonRetryable("the sum is wrong")

    async with Worker(app):
        job = await count.submit()
        assert (await desk.client.jobs.get(job.id, wait=30)).status == "failed"
        await desk.at.open(f"#jobs?job={job.id}")
        await desk.at.click("Replay…")
        await desk.at.page.locator("dialog select").select_option(label="from another step…")
        await desk.at.fill({"from_step": "step-250"})
        await desk.at.click("Replay 1 job")
        await desk.at.closes_dialog()
        await job.result(30)
    await app.close()
    assert ledger == [*range(252), 250, 251]


async def test_several_words_are_offered_as_a_search_by_argument(desk: Desk) -> None:
    job_id, _ = await desk.waiting_jobs([{"order": 4242}, {"order": 4243}])
    await desk.at.open("#jobs")
    example = f"name:{desk.name}"
    box = desk.at.page.locator("[data-filter]")
    await expect(box).to_have_attribute("placeholder", re.compile(example))
    await search(desk, "order 4242")
    await desk.at.click("Search arguments: args:order=4242")
    await expect(desk.at.page.locator("tbody td:last-child")).to_have_text([job_id])


async def test_the_report_links_to_the_jobs_of_a_creator(desk: Desk) -> None:
    key = await desk.client.access.create(desk.name, "submitter")
    async with Client(desk.at.url, key=key.key) as client:
        job = await client.submit(desk.name)
        await job.cancel()
    creator = f"by={desk.name}"
    await desk.eventually("stats/report?by=tag", lambda report: creator in str(report))
    await desk.at.open("#report?by=tag")
    await desk.at.click(creator, "link")
    await expect(desk.at.page.locator("tr[tabindex] td:last-child")).to_have_text([job.id])


async def test_a_resting_worker_says_so(desk: Desk) -> None:
    def application(*, is_broken: bool) -> Scheduler:
        app = desk.application()

        @app.task(name=desk.name, queue=desk.name, max_retries=20)
        async def export() -> None:
            if is_broken:
                raise OSError("the disk is full")
            await asyncio.sleep(0.2)

        return app

    broken = application(is_broken=True)
    healthy = application(is_broken=False)
    async with Worker(broken, name="full-disk", slots=8), Worker(healthy, slots=1, grace=0):
        await desk.waiting_jobs([None] * 200, max_retries=20)
        await desk.eventually("workers", lambda page: any(w["rests_from"] for w in page["items"]))
        await desk.at.open("#cluster")
        await desk.at.click("full-disk", "row")
        await desk.at.sees(f"This worker keeps failing {desk.name}")
    await broken.close()
    await healthy.close()


async def test_a_worker_beyond_the_first_page_is_found_with_its_state(desk: Desk) -> None:
    others = await asyncio.gather(*(desk.register_worker(f"other-{n}") for n in range(100)))
    name = "a-very-long-host-name-" * 5
    worker_id = await desk.register_worker(name)
    await desk.send("POST", f"workers/{worker_id}/drain", {})
    row = desk.at.page.locator("tr[tabindex]", has_text=name)
    await desk.at.open(f"#cluster?worker={worker_id}")
    await row.wait_for()
    await desk.at.open("#cluster")
    await desk.at.page.get_by_label("Search workers").fill("very-long")
    await row.scroll_into_view_if_needed()
    await expect(row.get_by_text("draining")).to_be_in_viewport(ratio=0.9)
    await asyncio.gather(*(desk.send("DELETE", f"workers/{each}") for each in [*others, worker_id]))


async def test_releases_have_their_states(desk: Desk) -> None:
    app = desk.application()

    @app.task(queue=desk.name)
    async def clean_up() -> None: ...

    for release, is_canary in [("1", False), ("2", False), ("3", False), ("4", True)]:
        request = DeployRequest(manifest_of(app, release), [desk.name], is_canary)
        await desk.client.apps._deploy(desk.name, request)
    await desk.client.apps.retire(desk.name, "1")
    await app.close()
    releases = (await desk.get(f"apps/{desk.name}"))["releases"]
    assert {"canary", "current", "retired"} <= {each["state"] for each in releases}
    await desk.at.open("#apps")
    section = desk.at.page.locator("section", has_text=desk.name)
    for each in releases:
        row = section.get_by_role("row", name=re.compile(rf"^{each['name']} "))
        await expect(row.locator(".status")).to_have_text(each["state"])


# -- workflows -------------------------------------------------------------------------------------


async def test_a_fan_out_counts_its_failures_and_its_idle_time(desk: Desk) -> None:
    app = desk.application()
    flow = app.workflow(desk.name)

    @flow.task(each=[*range(6)], queue=desk.name, max_retries=0)
    async def resize(number: int) -> None:
        assert number < 4

    async def backdate(route: Any) -> None:
        run = await (await route.fetch()).json()
        run["steps"][0]["started_at"] = (datetime.now(UTC) - timedelta(minutes=9)).isoformat()
        await route.fulfill(json=run)

    async with Worker(app, slots=6):
        run = await flow.submit()
        await run.wait(30)
    await app.close()
    failed = (await desk.get(f"workflows/{run.id}"))["steps"][0]["counts"]["failed"]
    await desk.at.page.route(re.compile(rf"/v1/workflows/{run.id}\?"), backdate)
    await desk.at.open(f"#workflows?workflow={run.id}")
    await expect(desk.at.page.locator(".step")).to_contain_text(f"{failed} of 6 failed")
    await desk.at.click("Gantt")
    bar = desk.at.page.locator(".gantt button")
    await expect(bar).to_have_accessible_name(re.compile(r"idle 9 min, ran [\d.]+ m?s$"))
    await desk.at.page.unroute_all(behavior="wait")


async def test_parallel_steps_with_similar_names_can_be_told_apart(desk: Desk) -> None:
    names = [f"extract_customer_orders_region_{number}" for number in range(7)]
    steps = [{"id": name, "name": desk.name, "after": ["export"]} for name in names]
    wait = {"id": "export", "wait_for": {"event": desk.name}}
    run = await desk.send("POST", "workflows", {"name": desk.name, "steps": [wait, *steps]})
    await desk.at.open(f"#workflows?workflow={run['id']}")
    await desk.at.sees("7 steps in parallel")
    labels = await desk.at.page.locator(".step text:not(.soft)").all_text_contents()
    assert len({*labels}) == 8
    await desk.at.click("Gantt")
    bar = desk.at.page.locator(".gantt button").first
    await expect(bar).to_have_accessible_name(re.compile(r"export: .*, waited "))


async def test_a_run_is_found_by_a_parameter_and_shows_it(desk: Desk) -> None:
    app = desk.application()
    flow = app.workflow(desk.name)

    @flow.task(queue=desk.name)
    async def load(customer: int, urgent: bool = False) -> None: ...

    for customer in (4711, 4712):
        await flow.submit({"customer": customer})
    await app.close()
    await desk.at.open("#workflows")
    for text in ("customer=4712", "args:customer=4711"):
        await search(desk, text)
        parameters = desk.at.page.locator("tbody td.text.soft")
        await expect(parameters).to_have_text([text.removeprefix("args:")])
    await desk.at.click(desk.name, "row")
    await expect(desk.at.page.locator(".drawer pre")).to_contain_text('"customer": 4711')


# -- schedules and alerts --------------------------------------------------------------------------


async def test_next_runs_have_the_schedules_zone_the_year_and_the_pause(desk: Desk) -> None:
    yearly = {"name": desk.name, "schedule": "0 2 1 1 *", "timezone": "Asia/Tokyo"}
    await desk.send("PUT", f"schedules/{desk.name}", yearly)
    coming = (await desk.get(f"schedules/{desk.name}/next?count=6"))["next"]
    await desk.at.open(f"#schedules?schedule={desk.name}")
    times = desk.at.page.locator(".coming time")
    await expect(times).to_contain_text([f"{run['local'][:4]}, 02:00 UTC+09:00" for run in coming])
    await desk.client.schedules.pause(desk.name)
    await desk.at.sees("None while it is paused")
    assert await times.count() == 0


async def test_a_workers_task_is_suggested_and_an_unknown_one_gets_a_warning(desk: Desk) -> None:
    at = desk.at
    worker_id = await desk.register_worker("new")
    await at.open("#schedules")
    await at.click("New schedule…")
    await at.page.locator(f"dialog option[value={desk.name}]").first.wait_for(state="attached")
    fields = {"id": desk.name, "name": "misspelt", "queue": desk.name, "schedule": "0 2 1 1 *"}
    await at.fill(fields)
    await at.click("Create schedule")
    await expect(at.page.locator("dialog .warning")).to_contain_text(["misspelt"])
    assert (await desk.get(f"schedules/{desk.name}"))["name"] == "misspelt"
    await desk.send("DELETE", f"workers/{worker_id}")


async def test_an_open_incident_comes_first_and_tells_its_story(desk: Desk) -> None:
    async def fire(name: str, queue: str, **rule: Any) -> None:
        watch = {"watch": "waiting", "limit": 1, "queue": queue}
        await desk.send("PUT", f"alerts/{name}", {**watch, **rule})
        await desk.eventually(f"alerts/{name}", lambda alert: alert["open"])

    await desk.waiting_jobs([1])
    await desk.waiting_jobs([1], queue="brief")
    await fire(desk.name, desk.name, note="Call the bank.")
    await asyncio.gather(*(fire(f"brief-{n}", "brief", quiet_seconds=0) for n in range(22)))
    await desk.send("POST", "jobs/cancel", {"filter": {"name": desk.name}})
    await desk.eventually(
        "incidents?open=true",
        lambda page: [bool(each["clear_since"]) for each in page["items"]] == [True],
    )
    await desk.at.open("#alerts")
    rows = desk.at.page.locator(".incidents tr")
    await expect(rows.first).to_contain_text("the quiet period ends in 5 min")
    await expect(rows.first).to_contain_text("What to do: Call the bank.")
    await expect(rows.nth(1)).to_contain_text((await desk.items("incidents"))[0]["reason"])
    await desk.at.click("Acknowledge")
    await desk.eventually("incidents?open=true", lambda page: page["items"][0]["acknowledged_by"])


async def test_every_screen_fits_a_phone_and_keeps_its_buttons(desk: Desk) -> None:
    page = desk.at.page
    await desk.failed_jobs([{"text": "long" * 50}])
    await desk.waiting_jobs([1])
    await desk.eventually("stats/report", lambda report: desk.name in str(report))
    await page.set_viewport_size(PHONE)
    for screen in SCREENS.split():
        await desk.at.open(f"#{screen}")
        await desk.at.settles()
        assert await page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"], screen
        hidden = page.locator("main [data-route]:not(:visible):not(details *)")
        assert await hidden.count() == 0, screen
    await expect(page.locator(".state")).to_be_in_viewport()
