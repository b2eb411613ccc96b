"""What becomes of a tenant's settings and work when a cell goes back to a backup."""

import asyncio
from collections.abc import AsyncIterator
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from cluster.machine import views
from cluster.machine.feature_level_support import HIGHEST_LEVEL, OLDEST_SERVED_LEVEL
from quorate.wire.cluster import WARNINGS_HEADER
from tests.cells.cell_rig import Cells, running_cells, until

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")

JOB = {"name": "send", "queue": "mail", "payload": "very-private"}
QUOTAS = {"jobs": 7, "running": 2}
COPY_SECONDS = 3


@pytest.fixture
async def cells(tmp_path: Path) -> AsyncIterator[Cells]:
    async with running_cells(tmp_path, "c2") as running:
        yield running


async def set_up_red(cells: Cells, cell: str) -> str:
    key = await cells.tenant("red", cell)
    await cells.must("home", "PUT", "/v1/tenants/red/encryption", {})
    await cells.must("home", "PUT", "/v1/tenants/red", QUOTAS)
    await asyncio.sleep(COPY_SECONDS)
    return key


async def restore(cells: Cells, cell: str, backup: Path) -> None:
    node = await cells.restore(cell, backup)
    await until(lambda: node.leader_duties.is_running)


async def assert_is_set_up(cells: Cells, cell: str, key: str) -> None:
    tenant = await cells.must("home", "GET", "/v1/tenants/red")
    assert tenant["encrypted"]
    assert QUOTAS.items() <= tenant["quotas"].items()
    job = await cells.must("home", "POST", "/v1/jobs", JOB, key)
    assert (await cells.must("home", "GET", f"/v1/jobs/{job['id']}"))["payload"] == JOB["payload"]
    journal = [*(cells.nodes[cell].settings.data / "journal").iterdir()]
    written = b"".join(path.read_bytes() for path in journal)
    assert b"red.mail" in written
    assert b"very-private" not in written


@pytest.mark.parametrize("cell", ["c2", "home"])
async def test_a_restored_cell_gets_encryption_and_quotas_back(cells: Cells, cell: str) -> None:
    backup = await cells.backup(cell)
    await set_up_red(cells, cell)
    await restore(cells, cell, backup)
    await assert_is_set_up(cells, cell, await cells.key(tenant="red"))


@pytest.mark.parametrize("cell", ["c2", "home"])
async def test_a_restore_of_home_brings_a_deleted_tenant_back_with_its_settings(
    cells: Cells, cell: str
) -> None:
    key = await set_up_red(cells, cell)
    backup = await cells.backup("home")
    await cells.must("home", "DELETE", "/v1/tenants/red")
    await asyncio.sleep(COPY_SECONDS)
    assert not any(node.raft.state.tenant_names() for node in cells.nodes.values())
    await restore(cells, "home", backup)
    await assert_is_set_up(cells, "home", key)


async def test_the_restored_work_of_a_deleted_tenant_is_kept_and_reported(cells: Cells) -> None:
    red = await cells.tenant("red", "c2")
    job = await cells.must("home", "POST", "/v1/jobs", JOB, red)
    backups = {name: await cells.backup(name) for name in ("home", "c2")}
    await cells.must("home", "POST", f"/v1/jobs/{job['id']}/cancel", key=red)
    await cells.must("home", "DELETE", "/v1/tenants/red")
    for name, backup in backups.items():
        await restore(cells, name, backup)
    assert views.job_count(cells.nodes["c2"].raft.state) == 1
    view = await cells.must("home", "GET", "/v1/cells/c2")
    assert view["stranded_tenants"] == ["red"]
    assert "quorate cells stranded" in " ".join(view["warnings"])


@pytest.mark.parametrize("levels", [*permutations((OLDEST_SERVED_LEVEL, HIGHEST_LEVEL))])
async def test_cells_at_different_levels_agree(tmp_path: Path, levels: tuple[int, int]) -> None:
    async with running_cells(tmp_path, has_tls=False) as cells:
        await cells.nodes["home"].stop()
        await cells.cluster("home", data=tmp_path / "held", feature_level_max=levels[0])
        c2 = await cells.add("c2", feature_level_max=levels[1])
        await assert_is_set_up(cells, "c2", await set_up_red(cells, "c2"))
        await asyncio.sleep(COPY_SECONDS)
        runtime: Any = c2.parts.cells
        assert runtime.warnings() == []


@pytest.mark.parametrize("cell", ["c2", "home"])
async def test_encryption_survives_a_restore_right_after_the_response(
    cells: Cells, cell: str
) -> None:
    key = await cells.tenant("red", cell)
    await cells.must("home", "PUT", "/v1/tenants/red", QUOTAS)
    backup = await cells.backup(cell)
    for _ in range(2):  # The second request changes nothing.
        answer = await cells.call("home", "PUT", "/v1/tenants/red/encryption", {})
        assert answer.status == 200
        assert WARNINGS_HEADER not in answer.headers
    await restore(cells, cell, backup)
    await assert_is_set_up(cells, cell, key)


@pytest.mark.parametrize(("cell", "other"), [("c2", "home"), ("home", "c2")])
async def test_a_change_of_encryption_warns_until_another_cell_has_it(
    cells: Cells, cell: str, other: str
) -> None:
    await cells.tenant("red", cell)
    await cells.nodes[other].stop()
    for _ in range(2):
        answer = await cells.call(cell, "PUT", "/v1/tenants/red/encryption", {})
        assert answer.json["enabled"]
        assert "no other cell has confirmed" in answer.headers[WARNINGS_HEADER]
    cells.nodes[other] = await cells.start(cells.nodes[other].settings)

    async def is_confirmed() -> bool:
        answer = await cells.call(cell, "PUT", "/v1/tenants/red/encryption", {})
        return answer.status == 200 and WARNINGS_HEADER not in answer.headers

    await until(is_confirmed)
    record = cells.nodes[other].raft.state.tables.tenant_records.find("red")
    assert record is not None and record.is_encrypted
