"""Tests connections that stall in the middle of a request, and malformed HTTP."""

import asyncio
import gc
import tracemalloc

import aiohttp
import msgspec
import pytest
from acceptor_rig import JOB, Served, post
from api_fakes import until

from cluster.api.http import connection_timeouts
from cluster.api.http.connection_timeouts import KEEP_ALIVE_S
from cluster.api.http.route_table import TABLE
from quorate.wire.frames import SUBPROTOCOL

GET = b"GET /livez HTTP/1.1\r\nHost: here\r\n\r\n"
CHUNKED = b"POST /v1/jobs HTTP/1.1\r\nHost: here\r\nTransfer-Encoding: chunked\r\n\r\n"
HALVES = {
    "a request line": b"GET /liv",
    "a head": GET[:-2],
    "a head after a whole request": GET + b"GET /livez HTTP/1.1\r\nHo",
    "a head after a whole body": post(JOB, "X-Nobody-Knows: this") + b"GET /livez HTTP/1.1\r\nHo",
    "one letter after a whole body": post(JOB, "X-Nobody-Knows: this") + b"G",
    "a head after the last chunk": CHUNKED + b"%x\r\n%b\r\n0\r\n\r\n" % (len(JOB), JOB) + GET[:-1],
    "a head after more requests than are read at once": 40 * GET + GET[:-2],
    "a body": post(JOB, "X-Nobody-Knows: this")[:-3],
    "a chunk": CHUNKED + b"20\r\n" + JOB[:5],
    "the last chunk": CHUNKED + b"%x\r\n%b\r\n" % (len(JOB), JOB),
    "the size of a chunk": CHUNKED + b"2",
}


@pytest.mark.usefixtures("no_pauses")
@pytest.mark.parametrize("half", HALVES)
async def test_an_incomplete_request_times_out(
    served: Served, monkeypatch: pytest.MonkeyPatch, half: str
) -> None:
    monkeypatch.setattr(connection_timeouts, "SILENT_S", 0.02)
    silent, done = await served.connect(), await served.connect()
    done.send(GET)
    assert (await done.answer())[0] == 200
    silent.send(HALVES[half])
    for _ in range(40 if "more requests" in half else "after" in half):
        assert (await silent.answer())[0] in (200, 201)
    await silent.ended()
    done.send(GET)  # the idle connection is still open
    assert (await done.answer())[0] == 200


@pytest.mark.real
async def test_no_body_follows_the_answer_to_head(served: Served) -> None:
    """A body would be read as the next response, which behind a proxy may be another client's."""
    client = await served.connect()
    client.send(post())
    assert (await client.answer())[0] == 201
    for row in TABLE:
        if row.method != "GET" or row.upgrade:
            continue
        path = row.path.replace("{job_id}", "1")
        client.send(f"HEAD {path} HTTP/1.1\r\nHost: here\r\n\r\n".encode())
        await client.head()
        client.send(GET)
        assert (await client.answer())[2] == {"status": "ok"}, path


@pytest.mark.real
@pytest.mark.parametrize("request_", [GET, post(JOB, "X-Nobody-Knows: this"), GET + b"\r\n"])
async def test_an_idle_connection_does_not_count_as_stalled(
    served: Served, request_: bytes
) -> None:
    client = await served.connect()
    for _ in range(2):
        client.send(request_)
        assert (await client.answer())[0] in (200, 201)
        (there,) = served.server.connections
        for _ in range(3):
            there._check_stalled()
        assert there._stall_timer is None


async def test_an_incomplete_pipelined_request_does_not_end_a_long_poll(served: Served) -> None:
    client = await served.connect()
    client.send(post())
    assert (await client.answer())[0] == 201
    ordinary = b"GET /v1/jobs/1?wait=300 HTTP/1.1\r\nHost: here\r\nX-Nobody-Knows: this\r\n\r\n"
    client.send(ordinary + b"GET /li")
    await until(lambda: served.node.waiters._watchers)
    (there,) = served.server.connections
    for _ in range(3):
        there._check_stalled()
    other = await served.connect()
    other.send(post(b"", path="/v1/jobs/1/cancel"))
    assert (await other.answer())[0] == 200
    assert (await client.answer())[0] == 200
    for _ in range(2):
        there._check_stalled()
    await client.ended()


@pytest.mark.real
async def test_a_slow_client_that_keeps_sending_is_answered(served: Served) -> None:
    request = post(JOB, "X-Nobody-Knows: this")
    slow = await served.connect()
    slow.send(request[:40])
    await until(lambda: served.server.connections)
    (there,) = served.server.connections
    for byte in request[40:]:
        slow.send(bytes((byte,)))
        await until(lambda: there._has_received_data)
        there._check_stalled()
    assert (await slow.answer())[0] == 201


async def test_all_connections_are_kept_for_the_same_time(served: Served) -> None:
    other = await served.connect()
    other.send(GET)
    assert (await other.answer())[0] == 200
    (there,) = served.server.connections
    assert there.keepalive_timeout == KEEP_ALIVE_S


async def test_a_malformed_request_is_logged_once_and_counted(
    served: Served, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(3):
        probe = await served.connect()
        probe.send(b"GET /livez HTTP/1.1\r\n\r\n")
        status, _, problem = await probe.answer()
        assert (status, problem["code"]) == (400, "bad_request")
        assert "Host" in problem["detail"]
        await probe.ended()
    (line,) = caplog.records
    assert line.levelname == "WARNING" and line.exc_info is None
    assert "Missing 'Host' header" in line.getMessage()
    assert b"quorate_http_malformed 3.0" in served.node.metrics.render()


async def test_a_malformed_chunk_is_refused_without_a_traceback(
    served: Served, caplog: pytest.LogCaptureFixture
) -> None:
    client = await served.connect()
    client.send(CHUNKED + b"zz\r\n")
    assert (await client.answer())[0] == 400
    await asyncio.sleep(0)
    assert all(record.exc_info is None for record in caplog.records)


async def test_a_worker_may_be_silent_between_its_frames(served: Served) -> None:
    offer = {
        "speaks": ["all_reports"],
        "name": "w",
        "slots": 1,
        "queues": ["default"],
        "tasks": ["t"],
    }
    url = f"http://127.0.0.1:{served.acceptor.port}/v1/workers/stream"
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(url, protocols=(SUBPROTOCOL,)) as worker,
    ):
        await worker.send_bytes(msgspec.msgpack.encode(["register", offer]))
        assert msgspec.msgpack.decode(await worker.receive_bytes())[0] == "registered"
        (there,) = served.server.connections
        assert isinstance(there, connection_timeouts.TimeoutConnection)
        await worker.send_bytes(msgspec.msgpack.encode(["credit", 1]))
        for _ in range(3):
            there._check_stalled()
        assert there._stall_timer is None
        await worker.ping()
        await worker.send_bytes(msgspec.msgpack.encode(["no such frame"]))
        assert there._stall_timer is None
        assert (await worker.receive()).type is not aiohttp.WSMsgType.CLOSED


@pytest.mark.parametrize(
    ("head", "status"),
    [
        (b"GET /v1/jobs HTTP/1.1\r\nExpect: \xe9", 400),
        (b"GET /nothing HTTP/1.1\r\nExpect: \xe9", 400),
        (b"POST /v1/jobs HTTP/1.1\r\nContent-Encoding: \xe9", 415),
        (b"POST /v1/jobs HTTP/1.1\r\nOrigin: http://caf\xe9.example", 403),
        (b"GET /v1/jobs/caf\xe9 HTTP/1.1", 400),
        (b"GET /v1/jobs/caf%E9 HTTP/1.1", 404),
        (b"GET /v1/jobs?caf\xe9=1 HTTP/1.1", 400),
        (b"GET /v1/jobs?cursor=caf%E9 HTTP/1.1", 422),
        (b"CAF\xe9 /v1/jobs HTTP/1.1", 400),
    ],
)
async def test_bytes_that_are_not_utf_8_get_a_problem_response(
    served: Served, head: bytes, status: int
) -> None:
    client = await served.connect()
    client.send(head + b"\r\nHost: here\r\n\r\n")
    answered, _, problem = await client.answer()
    assert (answered, problem["status"]) == (status, status)


@pytest.mark.parametrize("large", ["request", "response"])
async def test_idle_connections_do_not_keep_large_bodies(served: Served, large: str) -> None:
    size, count = 200_000, 10
    job = msgspec.json.encode({"name": "t", "payload": "x" * size})
    refused = post(job.replace(b"payload", b"unknown"), "X-Nobody-Knows: this")
    request, status = (
        (refused, 422) if large == "request" else (GET.replace(b"livez", b"v1/jobs"), 200)
    )
    first, *others = [await served.connect() for _ in range(count + 1)]
    first.send(post(job))
    await first.answer()
    first.send(request)  # This imports the route.
    await first.answer()
    tracemalloc.start()
    try:
        for client in others:
            client.send(request)
            assert (await client.answer())[0] == status
        await asyncio.sleep(0.01)
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] < count * size // 2
    finally:
        tracemalloc.stop()
