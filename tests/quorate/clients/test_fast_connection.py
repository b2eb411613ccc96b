"""Tests that submissions use a fast connection, and fall back to the aiohttp session."""

import asyncio
import contextlib
import gc
import re
import socket
from collections.abc import AsyncIterator

import pytest

from quorate import Client
from quorate.clients.connection import fast_connection, http1
from quorate.clients.job_request_builder import JobRequest
from quorate.errors import QuorateError

ACCEPTED = b'{"ids":["1"],"errors":[]}'
LENGTH = b"Content-Length: %d\r\n" % len(ACCEPTED)
HEAD = b"HTTP/1.1 201 Created\r\nContent-Type: application/json\r\n"
PLAIN = HEAD + LENGTH + b"\r\n" + ACCEPTED
CHUNK = b"%x\r\n%b\r\n0\r\n\r\n" % (len(ACCEPTED), ACCEPTED)


class Node:
    """A fake node that answers submissions. A test can script every response after the first."""

    def __init__(self) -> None:
        self.heads: list[bytes] = []
        self.answers: list[bytes] = []  # Sent instead of `PLAIN`. An empty one disconnects.
        self.connections = 0
        self.ended = asyncio.Event()  # Set when any connection ends.

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                length = re.search(rb"Content-Length: (\d+)", head)
                await reader.readexactly(int(length[1]) if length else 0)
                if b"/v1/jobs/batch" not in head:  # Member discovery is not supported.
                    writer.write(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
                    continue
                self.heads.append(head)
                is_odd = len(self.heads) > 1 and self.answers
                answer = self.answers.pop(0) if is_odd else PLAIN
                writer.write(answer)
                if not answer:
                    break
        writer.close()
        self.ended.set()

    def keys(self) -> list[bytes]:
        return [re.findall(rb"Idempotency-Key: (\w+)", head)[0] for head in self.heads]

    def is_by_session(self) -> list[bool]:
        return [b"Accept-Encoding" in head for head in self.heads]


@contextlib.asynccontextmanager
async def serving() -> AsyncIterator[tuple[Node, str]]:
    node = Node()
    server = await asyncio.start_server(node.serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    try:
        yield node, f"http://127.0.0.1:{port}"
    finally:
        server.close()


async def test_submissions_share_a_fast_connection_once_a_session_had_an_answer() -> None:
    async with (
        serving() as (node, url),
        Client(url, key="qrt_1_ab", follow_members=False) as client,
    ):
        for _ in range(4):
            assert (await client.submit("task")).id == "1"
    assert node.is_by_session() == [True, False, False, False]
    assert node.connections == 2
    assert all(b"Authorization: Bearer qrt_1_ab\r\n" in head for head in node.heads)
    assert len(set(node.keys())) == 4


async def test_requests_at_the_same_time_have_a_connection_each() -> None:
    async with serving() as (node, url), Client(url, follow_members=False) as client:
        await client.submit("task")
        for _ in range(3):
            await asyncio.gather(*(client.submit_many([JobRequest(name="a")]) for _ in range(4)))
    assert node.is_by_session() == [True] + 12 * [False]
    assert node.connections == 5


async def test_requests_beyond_the_connection_limit_use_the_session() -> None:
    count = fast_connection.CONNECTIONS_MAX + 2
    async with serving() as (node, url), Client(url, follow_members=False) as client:
        await client.submit("task")
        await asyncio.gather(*(client.submit_many([JobRequest(name="a")]) for _ in range(count)))
    assert sum(node.is_by_session()) == 3


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 302 Found\r\nLocation: /sign-in\r\nContent-Length: 0\r\n\r\n",
        HEAD + LENGTH + b"Content-Length: 1\r\n\r\n" + ACCEPTED,
        b"x" * (http1.HEAD_BYTES_MAX + 1),
    ],
    ids=["redirected", "two lengths", "no head"],
)
async def test_after_an_unusual_response_only_the_session_is_used(answer: bytes) -> None:
    async with serving() as (node, url), Client(url, follow_members=False) as client:
        await client.submit("task")
        node.answers = [answer]
        for _ in range(3):
            assert (await client.submit("task")).id == "1"
    assert node.is_by_session() == [True, False, True, True, True]
    first, second, again, *_ = node.keys()
    assert first != second == again


async def test_a_request_whose_connection_broke_is_repeated_by_the_session_once() -> None:
    async with serving() as (node, url), Client(url, follow_members=False) as client:
        await client.submit("task")
        node.answers = [b""]
        for _ in range(2):
            assert (await client.submit("task")).id == "1"
    assert node.is_by_session() == [True, False, True, False]
    first, second, again, _ = node.keys()
    assert first != second == again


async def test_a_node_that_only_a_session_reaches_is_left_to_it() -> None:
    line, head = (
        fast_connection.FastConnectionPool(fast_connection.Credentials()),
        {"Content-Length": "13"},
    )
    with socket.socket() as place:
        place.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{place.getsockname()[1]}"
        line.answered(url, head)
        assert await line.ask("POST", url, "/v1/jobs/batch", b"[]", {}, 30.0) is None
        node = Node()
        async with await asyncio.start_server(node.serve, sock=place):
            line.answered(url, head)
            assert await line.ask("POST", url, "/v1/jobs/batch", b"[]", {}, 30.0) is None
            assert node.connections == 0


@pytest.mark.parametrize("path", ["", "/a%20b", "/a%2Fb", "/%s", "/a|b"])
async def test_the_fast_connection_and_the_session_send_the_same_headers(path: str) -> None:
    async with serving() as (node, url), Client(url + path, follow_members=False) as client:
        for _ in range(2):
            await client.submit("task")
    assert node.is_by_session() == [True, False]
    by_session, fast = (
        {line for line in head.split(b"\r\n") if not line.startswith(b"Idempotency-Key")}
        for head in node.heads
    )
    assert {line.partition(b":")[0] for line in by_session - fast} == {b"Accept-Encoding"}
    assert fast <= by_session


async def test_a_refusal_is_raised_and_the_connection_is_kept() -> None:
    refusal = b'{"code":"overloaded","detail":"no"}'
    async with serving() as (node, url), Client(url, follow_members=False) as client:
        await client.submit("task")
        head = b"HTTP/1.1 400 Bad Request\r\nContent-Length: %d\r\n\r\n" % len(refusal)
        node.answers = [head + refusal]
        with pytest.raises(QuorateError, match=r"^no\b"):
            await client.submit("task")
        await client.submit("task")
    assert node.is_by_session() == [True, False, False]
    assert node.connections == 2


@pytest.mark.parametrize(
    ("answer", "connections"),
    [
        (HEAD + b"Transfer-Encoding: chunked\r\n\r\n" + CHUNK, 2),
        (b"HTTP/1.1 103 Early Hints\r\n\r\n" + PLAIN, 2),
        (PLAIN.replace(b"HTTP/1.1", b"HTTP/1.0"), 3),
        (PLAIN + ACCEPTED, 3),
    ],
    ids=["chunked", "hints", "old", "too much"],
)
async def test_the_answers_of_proxies_are_understood(answer: bytes, connections: int) -> None:
    async with serving() as (node, url), Client(url, follow_members=False) as client:
        node.answers = [answer]
        for _ in range(3):
            assert (await client.submit("task")).id == "1"
    assert (node.is_by_session(), node.connections) == ([True, False, False], connections)


async def test_an_idle_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fast_connection, "IDLE_SECONDS", 0.01)
    async with serving() as (node, url), Client(url, follow_members=False) as client:
        await client.submit("task")
        await client.submit("task")
        await asyncio.wait_for(node.ended.wait(), 30)


async def test_the_response_to_a_cancelled_request_does_not_reach_the_next() -> None:
    async with serving() as (node, url):
        line = fast_connection.FastConnectionPool(fast_connection.Credentials())
        line.answered(url, {"Content-Length": "13"})
        node.heads = [b""]
        node.answers = [HEAD]  # the rest does not come
        waiting = asyncio.ensure_future(line.ask("POST", url, "/v1/jobs/batch", b"[]", {}, 30.0))
        while len(node.heads) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.wait([waiting])
        answer = await line.ask("POST", url, "/v1/jobs/batch", b"[]", {}, 30.0)
        assert answer is not None
        assert answer.body == ACCEPTED
        assert node.connections == 2
        line.close()


@pytest.mark.real
async def test_a_loop_that_has_ended_leaves_nothing_to_the_next(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def submit(client: Client) -> None:
        for _ in range(3):
            await client.submit("task")

    async with serving() as (node, url):
        client = Client(url, follow_members=False)
        for _ in range(3):
            await asyncio.to_thread(lambda: asyncio.run(submit(client)))
        await client.close()
        gc.collect()  # Makes asyncio log any task that has failed.
    assert node.is_by_session() == [True, False, False] * 3
    assert [each.message for each in caplog.records if each.levelname == "ERROR"] == []
