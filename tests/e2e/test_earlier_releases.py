"""Tests that a node starts on the data folder of an earlier release, and restores its backup.

Each archive holds the data folder of a node at that feature level, a full backup with the archived
log that follows it, and the node's API responses about its jobs.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from chaos.live.processes import LocalCluster, NodeAddress, free_ports
from tests.e2e.cli_commands import offline
from tests.e2e.conftest import FLAGS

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
