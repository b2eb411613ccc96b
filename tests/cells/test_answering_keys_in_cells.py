"""A key that may answer questions reaches every cell."""

from pathlib import Path

import pytest

from tests.cells.cell_rig import running_cells, until

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")
KEY = {"name": "web", "role": "submitter", "tenant": "red", "answers": True}


async def test_the_key_answers_in_its_tenants_cell(tmp_path: Path) -> None:
    async with running_cells(tmp_path, has_tls=False) as cells:
        state = (await cells.add("east")).raft.state
        await cells.must("home", "PUT", "/v1/placements/red", {"cell": "east"})
        made = await cells.must("home", "POST", "/v1/keys", KEY)
        await until(lambda: state.tables.keys.find(made["id"]))
        assert (await cells.must("east", "GET", "/v1/questions", key=made["key"]))["items"] == []
