"""A node for the sweep of inputs, and a client that can send it any bytes.

Connections are objects in memory that go through the node's acceptor, so the fast path for job
submissions is included. The node cannot open a connection or resolve a name, whatever address a
request gives it.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest
from aiohttp import web
from api_fakes import ScriptedNode

from cluster.api.fast_connections.fast_connection_acceptor import Acceptor
from cluster.api.fast_connections.fast_routes import FAST_ROUTES
from cluster.api.http.endpoint_framework import SUBMISSIONS
from cluster.services.access.oidc_token_verification import IssuerMetadata, Issuers

ENCRYPTION_KEYS = f"{'ab' * 32} red={'cd' * 32}"
WAITING = 0  # In place of a status: the request waits, as it was asked to.
WAITING_TURNS = 50
NO_ANSWER = 599  # In place of a status: the connection was closed, or nothing came.
TIMEOUT_S = 60


class Request(NamedTuple):
    method: str
    target: str
    body: bytes = b""
    headers: Mapping[str, str] = {}


class Reply(NamedTuple):
    status: int
    headers: Mapping[str, str] = {}
    body: bytes = b""

    @property
    def is_accepted(self) -> bool:
        return 200 <= self.status < 400

    @property
    def json(self) -> Any:
        return msgspec.json.decode(self.body)


class _Connection(asyncio.Transport):
    """The node's end of a connection for one request."""

    def __init__(self) -> None:
        super().__init__({"peername": ("127.0.0.1", 1), "sockname": ("127.0.0.1", 2)})
        self.reply: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._protocol: Any = None
        self._received = bytearray()
        self._is_closed = False

    def write(self, data: Any) -> None:
        self._received += data
        end = self._received.find(b"\r\n\r\n")
        if end < 0 or self.reply.done():
            return
        first, *lines = self._received[:end].decode(errors="replace").split("\r\n")
        headers = {name.lower(): value for name, _, value in (x.partition(": ") for x in lines)}
        # A stream has no length, so its head counts as the answer.
        if len(self._received) - end - 4 >= int(headers.get("content-length", 0)):
            body = bytes(self._received[end + 4 :])
            self.reply.set_result(Reply(int(first.split()[1]), headers, body))

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            asyncio.get_running_loop().call_soon(self._protocol.connection_lost, None)
        if not self.reply.done():
            self.reply.set_result(Reply(NO_ANSWER))

    abort = close

    def is_closing(self) -> bool:
        return self._is_closed

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol

    def get_protocol(self) -> Any:
        return self._protocol

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        """The whole request has been delivered."""

    resume_reading = pause_reading


class Node:
    def __init__(self, fake: ScriptedNode, acceptor: Acceptor) -> None:
        self.fake = fake
        self._acceptor = acceptor

    async def send(self, request: Request, *, may_wait: bool = False) -> Reply:
        """`may_wait`: the request asks the node to wait, so the client hangs up after a while."""
        headers = {"Host": "127.0.0.1", **request.headers}
        if request.method != "GET":
            headers |= {"Content-Type": "application/json", "Content-Length": len(request.body)}
        lines = [f"{request.method} {request.target} HTTP/1.1"]
        lines += [f"{name}: {value}" for name, value in headers.items()]
        head = "\r\n".join([*lines, "", ""]).encode(errors="surrogateescape")
        connection = _Connection()
        asyncio.get_running_loop().call_soon(
            self._acceptor.take_over, connection, head + request.body
        )
        try:
            if may_wait:
                for _ in range(WAITING_TURNS):
                    await asyncio.sleep(0)
                return connection.reply.result() if connection.reply.done() else Reply(WAITING)
            async with asyncio.timeout(TIMEOUT_S):
                return await connection.reply
        except TimeoutError:
            return Reply(NO_ANSWER)
        finally:
            connection.close()


def cut_off_network(patch: pytest.MonkeyPatch) -> None:
    def refuse(*arguments: Any, **options: Any) -> Any:
        raise OSError("this test has no network")

    async def describe(self: Issuers, sign_on: Any) -> IssuerMetadata:
        return IssuerMetadata(sign_on.issuer, sign_on.issuer, sign_on.issuer, sign_on.issuer)

    patch.setattr(Issuers, "metadata_of", describe)  # Otherwise no sign-on could be stored.
    patch.setattr(socket, "getaddrinfo", refuse)
    patch.setattr(socket.socket, "connect", refuse)


@asynccontextmanager
async def running_node(folder: Path) -> AsyncIterator[Node]:
    fake = ScriptedNode(folder, encryption_key=ENCRYPTION_KEYS)
    fake.log.add_peer("successor:1", **fake.raft.support.meta())  # It can take over as the leader.
    runner = web.AppRunner(fake.app, access_log=None, shutdown_timeout=0.01)
    await runner.setup()
    assert runner.server is not None
    try:
        yield Node(
            fake,
            Acceptor(fake.parts, runner.server, fake.app[SUBMISSIONS], fake.app[FAST_ROUTES]),
        )
    finally:
        await runner.cleanup()
        await fake.close()
