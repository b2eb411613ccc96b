"""Tests a leader whose disk hangs in the write of a single job, for which the event loop waits."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from chaos.live.faults import disk
from chaos.live.judge.health import equal_digests
from chaos.live.processes import ROOT, LocalCluster
from quorate import Client
from tests.e2e.conftest import QUICK_FAILOVER, TASKS, submitting

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]

PROGRAM = ROOT / "chaos" / "live" / "programs" / "faulty_node.py"


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    async with LocalCluster(tmp_path, flags=QUICK_FAILOVER, program=PROGRAM) as running:
        yield running


async def test_a_leader_whose_disk_hangs_is_replaced_and_goes_on_answering(
    cluster: LocalCluster, client: Client
) -> None:
    await cluster.worker("w", TASKS, slots=4)
    old = await cluster.leader()
    async with submitting(client, "quick", 0.01) as ids:
        wanted = 20

        async def went_on() -> bool:
            return len(ids) >= wanted

        async def is_told() -> bool:
            """The node itself must report the disk, which shows that its event loop still runs."""
            status, answer = await cluster.request("GET", "/readyz", old)
            return status == 503 and "the disk has not answered" in str(answer)

        await cluster.until(went_on, "jobs before")
        with disk.ill(old, "stuck"):
            await cluster.leader(but=old)
            wanted = len(ids) + 20
            await cluster.until(went_on, "jobs with another leader")
            await cluster.until(is_told, "a word of the disk")
            _, metrics = await cluster.request("GET", "/metrics", old)
    silent_s = metrics.partition("\nquorate_raft_disk_silent_seconds ")[2].split()[0]
    assert float(silent_s) > 0
    # A busy machine may stall the loop too, so only a stall in the journal's code counts.
    stalls = [line for line in old.log_text().splitlines() if "has stood still" in line]
    assert [line for line in stalls if "disk_writer_thread" in line or "in _wait <" in line] == []
    counts = await cluster.finished(60)
    assert counts["completed"] >= len(ids)
    assert counts["failed"] == 0
    await equal_digests(cluster)
