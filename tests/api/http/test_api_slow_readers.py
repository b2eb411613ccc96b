"""Tests that a client that reads slowly or never holds at most one page, for a limited time."""

import asyncio
import re
import socket
from typing import get_origin

import msgspec
import pytest
from acceptor_rig import Served, post
from api_fakes import until

from cluster.api.http import connection_timeouts
from cluster.api.http.route_table import TABLE

pytestmark = pytest.mark.real


READERS = 16
PAGE_BYTES, ITEM_BYTES = 100_000, 25_000
LISTS = [
    row.path.replace("{schedule_id}", "at-0")
    .replace("{job_id}", "1")
    .replace("{workflow_id}/results", "51/results?step=a")
    for row in TABLE
    if row.method == "GET"
    and "items" in getattr(get_origin(row.answer) or row.answer, "__struct_fields__", ())
]


async def fill(served: Served) -> None:
    """Creates about ten pages each of jobs, workers and schedules."""
    client = await served.connect()
    times = [f"2030-01-01T00:{n // 60:02}:{n % 60:02}Z" for n in range(900)]
    for n in range(50):
        for path, body in (
            ("/v1/jobs", {"name": "t", "payload": "x" * 20_000}),
            ("/v1/workers", {"speaks": [], "tasks": [f"task-{i:010}" for i in range(1_000)]}),
            ("/v1/schedules", {"name": "t", "id": f"at-{n}", "at": times}),
        ):
            client.send(post(msgspec.json.encode(body), path=path))
            assert (await client.answer())[0] == 201
    steps = [
        {"id": "a", "name": "t", "each": [1]},
        {"id": "b", "name": "t", "after": ["a"], "payload": {"$output": "a", "as": "list"}},
    ]
    client.send(post(msgspec.json.encode({"name": "w", "steps": steps}), path="/v1/workflows"))
    assert (await client.answer())[0] == 201


async def slow_reader(port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    narrow = socket.socket()
    narrow.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    narrow.setblocking(False)
    await asyncio.get_running_loop().sock_connect(narrow, ("127.0.0.1", port))
    return await asyncio.open_connection(sock=narrow, limit=1_024)


async def test_slow_readers_of_any_list_cost_a_page_each(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cluster.services.jobs.lookup_and_listing.PAGE_BYTES_MAX", PAGE_BYTES)
    monkeypatch.setattr("cluster.services.base.pagination.PAGE_BYTES_MAX", PAGE_BYTES)
    await fill(served)
    assert {"/v1/jobs", "/v1/dlq", "/v1/schedules", "/v1/workers", "/v1/queues"} <= set(LISTS)
    other = await served.connect()
    for path in LISTS:
        readers = [await slow_reader(served.acceptor.port) for _ in range(READERS)]
        for _, writer in readers:
            writer.write(f"GET {path} HTTP/1.1\r\nHost: here\r\n\r\n".encode())
        for reader, _ in readers:
            head = await reader.readuntil(b"\r\n\r\n")
            assert b" 200 OK" in head, (path, head)
            found = re.search(rb"Content-Length: (\d+)", head)
            assert found is not None and int(found[1]) <= PAGE_BYTES + ITEM_BYTES, (path, head)
        other.send(b"GET /livez HTTP/1.1\r\nHost: here\r\n\r\n")
        assert (await other.answer())[0] == 200
        for _, writer in readers:
            writer.close()


async def test_a_client_that_reads_nothing_is_disconnected(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_timeouts, "UNREAD_S", 3_600)
    _, writer = await slow_reader(served.acceptor.port)
    writer.write(b"GET /livez HTTP/1.1\r\nHost: here\r\n\r\n")
    await until(lambda: served.server.connections)
    (there,) = served.server.connections
    assert isinstance(there, connection_timeouts.TimeoutConnection) and there.transport is not None
    there.transport.write(b"x" * (32 << 20))  # more than any socket buffers
    assert there._unread_timer is not None
    there._check_unread()
    there._unread_bytes += 1  # some was read
    there._check_unread()
    assert there.transport is not None and not there.transport.is_closing()
    there._check_unread()
    await until(lambda: there.transport is None)
    writer.close()
