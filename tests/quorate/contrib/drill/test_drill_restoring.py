"""Tests the drills that restore a backup: a busy cluster passes, and an outdated backup fails."""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from quorate import Client, JobRequest
from quorate.contrib.drill import backup_and_disaster_recovery
from quorate.contrib.drill import backup_and_disaster_recovery as dr
from quorate.contrib.drill.background_load import AckedSubmission
from quorate.contrib.drill.backup_and_disaster_recovery import RestoreDrill
from quorate.contrib.drill.drill_context import DrillContext, Options
from quorate.contrib.drill.report import FAIL, PASS, DrillReport
from quorate.contrib.drill.runner import execute_drill
from quorate.contrib.drill.step import DrillError, DrillStep
from quorate.contrib.drill.worker_pool import WorkerPool
from quorate.testing import local_node

pytestmark = pytest.mark.usefixtures("forked")


class Saving(RestoreDrill):
    """A restore drill that stops after it has checked the backup file."""

    name = "saving"

    def steps(self) -> Sequence[DrillStep]:
        return (
            DrillStep("baseline", "look", self.record_baseline),
            DrillStep("fault", "take a backup", self.take),
            DrillStep("recovery", "read the file", self.check_file),
        )


async def save(client: Client) -> DrillReport:
    return await execute_drill(Saving, client, Options(), lambda text: None)


def test_a_restored_cluster_does_not_fill_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = SimpleNamespace(free=10 << 20)
    monkeypatch.setattr(backup_and_disaster_recovery.shutil, "disk_usage", lambda folder: usage)
    backup_and_disaster_recovery.check_space(tmp_path, 5 << 20)
    with pytest.raises(DrillError, match="10 MiB free, but the drill's restored nodes may need 12"):
        backup_and_disaster_recovery.check_space(tmp_path, 6 << 20)


async def test_the_disaster_is_timed_after_the_kept_log_is_frozen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stood_still: list[float] = []
    monkeypatch.setattr(
        dr, "capture_backup", lambda folder, into: stood_still.append(time.monotonic())
    )
    client = cast(Client, SimpleNamespace(transport=SimpleNamespace(nodes=[])))
    report = DrillReport(drill="dr", id="drill-1", summary="", began="")
    options = Options(kept_log=tmp_path / "theirs")
    drill = dr.DisasterRecoveryDrill(
        DrillContext(client, options, "drill-1", tmp_path, report, lambda text: None)
    )
    await drill.lose()
    assert drill.kept == tmp_path / "kept"
    assert drill.lost_at >= stood_still[0]
    drill.load.acks = [
        AckedSubmission(drill.lost_at - 1, "1"),
        AckedSubmission(drill.lost_at + 1, "2"),
    ]
    assert [ack.job_id for ack in drill.accepted] == ["1"]  # Job 2 came after the disaster.


async def go_on(client: Client) -> None:
    while True:
        await client.submit_many([JobRequest(name="theirs") for _ in range(10)])


@pytest.mark.counts_work
@pytest.mark.real
async def test_a_backup_of_a_busy_cluster_is_good() -> None:
    async with local_node() as url, Client(url) as client:
        load = asyncio.create_task(go_on(client))
        try:
            report = await save(client)
        finally:
            load.cancel()
            await asyncio.gather(load, return_exceptions=True)
        assert report.verdict == PASS, report.criteria


@pytest.mark.real
async def test_a_backup_from_before_the_drill_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    async with local_node() as url, Client(url) as client:
        assert (await save(client)).verdict == PASS  # An idle cluster passes too.
        offline = backup_and_disaster_recovery.run_backup_tool

        async def older(*arguments: str) -> dict[str, Any]:
            told = await offline(*arguments)
            return {**told, "index": told["index"] - 100}

        monkeypatch.setattr(backup_and_disaster_recovery, "run_backup_tool", older)
        report = await save(client)
        assert report.verdict == FAIL
        assert [c.name for c in report.criteria if not c.passed] == ["log index of the file"]


@pytest.mark.real
async def test_the_workers_of_a_drill_leave_no_application(tmp_path: Path) -> None:
    async with local_node() as url, Client(url) as client:
        pool = WorkerPool(tmp_path, [url], "drill-1")
        try:
            await pool.start_workers(1)
            assert await (await client.submit("drill.quick", 7, queue="drill-1")).result(60) == 7
        finally:
            await pool.stop()
        assert await client.apps.list() == []
