"""Large step results outlive a loss of power, although their scratch files are never synced."""

import re
from pathlib import Path

import pytest

from chaos.live.power.build_recorder import NoRecorderError, recorder
from chaos.live.power.disk import Disks
from chaos.live.power.oplog import OperationLog
from chaos.live.processes import LocalCluster, loopback_places
from quorate import Client
from tests.e2e.conftest import FLAGS, TASKS
from tests.e2e.worst_power_cut import Unlucky

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]

TURNS = 6  # The results of two functions are more than a node keeps in memory.


async def test_saved_results_outlive_a_loss_of_power(tmp_path: Path) -> None:
    try:
        recorder()
    except NoRecorderError as error:
        pytest.skip(str(error))
    before, after, logs = (tmp_path / name for name in ("before", "after", "logs"))
    for folder in (before / "n1", after, logs):
        folder.mkdir(parents=True)
    operations, places = OperationLog(before, tmp_path / "operations"), loopback_places(1)
    operations.begin()
    ledger, ids = {"E2E_FOLDER": str(tmp_path)}, list[str]()
    flags = [*FLAGS, "--snapshot-journal-mb", "7"]  # The later results are only in the journal.
    flags += ["--memory-limit-mb", "300"]  # Cold values may keep a 32nd of this.
    env = {**operations.env, **ledger}
    async with (
        LocalCluster(before, flags=flags, env=env, places=places, logs=logs) as cluster,
        Client(cluster.urls) as client,
    ):

        async def has_left() -> bool:
            steps, job = await client.jobs.steps(ids[-1]), await client.jobs.get(ids[-1])
            return len(steps) > TURNS and job.status != "running"

        async def has_spilled() -> bool:
            metrics = await cluster.get("/metrics")
            (size,) = re.findall(r"\nquorate_step_results_disk_bytes (\S+)", metrics)
            return float(size) > 0 and any(before.rglob("*.snap"))

        await cluster.worker("w1", TASKS)
        for _ in range(3):  # A function with a key leaves its worker as soon as it waits.
            ids.append((await client.submit("remember", TURNS, keys={"customer": "a"})).id)
            await cluster.until(has_left, "the function to wait")
        await cluster.until(has_spilled, "results to be in a scratch file and in a snapshot")
        await cluster.kill_all_nodes()
    disks = Disks()
    for record in operations.read():
        disks.follow(record, operations.root)
    disks.write("n1", after / "n1", Unlucky())
    async with (
        LocalCluster(after, flags=FLAGS, env=ledger, places=places, logs=logs) as cluster,
        Client(cluster.urls) as client,
    ):
        await cluster.worker("w2", TASKS)
        await client.events.send("wake")
        assert [await client.handle(job_id).result(60) for job_id in ids] == [True] * 3
    executions = (tmp_path / "executions").read_text().splitlines()
    assert executions == [f"{job_id} {turn}" for job_id in ids for turn in range(TURNS)]
