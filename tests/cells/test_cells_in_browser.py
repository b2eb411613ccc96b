"""The dashboard lists all cells, and shows the cell that the user chooses."""

from pathlib import Path

import pytest

from tests.api.dashboard.browser import browsing, expect, needs_chromium
from tests.cells.cell_rig import ADMIN, running_cells, until

pytestmark = [pytest.mark.real, pytest.mark.needs_program("chromium"), needs_chromium]


async def test_a_user_switches_to_another_cell(tmp_path: Path) -> None:
    async with running_cells(tmp_path, "c2", has_tls=False) as cells:
        red = await cells.tenant("red", "c2")
        await cells.must("home", "POST", "/v1/jobs", {"name": "bake_bread"}, red)
        async with browsing(cells.url("home")) as at:
            await at.open(f"#key={ADMIN}")
            await at.click("Cluster", "link")
            await at.click("c2")
            await at.sees(cells.nodes["c2"].raft.node_id)
            await at.click("Jobs", "link")
            await at.page.get_by_role("row", name="bake_bread").wait_for()
            assert await at.page.get_by_label("Cell", exact=True).input_value() == "c2"


async def test_the_overview_has_a_line_for_each_other_cell_with_problems(tmp_path: Path) -> None:
    async with running_cells(tmp_path, "c2", "c3", has_tls=False) as cells:
        key = f"{ADMIN}@c2"
        await cells.must("c2", "POST", "/v1/queues/mail/pause", {}, key)
        await cells.must("c2", "POST", "/v1/jobs", {"name": "send", "queue": "mail"}, key)
        await cells.must("c2", "POST", "/v1/jobs", {"name": "bake"}, key)

        async def has_problems() -> bool:
            return bool((await cells.must("c2", "GET", "/v1/problems", key=key))["items"])

        await until(has_problems)
        async with browsing(cells.url("home")) as at:
            await at.open(f"#key={ADMIN}")
            lines = at.page.get_by_label("Other cells").get_by_role("listitem")
            await lines.filter(has_text="Cell c2 has").wait_for()
            assert await lines.count() == 1
            await cells.nodes["c3"].stop()
            await at.click("Cell c2")
            await at.page.locator(".needs a").first.wait_for()
            await lines.filter(has_text="Cell c3 is unreachable.").wait_for()
            assert await at.page.get_by_label("Cell", exact=True).input_value() == "c2"
            assert await lines.filter(has_text="Cell c2").count() == 0
            await at.click("Cell c3")
            await at.sees("The cell c3 is not available.")
            assert await at.page.get_by_text("This node does not answer").count() == 0


async def test_everything_means_all_cells_whichever_cell_is_shown(tmp_path: Path) -> None:
    async with running_cells(tmp_path, "c2", has_tls=False) as cells:

        async def pauses() -> list[bool]:
            keys = (f"{ADMIN}@home", f"{ADMIN}@c2")
            queues = [await cells.must("home", "GET", "/v1/queues/*", key=key) for key in keys]
            return [each["paused"] for each in queues]

        await cells.must("home", "POST", "/v1/queues/*/pause", {})
        async with browsing(cells.url("home")) as at:
            await at.open("#queues", f"{ADMIN}@c2")
            await expect(at.page.get_by_label("Cell", exact=True)).to_have_value("c2")
            for action, is_paused in (("Resume…", False), ("Pause everything…", True)):
                await at.click(action)
                await at.sees("This applies to all cells: home, c2.")
                await at.page.locator("dialog [type=submit]").click()
                await at.closes_dialog()
                assert await pauses() == [is_paused, is_paused]
