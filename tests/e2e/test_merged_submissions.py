"""Tests that submissions through followers are neither lost nor repeated when nodes are killed."""

import asyncio
import re
from contextlib import AsyncExitStack

import pytest

from chaos.live.processes import LocalCluster
from quorate import Client

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(180)]

CLIENTS = 24


async def test_each_job_exists_once_after_a_follower_and_the_leader_are_killed(
    cluster: LocalCluster,
) -> None:
    payloads: dict[str, str] = {}
    is_over = False

    async def produce(client: Client, name: int) -> None:
        while not is_over:
            payload = f"{name} {len(payloads)}"
            job_id = (await client.submit("t", payload)).id
            assert payloads.setdefault(job_id, payload) == payload

    async def merged() -> float:
        text = await cluster.get("/metrics", await cluster.leader())
        return float(re.findall(r"\nquorate_submissions_merged (\S+)", text)[0])

    async def merging_goes_on() -> None:
        goal = await merged() + 200

        async def is_reached() -> bool:
            return await merged() >= goal

        await cluster.until(is_reached, "merged submissions")

    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        for n in range(CLIENTS):  # Each stays with one node, as if a load balancer had chosen it.
            client = Client(cluster.nodes[n % 3].url, retry_seconds=120, follow_members=False)
            group.create_task(produce(await stack.enter_async_context(client), n))
        leader = await cluster.leader()
        for victim in (next(node for node in cluster.nodes if node is not leader), leader):
            await merging_goes_on()
            await victim.kill()
            await victim.start()
            await cluster.ready()
        await merging_goes_on()
        is_over = True
    assert (await cluster.jobs())["pending"] == len(payloads)
    for job_id in [*payloads][:: len(payloads) // 100]:
        assert (await cluster.get(f"/v1/jobs/{job_id}"))["payload"] == payloads[job_id]
    assert not any("Traceback" in node.log_text() for node in cluster.nodes)
