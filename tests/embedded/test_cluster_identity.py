"""Clients and workers whose addresses lead to two clusters, or to a node that was emptied."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from quorate import Client, Scheduler, SyncClient, Worker
from quorate.clients.connection import member_discovery
from quorate.clients.connection.addresses import FOREIGN_SECONDS, NodeAddresses, NodeReport
from quorate.errors import Unavailable
from quorate.node import Node, Settings
from quorate.testing import free_port
from quorate.wire.cluster_identity import ClusterIdentity
from quorate.worker.websocket_link import LeaderFinder

Start = Callable[..., Awaitable[Node]]
A, B = "http://a:1", "http://b:1"
app = Scheduler(name="shop")


@app.task(name="double")
async def double(n: int) -> int:
    return 2 * n


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[Start]:
    async def start_node(**more: Any) -> Node:
        usual = {name: f"127.0.0.1:{free_port()}" for name in ("http", "listen")}
        data = tmp_path / str(free_port())
        node = Node(Settings(data=data, fsync=False, drain_seconds=0.05, **usual | more))
        await stack.enter_async_context(node)
        await until(lambda: node.raft.is_leader)
        return node

    async with AsyncExitStack() as stack:
        yield start_node


@pytest.mark.real
async def test_a_new_client_or_worker_refuses_two_clusters(
    start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    nodes = [await start(region=region) for region in ("eu", "us")]
    urls = [node.raft.own_url for node in nodes]
    async with Client(urls) as client:
        with pytest.raises(Unavailable, match="two different clusters"):
            await client.submit("double", {"n": 1})
        with SyncClient(urls) as blocking, pytest.raises(Unavailable, match="two different"):
            await asyncio.to_thread(blocking.submit, "double", {"n": 1})
        worker = Worker(app, nodes=urls, grace=0)
        running = asyncio.create_task(worker.run())
        await until(lambda: "two different clusters" in caplog.text)
        assert not any(n.raft.state.totals.submitted or n.registry.sessions for n in nodes)
        await nodes[1].stop()
        assert await (await client.submit("double", {"n": 2})).result() == 4
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def test_a_running_client_stays_with_its_cluster(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(member_discovery, "FIRST_SECONDS", 0.1)
    own, other = await start(), await start()
    async with Client([own.raft.own_url, other.raft.own_url], retry_seconds=0.3) as client:
        await client.submit("double")
        await until(lambda: client.transport.nodes == [own.raft.own_url])
        await own.stop()
        with pytest.raises(Unavailable):
            await client.submit("double")
    assert not other.raft.state.totals.submitted


async def test_clients_and_workers_go_on_after_their_node_is_emptied(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = await start()
    url = old.raft.own_url
    async with Client(url, retry_seconds=60) as client, Worker(app, nodes=url, grace=0):
        assert await (await client.submit("double", {"n": 1})).result() == 2
        may_connect, find_leader = asyncio.Event(), LeaderFinder.leader

        async def find_later(finder: LeaderFinder) -> Any:
            if finder.addresses.identity is not None:
                await may_connect.wait()
                finder.hint = None
            return await find_leader(finder)

        monkeypatch.setattr(LeaderFinder, "leader", find_later)
        await old.stop()
        new = await start(http=old.settings.http, listen=old.settings.listen)
        async with Worker(app, nodes=url, queues=["other"], grace=0):  # It gets the same id.
            await until(lambda: new.registry.sessions)
            may_connect.set()
            assert await (await client.submit("double", {"n": 2})).result() == 4
            assert len(new.registry.sessions) == 2


def report(url: str, generation: int = 0, cell: str = "") -> NodeReport:
    return NodeReport(url, ClusterIdentity(f"id of {url}", cell), generation, [(url, url)])


def test_a_cluster_that_has_failed_over_is_preferred_until_it_stays_away() -> None:
    addresses = NodeAddresses([A, B])
    addresses.last_used = A
    assert addresses.choose_cluster([report(A), report(B, 1)]).url == B
    addresses.learn_of_generation(1, [("a", A), ("b", B)], B, 0.0)
    addresses.prove("a", A)
    addresses.record_failure(B, 1.0, is_silent=True)
    assert addresses.nodes == [B]
    addresses.record_failure(B, 2.0 + FOREIGN_SECONDS, is_silent=True)
    assert A in addresses.nodes


def test_two_cells_are_not_rivals() -> None:
    addresses = NodeAddresses([A, B])
    assert addresses.choose_cluster([report(A, 0, "home"), report(B, 1, "c2")]).url == A
    assert addresses.nodes == [A, B]
