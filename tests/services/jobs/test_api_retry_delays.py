"""Tests that the leader gives each retry the delay that the job's strategy defines."""

import pytest
from api_fakes import Api

from cluster.actors.workers.connection_types import AttemptError
from cluster.machine.commands import Batch, encode_batch


@pytest.mark.parametrize(
    ("strategy", "delays_s"), [("exponential", [2, 4, 8]), ("linear", [2, 4, 6])]
)
async def test_the_first_retry_waits_for_the_base_delay(
    api: Api, strategy: str, delays_s: list[int]
) -> None:
    node, worker = api.node, await api.worker()
    retry = {"strategy": strategy, "base_seconds": 2, "jitter": False}
    job_id = int(await api.submit(max_retries=3, retry=retry))
    for delay_s in delays_s:
        (job,) = await worker.take()
        await node.registry.fail(worker.id, [AttemptError(job_id, job.attempt, "ValueError", "no")])
        assert node.raft.state.tables.jobs[job_id].run_at_ms == node.clock.now_ms() + delay_s * 1000
        node.wall.advance(delay_s * 1000)
        node.log.apply(encode_batch(Batch(node.raft.epoch, node.clock.now_ms(), [])))
