"""All nodes of a cluster are replaced, one right after the other: no finished job gets lost."""

from pathlib import Path

import pytest

from chaos.live.processes import LocalCluster, NodeChild, loopback_places
from quorate import Client, JobRequest
from quorate.errors import HistoryAtRisk
from tests.e2e.conftest import FLAGS, TASKS
from tests.e2e.history_checks import BATCH, JOBS, PAYLOAD, digest_of, is_complete

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(240)]

# A piece takes seconds, a command that does not wait for it milliseconds.
SLOWLY = ["--snapshot-journal-mb", "8", "--history-fetch-mb-per-second", "0.002"]


@pytest.mark.nightly
async def test_three_replacements_in_a_row_keep_the_history(tmp_path: Path) -> None:
    flags = [*FLAGS, *SLOWLY]
    async with LocalCluster(tmp_path, flags=flags) as cluster:
        await cluster.worker("w1", TASKS, slots=100)
        async with Client(cluster.urls) as client:
            ids: list[str] = []
            for _ in range(JOBS // BATCH):
                jobs = [JobRequest(name="quick", payload=PAYLOAD) for _ in range(BATCH)]
                ids += [handle.id for handle in await client.submit_many(jobs)]
            assert (await cluster.finished(90))["completed"] == JOBS
        # After a restart a node has no more log than its snapshot asks for: who joins gets that.
        await cluster.kill_all_nodes()
        await cluster.start_nodes()
        risks: list[HistoryAtRisk] = []
        for number, old in enumerate(list(cluster.nodes), 4):
            peers = [node.raft for node in cluster.nodes if node.is_running]
            place = loopback_places(1)[0]
            heir = NodeChild(number, place, peers, cluster.folder, [*flags, "--join"], {})
            cluster.nodes.append(heir)
            await heir.start()
            async with Client([node.url for node in cluster.nodes if node.is_running]) as client:
                await client.members.replace(old.raft, heir.raft, on_risk=risks.append)
            await old.kill()
        assert risks, "nobody had to wait: the test is void"
        # The third could only go once somebody else had everything.
        heirs = cluster.nodes[3:]
        whole = [heir for heir in heirs if await is_complete(cluster, heir)]
        assert whole
        await digest_of(cluster, whole[0], ids)  # checks that it is those jobs
