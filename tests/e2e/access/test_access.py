"""Tests that a revoked API key is refused by every node of a real cluster."""

import asyncio
from collections import Counter

import aiohttp
import pytest

from chaos.live.processes import LocalCluster
from quorate import Client
from quorate.clients.resources.access import Quotas

pytestmark = [pytest.mark.counts_work, pytest.mark.real, pytest.mark.timeout(120)]

CLIENTS = 50


async def test_a_key_revoked_under_load_writes_nothing_after_the_revocation(
    cluster: LocalCluster,
) -> None:
    loop = asyncio.get_running_loop()
    async with Client(cluster.urls) as stranger:
        first = await stranger.access.init()
    answers: list[tuple[float, int]] = []  # when the request began, and its status
    revoked_s = float("inf")

    async def submit(number: int, key: str, session: aiohttp.ClientSession) -> None:
        url = cluster.nodes[number % len(cluster.nodes)].url + "/v1/jobs"
        headers = {"Authorization": f"Bearer {key}"}
        began_s = 0.0
        while began_s <= revoked_s:
            began_s = loop.time()
            async with session.post(url, json={"name": "t"}, headers=headers) as answer:
                await answer.read()
                answers.append((began_s, answer.status))
            await asyncio.sleep(0.01)

    async with Client(cluster.urls, key=first.key) as admin, aiohttp.ClientSession() as session:
        await admin.access.set_quotas("default", Quotas(submissions_per_minute=None))
        used = await admin.access.create("many", "submitter")
        load = [asyncio.create_task(submit(n, used.key, session)) for n in range(CLIENTS)]

        async def is_loaded() -> bool:
            return sum(status == 201 for _, status in answers) > 4 * CLIENTS

        await cluster.until(is_loaded, "submissions with the key")
        await admin.access.revoke(used.id)
        revoked_s = loop.time()
        await asyncio.gather(*load)
        late = Counter(status for began_s, status in answers if began_s > revoked_s)
        early = Counter(status for began_s, status in answers if began_s <= revoked_s)
        assert early[201] > CLIENTS
        assert late.total() >= CLIENTS and late[401] and not late[201]
        stored = (await admin.stats(consistency="linearizable"))["jobs_by_status"]["pending"]
        assert early[201] <= stored <= early.total() - early[401]
