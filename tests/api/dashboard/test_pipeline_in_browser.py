"""A scheduled pipeline in a real browser: the grid, backfill, rerun, marks and the Gantt chart."""

import re
import signal
from collections import Counter, defaultdict
from datetime import date, timedelta
from pathlib import Path

import pytest
from browser import IN_SHARED_BROWSER, Browsing, browsing, expect
from dashboard_pipeline import AFTER, FROM_LOAD, app, entries, runs, schedule
from dashboard_shop import ask

from chaos.live.processes import LocalCluster
from quorate import Client, Worker
from quorate.testing import local_node

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), *IN_SHARED_BROWSER]


def days(first: str, count: int) -> list[str]:
    return [str(date.fromisoformat(first) + timedelta(days=number)) for number in range(count)]


async def shows_cells(at: Browsing, status: str, count: int) -> None:
    """Waits until the grid has at least so many cells with this status."""
    await at.page.locator(f"tbody .cell.{status}").nth(count - 1).wait_for()


async def finish_runs(at: Browsing, client: Client) -> list[str]:
    """Waits until the dialog has sent its request and all runs have ended, and refreshes the page.
    Returns the statuses, newest first."""
    await at.closes_dialog()
    dates = (await client.schedules.dates("sales")).items
    ended = [(await client.workflows.get(run.workflow_id, wait=120)).status for run in dates]
    await at.page.evaluate("document.dispatchEvent(new Event('look'))")
    return ended


@pytest.mark.in_ci
@pytest.mark.counts_work
async def test_a_pipeline_is_backfilled_repaired_and_rerun(tmp_path: Path) -> None:
    """The range includes the night in which the clocks go forward, so 02:00 does not exist."""
    ledger, (first, broken, last) = tmp_path / "ledger", days("2025-03-29", 3)
    (tmp_path / f"{broken}.load_warehouse").touch()
    async with (
        local_node() as url,
        Client([url]) as client,
        Worker(app, nodes=[url], grace=0),
        browsing(url, timezone_id="America/Los_Angeles") as at,
    ):
        await ask(client, "PUT", "/v1/schedules/sales", schedule(ledger))
        await at.open("#schedules")
        await at.click("sales", "row")
        await at.click("Backfill…")
        await at.fill({"from": last, "to": first})
        await at.sees("Last date: ")
        await expect(at.page.get_by_role("button", name="Start runs")).to_be_disabled()
        await at.fill({"from": first, "to": last})
        await at.click("Start 3 runs")
        await finish_runs(at, client)
        await at.sees("2 of 3 succeeded, 1 failed")

        await at.click(f"load_warehouse, {broken}: failed")
        await at.sees("has no column <b>amount</b>")
        await at.click("Mark as…")
        await at.click("Mark as completed")
        await at.page.get_by_role("button", name=re.compile(r"Earlier job .*failed")).wait_for()
        await finish_runs(at, client)
        await shows_cells(at, "completed", 60)
        expected = Counter((day, step) for day in (first, broken, last) for step in AFTER)
        del expected[broken, "load_warehouse"]
        assert runs(ledger) == expected

        await at.page.get_by_role("button", name=f"load_warehouse, {broken}").focus()
        await at.page.keyboard.press("ArrowRight")
        await at.page.keyboard.press("Enter")
        await at.page.get_by_role("heading", name=f"sales {last}").wait_for()
        await at.click("Gantt")
        await at.click("publish: completed, started")
        await at.page.get_by_role("region", name="Step publish").wait_for()
        await at.click("Rerun from here…")
        await at.sees("This clears 3 steps in 1 run.")
        await at.page.locator("[name=scope]").select_option("dates")
        await at.fill({"from": broken})
        await at.page.locator("[name=graph]").select_option("current")
        await at.sees("This clears 6 steps in 2 runs.")
        assert runs(ledger) == expected
        await at.click("Rerun 6 steps")
        expected.update((day, step) for day in (broken, last) for step in FROM_LOAD[-3:])
        await at.until(lambda: runs(ledger) >= expected)  # A run is "completed" until its turn.
        assert await finish_runs(at, client) == ["completed"] * 3
        assert runs(ledger) == expected


async def test_a_tenant_cancels_a_backfill_on_a_phone_and_its_viewer_watches(
    tmp_path: Path,
) -> None:
    phone = {"viewport": {"width": 390, "height": 800}, "color_scheme": "dark"}
    payload = {"for": "<i>acme {{ quorate.run_date }}"}
    # JavaScript objects have a `constructor`, and viewers do not get fields named `output`.
    steps = [{"id": "constructor", "name": "t", "payload": payload},
             {"id": "output", "name": "t", "after": ["constructor"]}]  # fmt: skip
    definition = {**schedule(tmp_path), "workflow": {"name": "<u>flow</u>", "steps": steps}}
    async with local_node() as url, Client(url) as anybody, browsing(url, **phone) as at:
        first = await anybody.access.init()
        async with Client(url, key=first.key) as admin:
            lead = await admin.access.create("lead", "submitter", tenant="red")
            viewer = await admin.access.create("ann", "viewer", tenant="red")
        async with Client(url, key=lead.key) as client:
            await ask(client, "PUT", "/v1/schedules/sales", definition)
            await client.workflows.submit("other", [{"id": "a", "name": "t"}])
        await at.open("#schedules?grid=sales", key=lead.key)
        await at.click("Backfill…")
        await at.fill({"from": "2025-03-01", "to": "2025-03-31", "max_parallel": "2"})
        await at.fill({"note": "<s>again</s>"})
        await at.click("Start 31 runs")
        await at.sees("0 of 31 succeeded, 2 running, 29 waiting")
        await at.sees("<s>again</s>")
        await at.click("Cancel…")
        await at.page.get_by_label("Also cancel the runs").check()
        await at.click("Cancel backfill")
        await at.sees("0 of 31 succeeded, 2 cancelled, 29 skipped")
        assert await at.page.evaluate("document.documentElement.scrollWidth") <= 390

        await at.click("Workflows", "link")
        await at.page.get_by_role("row", name="other").wait_for()
        await at.page.get_by_label("Search workflows").fill("ACME")
        await at.page.keyboard.press("Enter")
        await at.page.get_by_role("row", name="other").wait_for(state="detached")
        await at.page.get_by_role("row", name="for=<i>acme 2025-03-02").click()
        await at.page.get_by_role("heading", name="<u>flow</u> 2025-03-02").wait_for()

        await at.open("#schedules?grid=sales", key=viewer.key)
        await at.click("output, 2025-03-01: ")
        for name in ("Backfill…", "Rerun from here…", "Mark as…"):
            await at.page.get_by_role("button", name=name, disabled=True).wait_for()


# -- three nodes -----------------------------------------------------------------------------------


async def replace_leader(cluster: LocalCluster) -> None:
    leader = await cluster.leader()
    leader.signal(signal.SIGKILL)
    await leader.wait()
    await cluster.start_nodes()


async def kill_leaders_during(cluster: LocalCluster, ledger: Path, counts: list[int]) -> None:
    """Kills the leader each time the ledger reaches one of these lengths."""
    for count in counts:

        async def is_reached(count: int = count) -> bool:
            return len(entries(ledger)) >= count

        await cluster.until(is_reached, f"{count} steps to run")
        await replace_leader(cluster)


async def click_without_leader(cluster: LocalCluster, at: Browsing, name: str) -> None:
    """Kills the leader as soon as the dry run has enabled this button, and clicks the button."""
    await at.page.get_by_role("button", name=name, disabled=False).wait_for()
    leader = await cluster.leader()
    leader.signal(signal.SIGKILL)
    await at.click(name)
    await leader.wait()
    await cluster.start_nodes()
    await at.closes_dialog()


@pytest.mark.in_ci
@pytest.mark.counts_work
@pytest.mark.nightly
@pytest.mark.timeout(900)
async def test_a_month_is_backfilled_and_a_week_rerun_while_leaders_die(tmp_path: Path) -> None:
    """Two days fail. The rerun repairs the day within its range, and leaves the other alone."""
    ledger, month, week = tmp_path / "ledger", days("2025-03-01", 31), days("2025-03-25", 7)
    broken = {"2025-03-09": FROM_LOAD[4:], "2025-03-26": FROM_LOAD}  # the steps that do not run
    for day, steps in broken.items():
        (tmp_path / f"{day}.{steps[0]}").touch()
    async with LocalCluster(tmp_path) as cluster, Client(cluster.urls) as client:
        path = f"{Path(__file__).parents[3]}:{Path(__file__).parent}"
        await cluster.worker("etl", "dashboard_pipeline:app", 16, env={"PYTHONPATH": path})
        await ask(client, "PUT", "/v1/schedules/sales", schedule(ledger, seconds=0.1))
        async with browsing((await cluster.leader()).url) as at:
            at.page.set_default_timeout(180_000)
            await at.open("#schedules?grid=sales")
            await at.click("Backfill…")
            await at.fill({"from": month[0], "to": month[-1], "max_parallel": "5"})
            await click_without_leader(cluster, at, "Start 31 runs")
            await kill_leaders_during(cluster, ledger, [150, 400])
            await at.sees("29 of 31 succeeded, 2 failed")
            await shows_cells(at, "completed", 31 * 20 - 12)
            await at.picture("dashboard-grid")
            backfilled = len(entries(ledger))
            (tmp_path / "2025-03-26.load_warehouse").unlink()

            await at.click("load_warehouse")
            await at.fill({"from": week[0], "to": week[-1], "max_parallel": "2"})
            await at.sees("This clears 56 steps in 7 runs.")
            await click_without_leader(cluster, at, "Rerun 56 steps")
            await kill_leaders_during(cluster, ledger, [backfilled + 15])
            assert Counter(await finish_runs(at, client)) == {"completed": 30, "failed": 1}
            await shows_cells(at, "completed", 31 * 20 - 4)
        assert len((await cluster.get("/v1/schedules/sales/backfills"))["items"]) == 1

    # Delivery is at least once, so a job may be listed twice. A step must not get a second job.
    written = entries(ledger)
    in_backfill = {(d, step) for d in month for step in AFTER if step not in broken.get(d, ())}
    in_rerun = {(day, step) for day in week for step in FROM_LOAD}
    for phase, expected in (written[:backfilled], in_backfill), (written[backfilled:], in_rerun):
        assert Counter((entry.day, entry.step) for entry in set(phase)) == Counter(expected)
        done = defaultdict[str, set[str]](set)
        for day, step, _ in phase:
            needed = {before for before in AFTER[step] if (day, before) in expected}
            assert needed <= done[day], f"{step} ran too early on {day}"
            done[day].add(step)


async def test_a_deleted_schedule_and_skipped_dates_are_named(tmp_path: Path) -> None:
    async with local_node() as url, Client([url]) as client, browsing(url) as at:
        await ask(client, "PUT", "/v1/schedules/sales", schedule(tmp_path))
        for _ in range(2):
            await client.schedules.backfill("sales", "2025-03-01", "2025-03-01")
        await client.schedules.delete("sales")
        await at.open("#schedules")
        await at.sees("deleted schedule “sales”")
        await at.click("Undo…")
        await at.click("Restore schedule “sales”")
        await at.click("sales", "row")
        await at.sees("Skipped 2025-03-01: a run of this occurrence was still active")
