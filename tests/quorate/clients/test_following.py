"""Tests that clients and workers keep working after all their configured nodes are replaced."""

import asyncio
import gc
import logging
import weakref
from contextlib import suppress
from itertools import pairwise

import pytest
from aiohttp import web
from observed_nodes import ObservedCluster, simulation

from cluster.api.http.endpoint_framework import NODE_PARTS
from quorate import Client, Unavailable
from quorate.clients.connection.member_discovery import HOLD_MAX_SECONDS
from quorate.worker.connection_failure_logging import OutageLog


class Members:
    """Scripts the list of members that the nodes report, because the members of the simulated
    cluster never change."""

    def __init__(self, cluster: ObservedCluster) -> None:
        self.cluster = cluster
        self.urls: dict[str, str] = {}
        self.epoch = 0
        self.held = 0  # The number of long polls so far.
        self._changed = asyncio.Event()
        cluster.scripted["/v1/cluster/members"] = self._answer

    def id_of(self, index: int) -> str:
        return f"127.0.1.{index + 1}:7001"

    def become(self, *indexes: int) -> None:
        self.urls = {self.id_of(index): self.cluster.urls[index] for index in indexes}
        self.epoch += 1
        self._changed.set()
        self._changed.clear()

    async def _answer(self, request: web.Request) -> web.Response:
        if request.query.get("epoch") == str(self.epoch):
            self.held += 1
            with suppress(TimeoutError):
                await asyncio.wait_for(self._changed.wait(), float(request.query["wait"]))
        rows = [{"id": name, "standing": "voter", "http": url} for name, url in self.urls.items()]
        return web.json_response({"epoch": self.epoch, "members": rows})


@pytest.fixture(autouse=True)
def only_own_requests() -> None:
    """Replaces the fixture that keeps clients from discovering members."""


@pytest.fixture
def members(cluster: ObservedCluster) -> Members:
    return Members(cluster)


@simulation(nodes=3)
async def test_an_idle_client_learns_who_the_members_are(
    cluster: ObservedCluster, members: Members
) -> None:
    urls = cluster.urls
    members.become(0, 1)
    async with Client(urls[0]) as client:
        await client.submit("simulate")
        await cluster.until(lambda: client.transport.nodes == urls[:2] and members.held)
        await cluster.move_leader(2)
        members.become(1, 2)
        await cluster.until(lambda: client.transport.nodes == urls)
        members.become(2)
        await cluster.until(lambda: client.transport.nodes == [urls[0], urls[2]])
        cluster.hide(0)
        cluster.hide(1)
        await client.submit("simulate")
    assert cluster.submitted == 2


@simulation(nodes=3)
async def test_member_discovery_tries_the_next_node_without_a_pause(
    cluster: ObservedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other nodes may be replaced within seconds too, so the client cannot afford a pause."""
    monkeypatch.setattr("quorate.clients.connection.member_discovery.PAUSE_FIRST_SECONDS", 6000.0)
    await cluster.move_leader(2)
    async with Client(cluster.urls) as client:
        await client.stats()
        cluster.hide(0)
        cluster.hide(1)
        await cluster.until(lambda: cluster.to("/v1/cluster/members"))


@simulation()
async def test_an_idle_client_costs_one_long_poll(cluster: ObservedCluster) -> None:
    async with Client(cluster.urls) as client:
        await client.stats()
        await asyncio.sleep(80)  # The polls have become as long as they get.
        asked = len(cluster.requests)
        await asyncio.sleep(HOLD_MAX_SECONDS)
        assert len(cluster.requests) == asked + 1


@simulation(nodes=3)
async def test_an_address_where_another_node_answers_is_not_used(
    cluster: ObservedCluster, members: Members
) -> None:
    members.become(0)
    members.urls |= {members.id_of(1): cluster.urls[2], members.id_of(3): "http://127.0.1.4:8001"}
    async with Client(cluster.urls[0]) as client:
        await client.stats()
        await cluster.until(lambda: members.held)
        assert client.transport.nodes == cluster.urls[:1]
    assert 2 in cluster.asked


@simulation(nodes=3)
async def test_a_client_without_follow_members_uses_only_its_given_nodes(
    cluster: ObservedCluster,
) -> None:
    async with Client(cluster.urls[0], retry_seconds=5, follow_members=False) as client:
        await client.stats()
        assert "quorate-members" not in {task.get_name() for task in asyncio.all_tasks()}
        await asyncio.sleep(5)
        cluster.hide(0)
        with pytest.raises(Unavailable):
            await client.stats()


@simulation()
async def test_an_unclosed_client_is_garbage_collected(cluster: ObservedCluster) -> None:
    client = Client(cluster.urls)
    await client.stats()
    session, transport = client.transport.session(), weakref.ref(client.transport)
    del client
    gc.collect()
    assert transport() is None
    left = [task for task in asyncio.all_tasks() if task.get_name() == "quorate-members"]
    await asyncio.wait(left, timeout=60)
    assert [task.cancelled() for task in left] == [True]
    await session.close()


@pytest.mark.parametrize("protocol", ["stream", "poll"])
@simulation(nodes=3)
async def test_a_worker_finds_members_that_it_was_not_given(
    cluster: ObservedCluster, protocol: str
) -> None:
    async def without_members(request: web.Request) -> web.Response:
        raft = request.app[NODE_PARTS].raft
        return web.json_response({"node_id": raft.node_id, "leader": raft.leader_http})

    # The worker must learn of members that join after it has looked for the leader.
    cluster.scripted["/v1/cluster"] = without_members
    await cluster.start_worker(nodes=cluster.urls[:1], protocol=protocol)
    await asyncio.sleep(5)
    cluster.kill(0)
    handle = await cluster.app.submit("simulate")
    assert (await handle.wait(60)).status == "completed"


def test_a_worker_logs_an_outage_at_growing_intervals(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    now = 1_000.0
    monkeypatch.setattr("quorate.worker.connection_failure_logging.time.monotonic", lambda: now)
    caplog.set_level(logging.INFO, "quorate.worker")
    trouble = OutageLog()
    said = []
    for second in range(86_400):
        now = 1_000.0 + second
        trouble.record_failure("none of a, b answers" if second % 2 else "a does not lead (503)")
        if caplog.records:
            said.append((second, caplog.records[-1].levelname))
            caplog.clear()
    assert said[:6] == [
        (0, "INFO"), (1, "INFO"), (10, "WARNING"), (30, "WARNING"), (70, "WARNING"),
        (150, "WARNING"),
    ]  # fmt: skip
    assert {later - earlier for (earlier, _), (later, _) in pairwise(said[-9:])} == {600}
    trouble.end_outage()
    trouble.record_failure("none of a, b answers")
    assert [record.levelname for record in caplog.records] == ["INFO"]
