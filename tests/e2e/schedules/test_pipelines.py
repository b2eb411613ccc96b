"""Tests the backfill of a declared pipeline on a real cluster whose leader is killed."""

from datetime import date

import pytest

from chaos.live.processes import LocalCluster
from quorate import Client
from tests.e2e.cli_commands import schedules

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]


async def test_every_job_of_a_backfill_knows_its_day(cluster: LocalCluster, client: Client) -> None:
    await cluster.worker(
        "w", "tests.e2e.schedules.pipeline_tasks:app", slots=8, flags=["--command"]
    )

    async def is_stored() -> bool:
        return bool(await client.schedules.list())

    await cluster.until(is_stored, "the worker to store its schedule")
    first = await client.schedules.backfill(
        "sales", date(2026, 3, 28), date(2026, 3, 30), max_parallel=2
    )
    await (await cluster.leader()).kill()

    async def has_finished() -> bool:
        assert first.backfill_id is not None
        progress = await client.schedules.backfill_progress("sales", first.backfill_id)
        return progress.status == "finished"

    await cluster.until(has_finished, "the backfill to finish")
    runs = await client.workflows.list(schedule="sales")
    assert [run.reason for run in runs.items] == [None] * 3
    (rest,) = await schedules(
        cluster, "backfill", "sales", "2026-03-28", "2026-03-31", "--skip-succeeded", "--wait"
    )
    assert (rest["total"], rest["succeeded"]) == (1, 1)
    listed = await schedules(cluster, "dates", "sales", "2026-01-01")
    assert [(each["date"], each["status"], each["runs"]) for each in listed] == [
        (f"2026-03-{day}", "completed", 1) for day in (31, 30, 29, 28)
    ]
    (short,) = (await client.schedules.dates("sales", "2026-03-30", "2026-03-30")).items
    assert short.workflow_id is not None
    assert (await client.workflows.get(short.workflow_id)).step("load").output == [
        *["sales 2026-03-30 23h"] * 3,
        "sales 2026-03-30 2026-03-29T00:00:00+01:00",
    ]
