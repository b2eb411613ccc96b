"""Workflows on real processes, while leaders and workers are killed."""

import asyncio
import signal
from pathlib import Path

import pytest

from chaos.live.processes import LocalCluster
from quorate import Client
from quorate.clients.resources.workflows import Run
from tests.e2e.conftest import FLAGS, SHORT_TTL
from tests.e2e.workflows.flows import order, parcel, thumbnails

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(300)]

APP = "tests.e2e.workflows.flows:app"
PICTURES, ORDERS = 2_000, 100


async def kill_leader(cluster: LocalCluster) -> None:
    """Kills the leader and restarts it, so that the next leader can be killed too."""
    leader = await cluster.leader()
    leader.signal(signal.SIGKILL)
    await leader.wait()
    await cluster.leader()
    await cluster.start_nodes()


async def test_a_join_counts_right_although_leaders_die(tmp_path: Path) -> None:
    async with (
        LocalCluster(tmp_path, flags=SHORT_TTL) as cluster,
        Client(cluster.urls, retry_seconds=60) as client,
    ):
        for name in ("one", "two"):
            await cluster.worker(name, APP, slots=50)
        run = await thumbnails.submit(PICTURES, client=client)
        for least in (100, PICTURES // 2):
            await until_completed(client, run, least)
            await kill_leader(cluster)
        view = await run.wait("2min")
        failed = PICTURES // 200
        assert view.step("report").output == [PICTURES - failed, failed]
        reports = await client.jobs.list(name="thumbnails.report")
        assert [job.status for job in reports.items] == ["completed"]
        again = await run.retry(confirm="yes")  # A failed item may have lost an attempt.
        assert again.step("shrink").counts is not None
        assert again.step("shrink").counts.completed == PICTURES - failed


async def until_completed(client: Client, run: Run, least: int) -> None:
    async with asyncio.timeout(120):
        while True:
            counts = (await client.workflows.get(run.id)).step("shrink").counts
            if counts is not None and counts.completed >= least:
                return
            await asyncio.sleep(0.02)


async def test_every_failed_order_is_undone_once(tmp_path: Path) -> None:
    # If the worker's exit is reported to the leader that dies, a last attempt waits for its return.
    flags = [*SHORT_TTL, "--worker-return-seconds", "5"]
    async with (
        LocalCluster(tmp_path, flags=flags) as cluster,
        Client(cluster.urls, retry_seconds=60) as client,
    ):
        worker = await cluster.worker("one", APP, slots=20)
        await cluster.worker("two", APP, slots=20)
        runs = [await order.submit(number, client=client) for number in range(ORDERS)]
        worker.signal(signal.SIGKILL)
        await kill_leader(cluster)
        views = [await run.wait("2min") for run in runs]
        failed = [view for view in views if view.status == "failed"]
        assert len(failed) >= ORDERS // 10  # a lost worker may have failed some more
        for view in views:
            undone = [step.undo.status if step.undo else None for step in view.steps]
            assert undone == (["completed"] * 2 + [None] if view in failed else [None] * 3), view
        for name in ("order.free", "order.refund"):
            jobs = [job async for job in client.jobs.iterate(name=name, limit=500)]
            assert len(jobs) == len(failed)
            assert {job.status for job in jobs} == {"completed"}


async def test_a_step_that_hangs_or_kills_its_worker_undoes_those_before(tmp_path: Path) -> None:
    async with (
        LocalCluster(tmp_path, nodes=1, flags=FLAGS) as cluster,
        Client(cluster.urls, retry_seconds=60) as client,
    ):
        for name in ("one", "two"):
            await cluster.worker(name, APP)
        for end, error in (("hangs", "timeout"), ("kills", "worker_lost")):
            view = await (await parcel.submit(end, client=client)).wait("2min")
            undo = view.step("pack").undo
            assert (view.status, undo and undo.status) == ("failed", "completed")
            (job, *_) = (await client.jobs.list(name="parcel.send")).items
            assert job.error_type == error
