"""Tests `follow_members=False`, for programs that cannot reach the members' own addresses."""

import asyncio
from typing import Any, Literal

import aiohttp
import pytest
from region_site import Site
from yarl import URL

from quorate import Scheduler, Worker


@pytest.mark.parametrize("follows", [False, True])
@pytest.mark.parametrize("protocol", ["stream", "poll"])
async def test_an_application_and_its_worker_use_only_their_own_address(
    site: Site, monkeypatch: pytest.MonkeyPatch, protocol: Literal["stream", "poll"], follows: bool
) -> None:
    leader, follower, other = [await site.start("", learner=False) for _ in range(3)]
    await site.client.close()
    ports = set()
    request = aiohttp.ClientSession._request

    async def record(session: aiohttp.ClientSession, method: str, url: Any, **options: Any) -> Any:
        if not isinstance(session.cookie_jar, aiohttp.DummyCookieJar):  # as the nodes have
            ports.add(URL(url).port)
        return await request(session, method, url, **options)

    monkeypatch.setattr(aiohttp.ClientSession, "_request", record)
    app = Scheduler(follower.settings.http, name="shop", follow_members=follows)

    @app.task()
    async def double(number: int) -> int:
        return 2 * number

    async with Worker(app, protocol=protocol):
        assert await (await double.submit(1)).result(60) == 2
        await leader.raft.transfer(other.raft.node_id)
        await asyncio.sleep(40)
        assert await (await double.submit(2)).result(60) == 4
    await app.close()
    assert (ports == {URL(follower.raft.own_url).port}) != follows
