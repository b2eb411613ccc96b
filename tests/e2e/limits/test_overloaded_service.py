"""Real workers call a real service that answers 429, under an adaptive limit or a breaker."""

import asyncio
from urllib.error import HTTPError

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from chaos.live.processes import LocalCluster
from quorate import Client, JobRequest
from tests.e2e.conftest import make_leader, quorate
from tests.quorate.overloaded_service import OverloadedService

pytestmark = [pytest.mark.real, pytest.mark.nightly, pytest.mark.timeout(400)]

JOBS = 500
OUTAGE_SECONDS = 30


@pytest.mark.parametrize("limit", ["10", "64 --adaptive", "64 --adaptive, with a new leader"])
async def test_no_job_dies(cluster: LocalCluster, client: Client, limit: str) -> None:
    service = OverloadedService(capacity=10)

    async def respond(request: web.BaseRequest) -> web.Response:
        try:
            await service.call(int(request.path[1:]))
        except HTTPError as error:
            return web.Response(status=error.code)
        return web.Response()

    flags, _, has_new_leader = limit.partition(", ")
    for number in range(4):
        await cluster.worker(f"shop-{number}", "tests.e2e.limits.overload_tasks:app", 16)
    await quorate(
        "tasks", "limit", "call", "--nodes", cluster.urls, "--concurrency", *flags.split()
    )
    async with RawTestServer(respond, host="127.0.0.1") as server:
        began = asyncio.get_running_loop().time()
        urls = [str(server.make_url(f"/{number}")) for number in range(JOBS)]
        requests = [JobRequest(name="call", payload={"url": url}) for url in urls]
        handles = await client.submit_many(requests)
        if has_new_leader:
            await handles[JOBS // 2].wait(300)
            leader = await cluster.leader()
            await make_leader(cluster, next(node for node in cluster.nodes if node is not leader))
        statuses = {(await handle.wait(300)).status for handle in handles}
        seconds = asyncio.get_running_loop().time() - began
    print(f"--concurrency {limit}: {service.refused} refused calls, {seconds:.1f} s")
    assert statuses == {"completed"}
    assert service.refused < JOBS


async def test_durable_functions_wait_behind_a_breaker(
    cluster: LocalCluster, client: Client
) -> None:
    outage_ends_at: list[float] = []

    async def respond(request: web.BaseRequest) -> web.Response:
        now = asyncio.get_running_loop().time()
        if not outage_ends_at:
            outage_ends_at.append(now + OUTAGE_SECONDS)
        return web.Response(status=429 if now < outage_ends_at[0] else 200)

    await cluster.worker("shop-0", "tests.e2e.limits.overload_tasks:app", 16)
    async with RawTestServer(respond, host="127.0.0.1") as server:
        request = JobRequest(name="call_in_a_step", payload={"url": str(server.make_url("/"))})
        handles = await client.submit_many([request] * 8)
        assert [(await handle.wait(300)).status for handle in handles] == ["completed"] * 8
