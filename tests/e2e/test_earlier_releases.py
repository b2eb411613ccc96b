"""Tests that a node starts on the data folder of an earlier release, and restores its backup.

Each archive in `releases` holds the data folder of a single node at that feature level, a full
backup with the archived log that follows it, and the node's API responses about its jobs.
`tests/stored_data` checks the data of every release in virtual time.
"""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from chaos.live.processes import LocalCluster, NodeAddress, free_ports
from cluster.machine.base.feature_levels import OLDEST_SERVED_LEVEL
from quorate import Scheduler, Worker
from tests.e2e.cli_commands import offline
from tests.e2e.conftest import FLAGS
from tests.stored_data.archive import changed_answers, unpack
from tests.stored_data.programs import Ledger, shop

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]

RELEASES = Path(__file__).parent / "releases"
KEEP = [*FLAGS, "--history-retention-days", "0"]  # for ever


async def assert_known(cluster: LocalCluster, jobs: dict[str, dict[str, Any]]) -> None:
    for job_id, told in jobs.items():
        found = await cluster.get(f"/v1/jobs/{job_id}")
        assert {name: found[name] for name in told} == told, job_id


@pytest.mark.parametrize("level", [4, 8])
async def test_an_earlier_releases_data_folder_is_usable(level: int, tmp_path: Path) -> None:
    shutil.unpack_archive(RELEASES / f"level-{level}.tar.xz", tmp_path)
    facts = json.loads((tmp_path / "facts.json").read_text())
    raft, http = (f"127.0.0.1:{port}" for port in free_ports(2))
    place = NodeAddress(raft, http, advertise=facts["node"])
    async with LocalCluster(tmp_path, flags=KEEP, places=[place]) as old:
        await assert_known(old, facts["jobs"])
        found = await old.get("/v1/schedules")
        assert [schedule["id"] for schedule in found["items"]] == facts["schedules"]


@pytest.mark.parametrize("level", [4, 8])
async def test_the_backup_of_an_earlier_release_is_restored(level: int, tmp_path: Path) -> None:
    """Each entry of the archived log must lead to the same digest as in the earlier release."""
    shutil.unpack_archive(RELEASES / f"level-{level}.tar.xz", tmp_path)
    facts = json.loads((tmp_path / "facts.json").read_text())
    shelf = tmp_path / "backups"
    (full,) = shelf.glob("full-*.tar")
    new = LocalCluster(tmp_path / "new", nodes=1, flags=KEEP)
    flags = new.nodes[0].argv[2:]
    told = await offline("restore", str(full), "--log", str(shelf), "--", *flags)
    assert told["manifest"]["index"] < told["index"] == facts["applied_index"]
    async with new:
        await assert_known(new, facts["jobs"])


async def test_three_killed_nodes_of_an_earlier_release_continue_their_work(tmp_path: Path) -> None:
    """The data may have any age, so its sleeps and delays are over, and its schedule is late."""
    facts, ledger = unpack("level-11", "killed", tmp_path), Ledger()
    # The Raft addresses are the nodes' identities, so they cannot be free ports.
    addresses = zip(facts.nodes, free_ports(3), strict=True)
    places = [NodeAddress(raft, f"127.0.0.1:{port}") for raft, port in addresses]
    async with LocalCluster(tmp_path, flags=KEEP, places=places) as cluster:
        paths = [f"/v1/jobs/{facts.jobs[label]}" for label in ("completed", "dead", "cancelled")]
        assert await changed_answers(cluster, {path: facts.answers[path] for path in paths}) == []
        app = Scheduler(cluster.urls, name="shop")
        shop.declare(app, ledger, facts.level)
        async with Worker(app):
            for label in ("running", "cut off", "sleeping", "retrying", "dependent"):
                await app.client.handle(facts.jobs[label]).result(120)
        await app.close()
        assert (await cluster.get("/v1/cluster"))["feature_level"]["level"] == OLDEST_SERVED_LEVEL
    texts = sorted(text for text, _ in ledger.effects if text != "report")
    assert texts == ["credit", "export", "flaky", "mail ben", "mail gus", "renew hal"]
    assert dict(ledger.effects)["credit"] == dict(facts.effects)["credit"]
