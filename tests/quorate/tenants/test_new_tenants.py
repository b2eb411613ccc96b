"""A new tenant gets no ended work, even if the cluster no longer lists the work's queue."""

import asyncio
from unittest.mock import patch

import pytest
from observed_nodes import ObservedCluster, simulation

from quorate.errors import Conflict


@pytest.mark.parametrize("work", ["job", "dead letter", "workflow"])
@simulation()
async def test_ended_work_of_an_unlisted_queue_is_not_adopted(
    cluster: ObservedCluster, work: str
) -> None:
    @cluster.app.task(name="t", max_retries=0)
    async def task() -> None:
        assert work != "dead letter"

    client = cluster.app.client
    with patch("cluster.machine.tables.QUEUES_IDLE_MAX", 0):
        await cluster.start_worker(queues=["mail.high"])
        if work == "workflow":
            step = {"id": "a", "name": "unserved", "queue": "mail.high"}
            run = await client.workflows.submit("w", [step])
            await client.workflows.cancel(run.id)
        else:
            await task.submit(queue="mail.high")
        await asyncio.sleep(5)
    assert not cluster.leader.raft.state.tables.queues
    with pytest.raises(Conflict, match="quorate access quotas mail"):
        await client.transport.json("PUT", "/v1/tenants/mail/encryption", {"enabled": True})
