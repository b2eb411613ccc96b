"""Tests a node that is short of file descriptors: it keeps old connections, refuses new ones."""

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from api_fakes import ScriptedNode

from cluster.api.fast_connections.fast_connection_acceptor import Acceptor
from cluster.vitals import Vitals

JOB = {"name": "t"}


class Served:
    """A node behind its acceptor; each client has a connection of its own."""

    def __init__(self, node: ScriptedNode, acceptor: Acceptor) -> None:
        self.vitals = node.parts.vitals
        self.url = f"http://127.0.0.1:{acceptor.port}"
        self.clients: list[aiohttp.ClientSession] = []

    def client(self) -> aiohttp.ClientSession:
        self.clients.append(aiohttp.ClientSession(self.url))
        return self.clients[-1]

    def leave_room_for(self, count: int) -> None:
        """Sets the limit so that connections are refused after `count` more descriptors."""
        lowest = os.open(os.devnull, os.O_RDONLY)
        os.close(lowest)
        self.vitals.files.limit = (lowest + count) * 10 // 9


@pytest.fixture
async def served(tmp_path: Path) -> AsyncIterator[Served]:
    node = ScriptedNode(tmp_path)
    runner = web.AppRunner(node.app, access_log=None)
    await runner.setup()
    assert runner.server is not None
    acceptor = Acceptor(node.parts, runner.server)
    await acceptor.open("127.0.0.1", 0)
    served = Served(node, acceptor)
    yield served
    for client in served.clients:
        await client.close()
    await acceptor.close(1.0)
    await runner.cleanup()
    await node.close()


@pytest.mark.real
async def test_open_connections_keep_working_and_new_ones_get_503(served: Served) -> None:
    early = served.client()
    async with early.post("/v1/jobs", json=JOB) as answer:
        assert answer.status == 201
    served.leave_room_for(0)
    async with served.client().post("/v1/jobs", json=JOB) as answer:
        problem = await answer.json()
        assert (answer.status, problem["code"]) == (503, "connections_full")
        assert "file descriptors are in use" in problem["detail"]
        assert answer.headers["Retry-After"] == "1"
    async with early.post("/v1/jobs", json=JOB) as answer:
        assert answer.status == 201
    for path in ("/metrics", "/livez", "/readyz?verbose", "/v1/debug", "/v1/cluster"):
        async with served.client().get(path) as answer:
            assert answer.status == 200, path
    served.leave_room_for(100)
    async with served.client().post("/v1/jobs", json=JOB) as answer:
        assert answer.status == 201


async def test_a_refused_connection_that_says_nothing_is_closed_by_its_client(
    served: Served,
) -> None:
    served.leave_room_for(0)
    host, port = served.url.removeprefix("http://").split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write_eof()
    assert await asyncio.wait_for(reader.read(), 60) == b""
    writer.close()


def test_a_low_descriptor_does_not_clear_the_warning(caplog: pytest.LogCaptureFixture) -> None:
    """A low number may only mean that a closed descriptor was reused."""
    caplog.set_level(logging.INFO, "quorate.vitals")
    vitals = Vitals()
    vitals.files.limit = 1_000
    assert vitals.note_descriptor(798)
    assert vitals.note_descriptor(799)
    assert vitals.note_descriptor(10)
    assert vitals.note_descriptor(800)
    assert [record.levelname for record in caplog.records] == ["WARNING"]
    assert not vitals.note_descriptor(900)
    assert not vitals.note_descriptor(10)
    assert vitals.warnings() == [("files", "901 of 1,000 file descriptors are in use")]
    vitals.check()  # counts the open descriptors, which are few
    assert vitals.note_descriptor(10)
    assert vitals.warnings() == []
