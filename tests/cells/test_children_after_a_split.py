"""A split moves an encrypted tenant, but not the children that its jobs have in common queues."""

from pathlib import Path

import pytest
from msgspec import Raw, msgpack

from cluster.machine.commands import decode_batch
from quorate import Scheduler, Worker
from tests.api.api_fakes import stored_log
from tests.cells.cell_rig import ADMIN, running_cells, until

pytest.importorskip("cryptography", reason="encryption needs the package cryptography")


async def test_the_old_cell_still_decrypts_their_payloads_and_results(tmp_path: Path) -> None:
    """Release 0.7.0 wrote the commands that encrypt red and submit the child, with
    `tests/api/stored_logs/make.py`."""
    async with running_cells(tmp_path, has_tls=False) as cells:
        home = cells.nodes["home"]
        await cells.key(tenant="red")
        entries, _, _ = stored_log("encrypted_child")
        for entry in entries[1:]:  # The first entry has founded the cluster.
            commands = [Raw(msgpack.encode(each)) for each in decode_batch(entry).commands]
            home.raft.propose_raw(commands, lambda outcome, results: None)
        await until(lambda: len(home.raft.state.tables.jobs) == 1)
        ((job_id, row),) = home.raft.state.tables.jobs.items()
        assert b"hello" not in bytes(row.payload)
        path = f"/v1/jobs/{job_id}?wait=30"
        app = Scheduler(cells.url("home"), key=ADMIN, name="shop")

        @app.task(name="echo")
        async def echo(text: str) -> str:
            return text

        async with Worker(app, queues=["default"]):
            await cells.must("home", "GET", path)
        await app.close()

        settings = cells.settings("c2", join=True, peers=(home.raft.node_id,))
        split = {"into": "c2", "tenants": ["red"], "members": [settings.advertise]}
        await cells.must("home", "PUT", "/v1/cells/home/split", split)
        await cells.start(settings)
        await until(lambda: not home.raft.state.tables.payload_keys.find("red").box)
        job = await cells.must("home", "GET", path)
        assert (job["payload"], job["output"]) == ({"text": "hello"}, "hello")
