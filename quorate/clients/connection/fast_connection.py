"""The asyncio connections for submitting jobs.

They use `http1`, like the blocking client's sockets, and cost less than half as much as an aiohttp
session. One is opened only to a node that has just responded to the session. After a redirect or a
malformed response, the response counts as lost, and the session sends the next requests.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from contextvars import Context as Variables
from typing import cast

from .credentials import Credentials
from .host_rotation import UNAVAILABLE, HostRotation
from .http1 import IDLE_SECONDS, REDIRECTS, AnswerLostError, Response, ResponseParser, origin_of
from .silence import AbandonedError, SilenceListener

BODY_BYTES_MAX = 256 << 10  # The limit of a node's fast connections.
CONNECTIONS_MAX = 8  # Further concurrent requests use the aiohttp session.
OPEN_SECONDS = 1.0
EARLY_SECONDS = 0.001  # A timer may fire a rounding error early, again and again.
AVOID_SECONDS = 300.0  # How long to use only aiohttp for a node after a fast connection failed.


class NotPlainError(AnswerLostError):
    """The response needs a full HTTP client, so the next requests must use aiohttp."""


class FastClientConnection(asyncio.Protocol):
    """A minimal asyncio HTTP/1.1 connection to a node, which sends one request at a time."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._parser = ResponseParser()
        self._response_future: asyncio.Future[Response] | None = None  # to the request under way
        self.used_at = 0.0
        self.address: str | None = None  # Set if the host name has several addresses.
        self._deadline = 0.0
        self._listener: SilenceListener | None = None
        self._due_at = 0.0  # the deadline, or the next call of the listener
        # The timeout timer outlives its request, so that the next request can reuse it.
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_open(self) -> bool:
        return self._transport is not None and not self._transport.is_closing()

    async def ask(
        self, request: bytes, seconds: float, listener: SilenceListener | None = None
    ) -> Response:
        """Sends a request and returns the response. On AnswerLostError or TimeoutError, the
        connection is closed."""
        assert self._transport is not None
        loop = asyncio.get_running_loop()
        response: asyncio.Future[Response] = loop.create_future()
        now = loop.time()
        self._response_future = response
        self._listener = listener
        self._due_at = self._deadline = now + seconds
        if listener is not None and listener.silence_seconds < seconds:
            self._due_at = now + listener.silence_seconds
        if self._timer is None or self._timer.when() > self._due_at:
            self._set_timer(self._due_at)
        self._transport.write(request)
        try:
            return await response
        except BaseException:  # This includes cancellation.
            self.close()
            raise
        finally:
            self._response_future = self._listener = None

    def _set_timer(self, deadline: float) -> None:
        self._cancel_timer()
        self._timer = asyncio.get_running_loop().call_at(
            deadline, self._check_deadline, context=Variables()
        )

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check_deadline(self) -> None:
        self._timer = None
        if self._response_future is None or self._response_future.done():
            return
        now = asyncio.get_running_loop().time()
        if now + EARLY_SECONDS < self._due_at:
            self._set_timer(self._due_at)
        elif self._listener is None or self._due_at >= self._deadline:
            self._fail_request(TimeoutError())
        elif (seconds := self._listener.on_silence()) is None:
            self._fail_request(AbandonedError())
        else:
            self._due_at = min(now + seconds, self._deadline)
            self._set_timer(self._due_at)

    def close(self) -> None:
        if self._transport is not None:
            with suppress(RuntimeError):  # its loop has ended, and the connection with it
                self._transport.close()

    def _fail_request(self, error: Exception) -> None:
        if self._response_future is not None and not self._response_future.done():
            self._response_future.set_exception(error)

    # -- asyncio ---------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports are not subclasses.
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._cancel_timer()
        self._fail_request(
            AnswerLostError(str(error or "the connection was closed before the node responded"))
        )

    def data_received(self, data: bytes) -> None:
        if self._response_future is None or self._response_future.done():
            self.close()  # The data is unsolicited.
            return
        try:
            response = self._parser.feed(data)
        except ValueError as error:
            self._fail_request(NotPlainError(str(error)))
            return
        if response is None:
            return
        if response.status in REDIRECTS:
            self._fail_request(
                NotPlainError(
                    "the node redirected the request, and the client's fast-path connection does "
                    "not follow redirects"
                )
            )
            return
        self._response_future.set_result(response)
        if not self._parser.is_reusable:
            self.close()


class FastConnectionPool:
    """One event loop's pool of fast connections to the node that receives submissions."""

    def __init__(self, credentials: Credentials, rotation: HostRotation | None = None) -> None:
        self._rotation = rotation or HostRotation()
        self._credentials = credentials
        self._node = ""  # The node that last accepted a submission through aiohttp.
        self._avoided_until: dict[str, float] = {}  # Node -> end of the time to avoid it.
        self._idle: list[FastClientConnection] = []  # the one used last at the end
        self._busy: set[FastClientConnection] = set()
        self._timer: asyncio.TimerHandle | None = None  # The timer that closes idle connections.

    def answered(self, node: str, headers: Mapping[str, str]) -> None:
        """Records that `node` accepted a submission through aiohttp, and targets the pool at it."""
        if node == self._node or "Content-Length" not in headers:
            return
        now = asyncio.get_running_loop().time()
        if now >= self._avoided_until.get(node, now):
            self._stop_using(self._node)
            self._node = node

    async def ask(
        self,
        method: str,
        node: str,
        target: str,
        body: bytes | None,
        head: Mapping[str, str],
        seconds: float,
        *,
        listener: SilenceListener | None = None,
    ) -> Response | None:
        """Sends a request. Returns None, without sending, if the caller must use aiohttp instead.
        Raises AnswerLostError and TimeoutError."""
        is_full = len(self._busy) >= CONNECTIONS_MAX
        if node != self._node or is_full or len(body or b"") > BODY_BYTES_MAX:
            return None
        request = origin_of(node).request(method, target, head, self._credentials.key(), body)
        connection = self._take_idle() or FastClientConnection()
        self._busy.add(connection)
        try:
            if not connection.is_open and not await self._open(connection, node):
                return None
            response = await connection.ask(request, seconds, listener)
        except NotPlainError:
            self._avoid(node)
            raise
        except AnswerLostError, AbandonedError, TimeoutError:
            self._leave(node, connection)
            raise
        finally:
            self._busy.discard(connection)
        if connection.address and response.status in UNAVAILABLE:
            self._leave(node, connection)
        self._release(connection, node)
        return response

    def _leave(self, node: str, failed: FastClientConnection) -> None:
        self._rotation.failed(origin_of(node).host_and_port, failed.address)
        self._stop_using(node)

    def _take_idle(self) -> FastClientConnection | None:
        while self._idle:
            connection = self._idle.pop()
            if connection.is_open:
                return connection
        return None

    def _release(self, connection: FastClientConnection, node: str) -> None:
        if node != self._node:
            connection.close()
            return
        loop = asyncio.get_running_loop()
        connection.used_at = loop.time()
        self._idle.append(connection)
        if self._timer is None:
            self._timer = loop.call_later(IDLE_SECONDS, self._close_idle, context=Variables())

    async def _open(self, connection: FastClientConnection, node: str) -> bool:
        loop = asyncio.get_running_loop()
        origin = origin_of(node)
        # Reading the certificates would stall the loop.
        tls = await asyncio.to_thread(self._credentials.tls.context) if origin.is_tls else None
        connection.address = self._rotation.current(origin.host_and_port)
        try:
            async with asyncio.timeout(OPEN_SECONDS):
                await loop.create_connection(
                    lambda: connection,
                    connection.address or origin.host,
                    origin.port,
                    ssl=tls,
                    server_hostname=origin.host.rstrip(".") if tls else None,
                )
        except OSError:
            self._avoid(node)  # aiohttp will report the cause, or succeed.
            return False
        if node != self._node:  # closed meanwhile
            connection.close()
        return connection.is_open

    def _avoid(self, node: str) -> None:
        self._avoided_until[node] = asyncio.get_running_loop().time() + AVOID_SECONDS
        self._stop_using(node)

    def _stop_using(self, node: str) -> None:
        """Stops using `node` for new requests. Requests in progress may still complete."""
        if node != self._node:
            return
        self._node = ""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._idle:
            self._idle.pop().close()

    def _close_idle(self) -> None:
        """Closes expired idle connections, even if the user never closes the client."""
        self._timer, loop = None, asyncio.get_running_loop()
        now = loop.time() + EARLY_SECONDS
        while self._idle and self._idle[0].used_at + IDLE_SECONDS <= now:
            self._idle.pop(0).close()
        if self._idle:
            self._timer = loop.call_at(
                self._idle[0].used_at + IDLE_SECONDS, self._close_idle, context=Variables()
            )

    def close(self) -> None:
        self._stop_using(self._node)
        for connection in self._busy:
            connection.close()
