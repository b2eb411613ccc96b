"""Tests a worker that can reach the cluster only through a proxy to one node."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import aiohttp
import pytest

from chaos.live.processes import LocalCluster, NodeChild
from quorate import Client, Scheduler, Worker
from tests.e2e.conftest import make_leader
from tests.e2e.tcp_proxy import is_outside, outside, pipe

pytestmark = [pytest.mark.real, pytest.mark.timeout(120)]


class Proxy:
    """Passes bytes on to one node."""

    def __init__(self, node: NodeChild) -> None:
        self.node = node
        self.port = 0

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with await asyncio.start_server(self._serve, "127.0.0.1", 0) as server:
            self.port = server.sockets[0].getsockname()[1]
            yield

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, port = self.node.url.removeprefix("http://").split(":")
        with suppress(OSError):
            far_reader, far_writer = await asyncio.open_connection(host, int(port))
            await asyncio.gather(pipe(reader, far_writer), pipe(far_reader, writer))
        writer.close()


async def test_a_worker_behind_a_proxy_works_whoever_leads(
    cluster: LocalCluster, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = Scheduler(name="shop")

    @app.task()
    async def double(text: str) -> str:
        return text * 2

    leader = await cluster.leader()
    proxy = Proxy(next(node for node in cluster.nodes if node is not leader))
    connect = aiohttp.TCPConnector.connect

    async def only_to_proxy(
        self: aiohttp.TCPConnector, request: Any, *rest: Any, **more: Any
    ) -> Any:
        if is_outside.get() and request.url.port != proxy.port:
            raise aiohttp.ClientConnectionError("no way leads there")
        return await connect(self, request, *rest, **more)

    monkeypatch.setattr(aiohttp.TCPConnector, "connect", only_to_proxy)
    async with proxy.running(), outside(Worker(app, nodes=proxy.url)):
        assert await (await client.submit("double", "a")).result(60) == "aa"
        await make_leader(cluster, proxy.node)
        assert await (await client.submit("double", "b")).result(60) == "bb"
        await make_leader(cluster, leader)
        assert await (await client.submit("double", "c")).result(60) == "cc"
        workers = await client.workers.list()
        assert [each.status for each in workers] == ["active"]
