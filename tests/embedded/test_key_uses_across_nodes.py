"""The uses of API keys reach the leader from every node, with the address of the client."""

import asyncio
import json
from typing import Any

import pytest
from region_site import Site, until

from cluster.api.auth import key_use_reporting
from cluster.machine.stored.access.tables import LastUses
from quorate import Client, Scheduler, Worker
from quorate.node import Node

pytestmark = pytest.mark.real

CLIENT = "127.0.0.2"  # The nodes reach each other from 127.0.0.1.
JOB = {"name": "ship"}


@pytest.fixture
async def nodes(site: Site, monkeypatch: pytest.MonkeyPatch) -> list[Node]:
    """The leader and a follower, which require keys."""
    monkeypatch.setattr(key_use_reporting, "REPORT_INTERVAL_S", 0.05)
    started = [await site.start("eu"), await site.start("eu", learner=False)]
    await site.require_keys(monkeypatch)
    return started


async def send(node: Node, key: str, request: str, body: Any = None) -> int:
    """Sends a request from `CLIENT`, with headers that the fast path accepts."""
    host, port = node.settings.http.split(":")
    reader, writer = await asyncio.open_connection(host, port, local_addr=(CLIENT, 0))
    text = "" if body is None else json.dumps(body)
    head = f"{request} HTTP/1.1\r\nHost: {node.settings.http}\r\nAuthorization: Bearer {key}\r\n"
    if text:
        head += f"Content-Type: application/json\r\nContent-Length: {len(text)}\r\n"
    writer.write(f"{head}\r\n{text}".encode())
    status_line = await reader.readline()
    writer.close()
    return int(status_line.split()[1])


async def test_each_kind_of_request_counts_on_each_node(site: Site, nodes: list[Node]) -> None:
    requests = [
        ("POST /v1/jobs", JOB),
        ("POST /v1/queues/mail/pause", {}),
        ("GET /v1/jobs?consistency=stale", None),
    ]
    stored = nodes[0].raft.state.tables[LastUses]
    for node in nodes:
        for request, body in requests:
            made = await site.client.access.create("k", role="admin")
            await until(lambda: node.raft.state.tables.keys.find(made.id))  # noqa: B023
            assert await send(node, made.key, request, body) < 300
            await until(lambda: stored.find(made.id))  # noqa: B023
            assert stored.find(made.id).address == CLIENT
    listed = await site.client.access.keys()
    assert [key.last_used_from for key in listed if key.name == "k"] == [CLIENT] * 6


async def test_a_new_leader_learns_a_use_that_is_not_stored_yet(
    site: Site, nodes: list[Node]
) -> None:
    leader, follower = nodes
    made = await site.client.access.create("k", role="admin")
    async with Client(leader.settings.http, key=made.key) as client:
        await client.queues.list()
    await until(lambda: follower.raft.state.tables[LastUses].find(made.id))
    assert await send(leader, made.key, "POST /v1/jobs", JOB) < 300
    await site.command("transfer")
    await until(lambda: follower.raft.is_leader)
    await until(lambda: follower.parts.key_sightings.last_use(made.id).address == CLIENT)


async def test_a_revoked_key_at_a_follower_becomes_a_notice(site: Site, nodes: list[Node]) -> None:
    leader, follower = nodes
    made = await site.client.access.create("old-ci", role="admin")
    await site.client.access.revoke(made.id)
    await until(lambda: follower.raft.applied_index >= leader.raft.applied_index)
    assert await send(follower, made.key, "POST /v1/jobs", JOB) == 401
    await until(leader.parts.key_sightings.gauge)
    page = await site.client.transport.json("GET", "/v1/problems?consistency=linearizable")
    (text,) = [each["text"] for each in page["notices"]]
    assert text.startswith(f"API key old-ci ({made.id}) was revoked")
    assert f"presented from {CLIENT} " in text


async def test_a_connected_worker_keeps_using_its_key(site: Site, nodes: list[Node]) -> None:
    made = await site.client.access.create("k", role="worker")
    sightings = nodes[0].parts.key_sightings
    app = Scheduler(nodes[0].settings.http, name="shop", key=made.key)

    @app.task(name="ship")
    async def ship() -> None: ...

    async with Worker(app):
        await until(lambda: nodes[0].raft.state.tables[LastUses].find(made.id))
        await (await site.client.submit("ship")).wait(60)
        used_ms = sightings.last_use(made.id).at_ms
        await until(lambda: sightings.last_use(made.id).at_ms > used_ms)
    await app.close()
