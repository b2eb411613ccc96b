"""The fast connection: serves job submissions and waits for results without aiohttp.

Most of the cost of a single `POST /v1/jobs` is HTTP machinery that it does not use. This protocol
handles only simple requests of those two kinds. For anything else (another path, an unusual header,
an invalid body, a cluster without a leader), it hands the connection and its buffered bytes to
the ordinary server, which thus remains the only place that validates and rejects such requests. The
connection returns with the next simple request, or some requests later if one was refused here.
"""

import asyncio
from collections.abc import Callable, Container
from typing import Protocol, cast

from cluster.actors.proposals.looping_callers import Caller
from cluster.api.http.connection_timeouts import KEEP_ALIVE_S, SILENT_S
from cluster.api.http.minimal_http import (
    HEAD_BYTES_MAX,
    HEAD_END,
    JOBS_PATH,
    SubmissionHead,
    WaitRequest,
    parse_submission_head,
    parse_wait_head,
)

CHECK_INTERVAL_S = 15.0
_HEAD_END_BYTES = len(HEAD_END)
_GET = ord("G")
_SUBMISSION = f"POST {JOBS_PATH}".encode()
# With `config/nginx/quorate.conf`, one of these precedes each request.
_READY_CHECK = b"HEAD /readyz HTTP/1.1\r\nHost: quorate\r\nQuorate-Probe: proxy\r\n\r\n"
_LIVE_CHECK = b"HEAD /livez HTTP/1.1\r\nHost: quorate\r\n\r\n"
_HEALTHY = b"HTTP/1.1 200 OK\r\n\r\n"

# Sends the response to a request. None hands the request to the ordinary server instead.
ReplyCallback = Callable[[bytes | None], None]


class FastRequestHandler(Protocol):
    """The handler of the requests that fast connections read. `Acceptor` implements it."""

    body_bytes_max: int  # Larger bodies go straight to the ordinary server.
    recent_keys: Container[tuple[object, ...]]  # Pairs of credential and address that are noted.

    def note_key_use(self, credential: str, address: str) -> None:
        """Notes that a request with this API key was accepted."""

    def try_submit(
        self, head: SubmissionHead, body: bytes, reply: ReplyCallback, caller: Caller | None = None
    ) -> bool:
        """Starts a submission. Returns False if the ordinary server must handle it. Otherwise
        `reply` is later called with the response, or with None if nothing was submitted and the
        ordinary server must take over. `caller` stands for the client's connection."""

    def try_wait(self, request: WaitRequest, reply: ReplyCallback) -> bool:
        """Starts waiting for a job. The result and `reply` work as in `try_submit`."""

    def is_ready(self) -> bool:
        """Returns whether `/readyz` would tell a proxy that the node is ready."""

    def on_connect(self) -> None:
        """Handles a new fast connection. With TLS, this comes after the handshake."""

    def on_disconnect(self, reply: ReplyCallback) -> None:
        """Handles the disconnect of the client that was waiting for `reply`."""

    def hand_over(
        self, transport: asyncio.Transport, received: bytes, *, is_refused: bool = False
    ) -> None:
        """Hands the connection to the ordinary server until the next simple request. With
        `is_refused` it stays there for some more requests, which may well be refused too."""


class FastConnections:
    """The fast connections of one listener. Idle ones are closed after the same timeout as in the
    ordinary server, so that a vanished client does not hold a file descriptor."""

    def __init__(self) -> None:
        self._fast_connections: set[FastConnection] = set()
        self._idle_timer: asyncio.TimerHandle | None = None  # None while there are no connections

    def __len__(self) -> int:
        return len(self._fast_connections)

    def add(self, connection: FastConnection) -> None:
        self._fast_connections.add(connection)
        if self._idle_timer is None:
            self._idle_timer = asyncio.get_running_loop().call_later(
                CHECK_INTERVAL_S, self._check_idle
            )

    def discard(self, connection: FastConnection) -> None:
        self._fast_connections.discard(connection)

    def count_submitting(self) -> int:
        """Counts the connections that wait for the answer to a submission."""
        return sum(connection.is_submitting() for connection in self._fast_connections)

    def close(self) -> None:
        """Closes every connection once it has answered its current request."""
        for connection in list(self._fast_connections):
            connection.close()

    def _check_idle(self) -> None:
        self._idle_timer = None
        for connection in list(self._fast_connections):
            connection.close_if_idle()
        if self._fast_connections:
            self._idle_timer = asyncio.get_running_loop().call_later(
                CHECK_INTERVAL_S, self._check_idle
            )


class FastConnection(asyncio.Protocol):
    """The asyncio protocol of one connection, until it is handed to the ordinary server."""

    def __init__(self, handler: FastRequestHandler, connections: FastConnections) -> None:
        self._handler = handler
        self._caller = Caller()
        self._fast_connections = connections
        self._transport: asyncio.Transport | None = None
        self._received = b""  # unanswered bytes, including the current request
        self._request_length = 0  # the length of the current request, or 0
        self._is_write_paused = False
        self._is_closing = False
        self._idle_checks = 0  # consecutive checks without data
        self._address = ""  # the client's, read at the first request with an API key

    # -- asyncio ---------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's are not subclasses
        self._fast_connections.add(self)
        self._handler.on_connect()

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._fast_connections.discard(self)
        if self._request_length:
            self._handler.on_disconnect(self._send_response)

    def data_received(self, data: bytes) -> None:
        self._idle_checks = 0
        self._received = self._received + data if self._received else data
        if not self._request_length and not self._is_write_paused:
            self._start_request()
        elif len(self._received) > self._handler.body_bytes_max and self._transport is not None:
            self._transport.pause_reading()  # backpressure for pipelined requests

    def pause_writing(self) -> None:
        self._is_write_paused = True

    def resume_writing(self) -> None:
        self._is_write_paused = False
        if self._received and not self._request_length:
            self._start_request()

    # -- requests --------------------------------------------------------------------------------

    def is_submitting(self) -> bool:
        return self._received.startswith(_SUBMISSION)

    def _start_request(self) -> None:
        """Starts the first request in the buffer, or returns if its body is incomplete."""
        received = self._received
        if received == _LIVE_CHECK or (received == _READY_CHECK and self._handler.is_ready()):
            self._request_length = len(received)
            self._send_response(_HEALTHY)
            return
        head_end = received.find(HEAD_END, 0, HEAD_BYTES_MAX)
        if head_end <= 0:
            self._hand_over()
            return
        body_start = head_end + _HEAD_END_BYTES
        if received[0] == _GET:
            self._caller.points = 0  # A caller that waits for results does not return promptly.
            self._request_length = body_start
            request = parse_wait_head(received[:head_end])
            if request is None or not self._handler.try_wait(request, self._send_response):
                self._request_length = 0
                self._hand_over(is_refused=request is not None)
            elif (
                request.credential
                and (request.credential, self._address) not in self._handler.recent_keys
            ):
                self._note_key_use(request.credential)
            return
        head = parse_submission_head(received[:head_end])
        if head is None or head.length > self._handler.body_bytes_max:
            self._hand_over()
            return
        body_end = body_start + head.length
        if len(received) < body_end:
            return
        self._request_length = body_end
        body = received[body_start:body_end]
        if not self._handler.try_submit(head, body, self._send_response, self._caller):
            self._request_length = 0
            self._hand_over(is_refused=True)
        elif head.credential and (head.credential, self._address) not in self._handler.recent_keys:
            self._note_key_use(head.credential)

    def _note_key_use(self, credential: str) -> None:
        if self._transport is None:
            return  # The ordinary server has taken over.
        if not self._address:
            peer = self._transport.get_extra_info("peername")
            self._address = str(peer[0]) if peer else ""
        self._handler.note_key_use(credential, self._address)

    def _send_response(self, response: bytes | None) -> None:
        length, self._request_length = self._request_length, 0
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if response is None:
            self._hand_over(is_refused=self._received[0] != _GET)
            return
        self._received = self._received[length:]
        transport.write(response)
        if self._is_closing:
            transport.close()
        elif self._received:
            transport.resume_reading()
            if not self._is_write_paused:
                self._start_request()

    def _hand_over(self, *, is_refused: bool = False) -> None:
        transport, received = self._transport, self._received
        assert transport is not None
        self._transport, self._received = None, b""
        self._fast_connections.discard(self)
        transport.resume_reading()
        self._handler.hand_over(transport, received, is_refused=is_refused)

    # -- the end ---------------------------------------------------------------------------------

    def close(self) -> None:
        """Closes the connection, after answering the current request if there is one."""
        self._is_closing = True
        if not self._request_length and self._transport is not None:
            self._transport.close()

    def close_if_idle(self) -> None:
        """Closes an idle connection. A half-sent request has a shorter timeout, and a connection
        with a request in progress is never idle."""
        self._idle_checks += 1
        timeout_s = SILENT_S if self._received else KEEP_ALIVE_S
        is_over = (self._idle_checks - 1) * CHECK_INTERVAL_S >= timeout_s
        if is_over and not self._request_length and self._transport is not None:
            self._transport.close()
