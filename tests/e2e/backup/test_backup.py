"""Tests backups of a running cluster, and their restore into a new cluster of real processes."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from chaos.live.judge.health import equal_digests
from chaos.live.processes import LocalCluster
from cluster.backup.log_archive import read_entries
from quorate import Client, JobRequest
from tests.e2e.cli_commands import offline
from tests.e2e.conftest import FLAGS, TASKS, insist

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]

LATER = 3_600.0


async def restored(cluster: LocalCluster, backup: Path | str, *more: str) -> dict[str, Any]:
    """Restores the backup into every node's folder, with that node's own flags."""
    flags = [node.argv[2:] for node in cluster.nodes]  # without the interpreter and the program
    restores = (offline("restore", str(backup), *more, "--", *each) for each in flags)
    return (await asyncio.gather(*restores))[-1]


async def fill(cluster: LocalCluster, client: Client) -> dict[str, str]:
    """Creates jobs in several states and a schedule. Returns the ids of some jobs by label."""
    await cluster.worker("w1", TASKS, slots=4)
    done = await client.submit("quick", "done")
    assert await done.result(timeout=60) == "done"
    running = await client.submit("slow", LATER)
    waiting = await client.submit("quick", "waiting", delay=LATER)
    plain = await client.submit_many([JobRequest(name="nobody", payload=n) for n in range(500)])
    await client.schedules.put("nightly", "quick", schedule="0 3 1 1 *")  # not while a test runs

    async def runs() -> bool:
        return (await client.jobs.get(running.id)).status == "running"

    await cluster.until(runs, "the slow job to run")
    return {
        "done": done.id,
        "running": running.id,
        "waiting": waiting.id,
        "first": plain[0].id,
        "last": plain[-1].id,
    }


def files_of(folders: list[Path]) -> dict[Path, bytes]:
    found = (path for folder in folders for path in folder.rglob("*") if path.is_file())
    return {path: path.read_bytes() for path in found}


async def began_anew(lost: LocalCluster, places: list[Path]) -> None:
    """Makes a likely mistake after a loss: restarts the nodes with empty folders. The new cluster
    has the old one's name, and must not touch its backups."""
    for node in lost.nodes:
        shutil.rmtree(node.data)
    before = files_of(places)
    await lost.start_nodes()

    async def refused() -> bool:
        pages = [await lost.get("/metrics", node) for node in lost.nodes]
        return all("quorate_backup_place_refused 1" in page for page in pages)

    await lost.until(refused, "the shelf to be refused")
    await lost.kill_all_nodes()
    assert files_of(places) == before


async def test_a_restored_cluster_has_the_backups_jobs_and_schedules(tmp_path: Path) -> None:
    backup = tmp_path / "backup.tar"
    async with (
        LocalCluster(tmp_path / "old", flags=FLAGS) as old,
        Client(old.urls) as client,
    ):
        ids = await fill(old, client)
        before = {name: await client.jobs.get(job_id) for name, job_id in ids.items()}
        manifest = await client.backups.save(backup)
        assert manifest["jobs"] == 502
        late = await client.submit("quick", "after the backup", delay=LATER)
    checked = await offline("verify", str(backup))
    assert (checked["jobs"], checked["running_jobs"], checked["schedules"]) == (502, 1, 1)
    new = LocalCluster(tmp_path / "new", flags=FLAGS)
    told = await restored(new, backup)
    assert (told["running_jobs"], told["history_rows"]) == (1, 1)
    async with new, Client(new.urls) as client:
        for name in ("done", "waiting", "first", "last"):
            assert await client.jobs.get(ids[name]) == before[name], name
        again = await client.jobs.get(ids["running"])
        assert (again.status, again.attempt, again.failures) == ("pending", 1, 0)
        assert (await client.schedules.get("nightly")).next_run is not None
        assert (await insist(new, "GET", f"/v1/jobs/{late.id}"))[0] == 404
        # The restored cluster elects a leader, runs jobs, and does not reuse lost job ids.
        fresh = await client.submit("quick", "fresh")
        assert int(fresh.id) > int(late.id) + 100_000
        await new.worker("w2", TASKS, slots=4)
        assert await fresh.result(timeout=60) == "fresh"

        await equal_digests(new)
        await new.kill_all_nodes()
        await new.start_nodes()
        assert await client.jobs.get(ids["last"]) == before["last"]


async def test_a_point_in_time_restore_stops_at_the_given_index(tmp_path: Path) -> None:
    backup_folder, store = tmp_path / "shelf", tmp_path / "store"
    keeping = [*FLAGS, "--backup-folder", str(backup_folder), "--backup-every-seconds", "3600"]
    keeping += ["--backup-store", f"file://{store}", "--backup-store-seconds", "1"]
    async with (
        LocalCluster(tmp_path / "old", flags=keeping) as old,
        Client(old.urls) as client,
    ):

        async def written() -> bool:
            return bool(list(store.glob("*/full-*.tar")))

        await old.until(written, "the first whole backup")
        wanted = await client.submit("quick", "wanted", delay=LATER)
        leader = await old.leader()
        index = (await old.get("/v1/cluster", leader))["applied_index"]
        # These changes come after the restore point, so the restore must drop them.
        await client.jobs.cancel(wanted.id)
        unwanted = await client.submit("quick", "unwanted", delay=LATER)
        last = (await old.get("/v1/cluster", leader))["applied_index"]

        async def kept() -> bool:
            files = store.glob("*/log-*.kept")
            return any(i >= last for path in files for i, _, _ in read_entries(path))

        await old.until(kept, "the log to be kept")
        await old.kill_all_nodes()
        await began_anew(old, [backup_folder, store])
    (folder,) = store.iterdir()
    (backup,) = folder.glob("full-*.tar")
    new = LocalCluster(tmp_path / "new", flags=FLAGS)
    more = ["--log", f"file://{folder}", "--to-index", str(index)]
    told = await restored(new, f"file://{backup}", *more)
    assert told["index"] == index
    assert told["replayed_entries"] > 0
    async with new, Client(new.urls) as client:
        assert (await client.jobs.get(wanted.id)).status == "pending"
        assert (await insist(new, "GET", f"/v1/jobs/{unwanted.id}"))[0] == 404
