"""Connections that do nothing but submit jobs, without a framework in between.

Most of what a lone submission costs its client is machinery of HTTP that it does not use, and its
job starts later by that. These are the other end of a node's fast connections. One is opened only
to a node that has just answered a session, and reads only answers that end where their head says:
with whatever else comes, the answer counts as lost, and the session asks the next time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import cast

from aiohttp.http import SERVER_SOFTWARE
from multidict import CIMultiDict
from yarl import URL

from .credentials import Credentials
from .http1 import Answer, AnswerLostError

BODY_BYTES_MAX = 256 << 10  # as a node's fast connections take
CONNECTIONS_MAX = 8  # more requests at a time are for the session
HEAD_BYTES_MAX = 16 << 10
HEAD_END = b"\r\n\r\n"
OPEN_SECONDS = 1.0
IDLE_SECONDS = 15.0  # as for a session: what stands between may forget a silent connection
AVOID_SECONDS = 300.0  # a node that only a session reaches or understands
# As a session says: firewalls refuse who does not tell what it is.
ALWAYS_SAID = f"Accept: */*\r\nUser-Agent: {SERVER_SOFTWARE}\r\n"


class NotPlainError(AnswerLostError):
    """An answer that only a session can read, and so will be the next ones."""


class FastConnection(asyncio.Protocol):
    """One connection, with one request at a time."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._received = b""
        self._answer: asyncio.Future[Answer] | None = None  # to the request under way
        self.used_at = 0.0
        self._late_at = 0.0
        # Stays when the answer has come, as the next request is as patient: that spares each a
        # timer of its own.
        self._look: asyncio.TimerHandle | None = None

    @property
    def is_open(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    async def ask(self, request: bytes, seconds: float) -> Answer:
        """Raises AnswerLostError and TimeoutError; then it is closed."""
        assert self._transport is not None
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[Answer] = loop.create_future()
        self._answer, self._late_at = answer, loop.time() + seconds
        if self._look is None or self._look.when() > self._late_at:
            self._look_at(self._late_at)
        self._transport.write(request)
        try:
            return await answer
        except BaseException:  # also when nobody waits any more
            self.close()
            raise
        finally:
            self._answer = None

    def _look_at(self, moment: float) -> None:
        self._stop_looking()
        self._look = asyncio.get_running_loop().call_at(moment, self._end_if_late)

    def _stop_looking(self) -> None:
        if self._look is not None:
            self._look.cancel()
            self._look = None

    def _end_if_late(self) -> None:
        self._look = None
        if self._answer is None:
            return
        if asyncio.get_running_loop().time() < self._late_at:
            self._look_at(self._late_at)
        else:
            self._lose(TimeoutError())

    def close(self) -> None:
        if self._transport is not None:
            with suppress(RuntimeError):  # its loop has ended, and the connection with it
                self._transport.close()

    def _lose(self, error: Exception) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(error)

    # -- asyncio ---------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's are none by descent

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._stop_looking()
        self._lose(AnswerLostError(str(error or "the connection was closed")))

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._answer is None or self._answer.done():
            self.close()  # nobody has asked
            return
        try:
            answer = read_answer(self._received)
        except ValueError as error:
            self._lose(NotPlainError(str(error)))
            return
        if answer is not None:
            self._received = b""
            self._answer.set_result(answer)
            if answer.headers.get("Connection", "keep-alive").lower() != "keep-alive":
                self.close()


def read_answer(received: bytes) -> Answer | None:
    """None as long as it is not complete. ValueError if it is not plain."""
    end = received.find(HEAD_END)
    if end < 0:
        if len(received) > HEAD_BYTES_MAX:
            raise ValueError("an answer without an end of its head")
        return None
    first, *lines = received[:end].decode("latin-1").split("\r\n")
    parts = [line.partition(":") for line in lines]
    headers = CIMultiDict([(name, text.strip()) for name, _, text in parts])
    lengths, status = headers.getall("Content-Length", []), first[9:12]
    is_final = first.startswith("HTTP/1.1 ") and status.isdecimal() and status[0] in "245"
    if not is_final or len(lengths) != 1 or not lengths[0].isdecimal():
        raise ValueError(f"an answer that is not plain: {first[:100]!r}")
    if "Transfer-Encoding" in headers or "Content-Encoding" in headers:
        raise ValueError("an answer in another encoding")
    start = end + len(HEAD_END)
    stop = start + int(lengths[0])
    if len(received) < stop:
        return None
    if len(received) > stop:
        raise ValueError("more than one answer")
    return Answer(int(status), headers, received[start:stop])


class FastLine:
    """The fast connections of one event loop, to the node that submissions go to."""

    def __init__(self, credentials: Credentials) -> None:
        self._credentials = credentials
        self._node = ""  # that has answered a session, so that it can be asked here
        self._url = URL()
        self._start = self._end = ""  # of each request, around its path
        self._avoided: dict[str, float] = {}  # nodes, until when
        self._idle: list[FastConnection] = []  # the one used last at the end
        self._asking: set[FastConnection] = set()
        self._look: asyncio.TimerHandle | None = None  # none while there is no connection

    def answered(self, node: str, headers: Mapping[str, str]) -> None:
        """To a session, which has submitted something there."""
        if node == self._node or "Content-Length" not in headers:
            return
        url, now = URL(node), asyncio.get_running_loop().time()
        is_plain = url.scheme == "http" and url.raw_user is None and url.raw_password is None
        if is_plain and now >= self._avoided.get(node, now):
            self._leave(self._node)
            self._node, self._url = node, url
            self._start = f"POST {url.raw_path.rstrip('/')}"
            self._end = f" HTTP/1.1\r\nHost: {url.host_port_subcomponent}\r\n{ALWAYS_SAID}"

    async def post(
        self, node: str, path: str, head: Mapping[str, str], body: bytes, seconds: float
    ) -> Answer | None:
        """None, with nothing sent, when a session has to ask. Raises AnswerLostError and
        TimeoutError."""
        is_crowded = len(self._asking) >= CONNECTIONS_MAX
        if node != self._node or is_crowded or len(body) > BODY_BYTES_MAX:
            return None
        connection = self._take_idle() or FastConnection()
        self._asking.add(connection)
        try:
            if not connection.is_open and not await self._open(connection, node):
                return None
            head = {**self._credentials.shown(), **head}
            fields = "".join([f"{name}: {text}\r\n" for name, text in head.items()])
            start = f"{self._start}{path}{self._end}{fields}Content-Length: {len(body)}\r\n\r\n"
            answer = await connection.ask(start.encode("ascii") + body, seconds)
        except NotPlainError:
            self._avoid(node)
            raise
        except (AnswerLostError, TimeoutError):
            self._leave(node)
            raise
        finally:
            self._asking.discard(connection)
        self._keep(connection, node)
        return answer

    def _take_idle(self) -> FastConnection | None:
        while self._idle:
            connection = self._idle.pop()
            if connection.is_open:
                return connection
        return None

    def _keep(self, connection: FastConnection, node: str) -> None:
        if node != self._node:
            connection.close()
            return
        loop = asyncio.get_running_loop()
        connection.used_at = loop.time()
        self._idle.append(connection)
        if self._look is None:
            self._look = loop.call_later(IDLE_SECONDS, self._close_idle)

    async def _open(self, connection: FastConnection, node: str) -> bool:
        loop = asyncio.get_running_loop()
        host, port = self._url.raw_host or "", self._url.port or 80
        try:
            async with asyncio.timeout(OPEN_SECONDS):
                await loop.create_connection(lambda: connection, host, port)
        except OSError:
            self._avoid(node)  # the session finds out why, or has another way
            return False
        if node != self._node:  # closed meanwhile
            connection.close()
        return connection.is_open

    def _avoid(self, node: str) -> None:
        self._avoided[node] = asyncio.get_running_loop().time() + AVOID_SECONDS
        self._leave(node)

    def _leave(self, node: str) -> None:
        """For the next requests; those under way may still be answered."""
        if node != self._node:
            return
        self._node = ""
        if self._look is not None:
            self._look.cancel()
            self._look = None
        while self._idle:
            self._idle.pop().close()

    def _close_idle(self) -> None:
        """Also the connections of a client that nobody has closed."""
        self._look, loop = None, asyncio.get_running_loop()
        now = loop.time() + 0.001  # A timer may fire a rounding error early, again and again.
        while self._idle and self._idle[0].used_at + IDLE_SECONDS <= now:
            self._idle.pop(0).close()
        if self._idle:
            self._look = loop.call_at(self._idle[0].used_at + IDLE_SECONDS, self._close_idle)

    def close(self) -> None:
        self._leave(self._node)
        for connection in self._asking:
            connection.close()
