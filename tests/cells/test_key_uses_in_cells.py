"""Each cell stores the uses of API keys and knows the revoked ones, and `home` lists all uses."""

import asyncio
from pathlib import Path

import pytest

from cluster.api.auth.key_use_reporting import REPORT_INTERVAL_S
from cluster.machine.stored.access.tables import LastUses, RevokedKeys
from tests.cells.cell_rig import running_cells, until

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")


async def test_a_key_that_only_another_cell_sees(tmp_path: Path) -> None:
    async with running_cells(tmp_path, has_tls=False) as cells:
        state = (await cells.add("east")).raft.state
        await cells.must("home", "PUT", "/v1/placements/red", {"cell": "east"})
        made = await cells.must(
            "home", "POST", "/v1/keys", {"name": "k", "role": "admin", "tenant": "red"}
        )
        await until(lambda: state.tables.keys.find(made["id"]))
        cache_token = state.tables.keys.cache_token
        await cells.must("east", "GET", "/v1/jobs", key=made["key"])
        await asyncio.sleep(3 * REPORT_INTERVAL_S)
        assert state.tables[LastUses].find(made["id"]) is not None
        assert state.tables.keys.cache_token is cache_token
        keys = (await cells.must("home", "GET", "/v1/keys"))["items"]
        assert [key["last_used_from"] for key in keys if key["id"] == made["id"]] == ["127.0.0.1"]

        await cells.call("home", "DELETE", f"/v1/keys/{made['id']}")
        await until(lambda: state.tables.keys.find(made["id"]) is None)
        refused = await cells.call("east", "POST", "/v1/jobs", {"name": "ship"}, made["key"])
        assert refused.status == 401
        assert [*cells.nodes["east"].parts.key_sightings.gauge()] == [made["id"]]

        await cells.must("home", "DELETE", "/v1/tenants/red")
        await until(lambda: not any(n.raft.state.tables[RevokedKeys] for n in cells.nodes.values()))
