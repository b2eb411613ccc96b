"""A key that may answer questions reaches every cell, and is refused while one cannot store it."""

from pathlib import Path

import pytest
from cell_rig import running_cells, until
from msgspec.structs import replace

from cluster.cells.directory_replication import DirectoryPublisher, SyncRequest, SyncResponse

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")
KEY = {"name": "web", "role": "submitter", "tenant": "red", "answers": True}


@pytest.mark.slow
async def test_the_key_answers_in_its_tenants_cell(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer, levels = DirectoryPublisher.answer, [0]  # A cell of 0.7.0 sends no level.

    async def answer_old_cell(publisher: DirectoryPublisher, request: SyncRequest) -> SyncResponse:
        return await answer(publisher, replace(request, level=levels[0]) if levels else request)

    monkeypatch.setattr(DirectoryPublisher, "answer", answer_old_cell)
    async with running_cells(tmp_path, has_tls=False) as cells:
        state = (await cells.add("east")).raft.state
        refused = await cells.call("home", "POST", "/v1/keys", KEY)
        assert (refused.json["code"], "east" in refused.json["detail"]) == ("feature_level", True)
        levels.clear()
        await cells.must("home", "PUT", "/v1/placements/red", {"cell": "east"})
        made = await cells.must("home", "POST", "/v1/keys", KEY)
        await until(lambda: state.tables.keys.find(made["id"]))
        assert (await cells.must("east", "GET", "/v1/questions", key=made["key"]))["items"] == []
