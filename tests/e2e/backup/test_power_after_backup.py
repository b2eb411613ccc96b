"""Tests that finished jobs and a backup survive a power loss right after the backup."""

import sys
from pathlib import Path

import pytest

from chaos.live.power.build_recorder import NoRecorderError, recorder
from chaos.live.power.disk import Disks
from chaos.live.power.oplog import OperationLog
from chaos.live.processes import Child, LocalCluster, loopback_places
from quorate import Client, JobRequest
from quorate.clients.resources.backups import verify_backup
from tests.e2e.conftest import FLAGS, TASKS
from tests.e2e.worst_power_cut import Unlucky

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]

JOBS = 20


async def test_finished_jobs_and_the_backup_outlive_a_loss_of_power(tmp_path: Path) -> None:
    try:
        recorder()
    except NoRecorderError as error:
        pytest.skip(str(error))
    before, after, logs = (tmp_path / name for name in ("before", "after", "logs"))
    for folder in (before / "n1", before / "operator", after, logs):
        folder.mkdir(parents=True)
    operations, places = OperationLog(before, tmp_path / "operations"), loopback_places(1)
    operations.begin()
    async with LocalCluster(
        before, flags=FLAGS, env=operations.env, places=places, logs=logs
    ) as cluster:
        await cluster.worker("w1", TASKS, slots=20)
        async with Client(cluster.urls) as client:
            handles = await client.submit_many([JobRequest(name="quick", payload="x")] * JOBS)
            ids = [handle.id for handle in handles]
            await cluster.finished(90)

            async def is_quiet() -> bool:
                text = await client.transport.request("GET", "/metrics")
                return b"\nquorate_history_rows_buffered 0" in text.body

            await cluster.until(is_quiet, "the history to be written")
        words = ["-m", "quorate", "cluster", "backup", str(before / "operator" / "x.tar")]
        command = [sys.executable, *words, "--nodes", cluster.urls]
        backup = Child("backup", command, logs, operations.env)
        await backup.start()
        assert await backup.wait() == 0, backup.log_text()
        await cluster.kill_all_nodes()
    disks = Disks()
    for record in operations.read():
        disks.follow(record, operations.root)
    for machine in ("n1", "operator"):
        disks.write(machine, after / machine, Unlucky())
    assert verify_backup(after / "operator" / "x.tar")["index"] > 1
    async with (
        LocalCluster(after, flags=FLAGS, places=places, logs=logs) as cluster,
        Client(cluster.urls) as client,
    ):
        items = await client.jobs.status_many(ids)
        assert [(item.ok, item.status) for item in items] == [(True, "completed")] * JOBS
