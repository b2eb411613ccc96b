"""Extends aiohttp's connection with timeouts for stalled clients and with handling of malformed
HTTP."""

import asyncio
import logging
import sys
from typing import Any, Protocol

from aiohttp import web
from aiohttp.http import HttpProcessingError

from cluster.api.http.client_disconnect import notify_disconnect
from cluster.api.http.errors import problem_response
from cluster.api.http.minimal_http import HEAD_BYTES_MAX, HEAD_END, body_length
from cluster.services.base.errors import ProblemError

log = logging.getLogger("quorate.api")

KEEP_ALIVE_S = 3_630.0  # longer than the idle timeout of proxies, so the client closes first
UNREAD_S = 300.0  # timeout for a client that reads nothing; detected within twice this time
SILENT_S = 30.0  # timeout for a half-sent request; detected within twice this time
KEPT_BYTES_MAX = 16 << 10  # An idle connection may keep a smaller response.

HANDLER_ARGS: dict[str, Any] = {
    "access_log": None,
    # Never decompress: a few hundred KiB could expand to GiB on the leader's event loop.
    "auto_decompress": False,
    "keepalive_timeout": KEEP_ALIVE_S,
}


class MalformedRequestLog:
    """Counts malformed requests. Each kind is logged once, as probes arrive every few seconds."""

    def __init__(self) -> None:
        self.total = 0
        self._logged: set[type] = set()

    def record(self, sender: str | None, error: HttpProcessingError | UnicodeError) -> None:
        self.total += 1
        if type(error) not in self._logged:
            self._logged.add(type(error))
            message = (
                error.message
                if isinstance(error, HttpProcessingError)
                else "the request is not valid UTF-8"
            )
            summary = message.partition("\n")[0].partition(":")[0]  # omits the client's bytes
            log.warning(
                "a request from %s was refused: %.100s; others like it are only counted, in "
                "quorate_http_malformed",
                sender,
                summary,
            )


class FastPath(Protocol):
    """A fast path that can take over a connection for certain requests."""

    def is_simple_request(self, received: bytes) -> bool:
        """Returns whether these bytes start a request that the fast path can serve."""

    def take_over(self, transport: asyncio.Transport, received: bytes) -> None:
        """Serve the connection from this request on."""


class TimeoutConnection(web.RequestHandler):
    """An aiohttp connection that closes if a request stalls or a response is not read. Between
    requests, it hands the socket to `fast_path` if that can serve the next request."""

    __slots__ = (
        *(
            "_request_bytes_left",
            "_malformed",
            "_stall_timer",
            "_fast_path",
            "_unread_bytes",
            "_unread_timer",
        ),
        *("_requests_before_fast_path", "_has_received_data"),
    )

    def __init__(
        self,
        server: web.Server,
        malformed: MalformedRequestLog,
        fast_path: FastPath | None = None,
        requests_before_fast_path: int = 0,
    ) -> None:
        """Sets up the connection. `requests_before_fast_path` is the number of requests that are
        served here first, although they suit the fast path."""
        super().__init__(server, loop=asyncio.get_running_loop(), **HANDLER_ARGS)
        self._malformed = malformed
        self._fast_path = fast_path
        self._requests_before_fast_path = requests_before_fast_path
        self._request_bytes_left = -1  # unread bytes of the latest request; -1 before the first
        self._has_received_data = False  # whether data arrived since the last check
        self._stall_timer: asyncio.TimerHandle | None = None  # None while idle between requests
        self._unread_bytes = sys.maxsize  # the write buffer's size at the last check
        self._unread_timer: asyncio.TimerHandle | None = None  # set while the client is slow

    def data_received(self, data: bytes) -> None:
        # aiohttp passes empty data when it resumes parsing its buffer.
        if data and self._fast_path is not None and self._try_hand_over(self._fast_path, data):
            return
        super().data_received(data)
        self._has_received_data = True
        if self._stall_timer is None and not self._upgraded:
            self._stall_timer = self._loop.call_later(SILENT_S, self._check_stalled)

    def _try_hand_over(self, fast_path: FastPath, data: bytes) -> bool:
        left_bytes = self._request_bytes_left
        is_idle = self._waiter is not None and not (self._messages or self._close)
        suits_fast_path = (
            left_bytes == 0
            and is_idle
            and self._current_request is None
            and fast_path.is_simple_request(data)
        )
        if suits_fast_path and self._requests_before_fast_path:
            self._requests_before_fast_path -= 1
        elif suits_fast_path:
            transport, self.transport = self.transport, None  # keeps the socket open
            self.connection_lost(None)
            assert transport is not None
            fast_path.take_over(transport, data)
            return True
        if left_bytes <= 0:
            end = data.find(HEAD_END, 0, HEAD_BYTES_MAX)
            length = body_length(data[:end]) if end > 0 else None
            left_bytes = -1 if length is None else end + len(HEAD_END) + length
        self._request_bytes_left = left_bytes - len(data)
        if self._request_bytes_left < 0:  # The start of the next request is no longer known.
            self._fast_path = None
        return False

    def connection_lost(self, exc: BaseException | None) -> None:
        if self._stall_timer is not None:
            self._stall_timer.cancel()
        if self._unread_timer is not None:
            self._unread_timer.cancel()
        request = self._current_request
        super().connection_lost(exc)
        if request is not None:
            notify_disconnect(request)

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        """Sends the response, and lets go of both bodies. aiohttp keeps the request and the
        returned response until the connection's next request, which may take an hour."""
        sent, is_reset = await super().finish_response(request, resp, start_time)
        request._read_bytes = None
        if sent.body_length < KEPT_BYTES_MAX:
            return sent, is_reset
        empty = web.StreamResponse()
        empty._keep_alive = sent.keep_alive
        return empty, is_reset

    def pause_writing(self) -> None:
        """Starts the timeout for a client that reads too slowly, so its buffer is freed."""
        super().pause_writing()
        if self._unread_timer is None and not self._upgraded:  # `FrameQueue` does this for workers.
            self._unread_timer = self._loop.call_later(UNREAD_S, self._check_unread)

    def resume_writing(self) -> None:
        self._unread_bytes = sys.maxsize
        super().resume_writing()

    def _check_unread(self) -> None:
        self._unread_timer = None
        if self.transport is None or not self._paused:
            return
        before, self._unread_bytes = self._unread_bytes, self.transport.get_write_buffer_size()
        if self._unread_bytes >= before:
            self.transport.abort()
        else:
            self._unread_timer = self._loop.call_later(UNREAD_S, self._check_unread)

    def _check_stalled(self) -> None:
        self._stall_timer = None
        if self._upgraded:
            return
        is_read_paused = self._reading_paused or self._buffer_paused  # This node paused reading.
        if self._has_received_data or is_read_paused or self._owes_answer():
            self._has_received_data = False
            self._stall_timer = self._loop.call_later(SILENT_S, self._check_stalled)
        elif self._is_mid_request():
            self.force_close()

    def _owes_answer(self) -> bool:
        """Returns whether a complete request awaits its response, so the client is not at fault."""
        request = self._current_request
        return bool(self._messages) or (request is not None and request.content.is_eof())

    def _is_mid_request(self) -> bool:
        """Returns whether the client has sent only part of a request. It feeds EOF to the
        parser, which is harmless between requests. In the middle of a request, the parser
        becomes unusable."""
        if self._parser is None:
            return False
        try:
            return self._parser.feed_eof() is not None
        except Exception:  # The parser reports the missing part.
            return True

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        # aiohttp quotes an invalid header in its error, and raises UnicodeError for some bytes.
        if not isinstance(exc, (HttpProcessingError, UnicodeError)):
            return super().handle_error(request, status, exc, message)
        self._malformed.record(request.remote, exc)
        detail = (message or "these bytes are not a valid HTTP request").strip()
        answer = problem_response(ProblemError("bad_request", detail), request)
        answer.force_close()
        return answer
