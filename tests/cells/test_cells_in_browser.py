"""The dashboard lists all cells, and shows the cell that the user chooses."""

from __future__ import annotations

from pathlib import Path

import pytest
from cell_rig import ADMIN, running_cells

from tests.api.dashboard.browser import browsing, needs_chromium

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
            assert await at.page.get_by_label("Cell").input_value() == "c2"
