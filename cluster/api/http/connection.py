"""A connection of the ordinary server, with what aiohttp leaves open: how long a client may be
silent in the middle of a request, and what becomes of bytes that are no HTTP.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from typing import Any, Protocol

from aiohttp import web
from aiohttp.http import HttpProcessingError

from cluster.api.errors import ProblemError
from cluster.api.http.client_left import tell_left
from cluster.api.http.plain import HEAD_BYTES_MAX, HEAD_END, body_length

log = logging.getLogger("quorate.api")

KEEP_ALIVE_S = 3_630.0  # longer than proxies keep a connection: the one who asks has to close it
UNREAD_S = 300.0  # with an answer of which nothing is read; noticed like the next one
SILENT_S = 30.0  # with half a request sent; it is noticed after twice as long at the latest

HANDLER_ARGS: dict[str, Any] = {
    "access_log": None,
    # A body is never unpacked: some hundred KiB would become GiB on the loop that also leads.
    "auto_decompress": False,
    "keepalive_timeout": KEEP_ALIVE_S,
}


class Malformed:
    """Requests that are none. Each kind is told once: a probe comes every few seconds."""

    def __init__(self) -> None:
        self.total = 0
        self._told: set[type] = set()

    def met(self, sender: str | None, error: HttpProcessingError | UnicodeError) -> None:
        self.total += 1
        if type(error) not in self._told:
            self._told.add(type(error))
            message = error.message if isinstance(error, HttpProcessingError) else "no UTF-8"
            what = message.partition("\n")[0].partition(":")[0]  # not what was sent
            log.warning(
                "a request from %s was refused: %.100s; others like it are only counted, in "
                "quorate_http_malformed",
                sender, what,
            )  # fmt: skip


class Shortcut(Protocol):
    """A shorter way for some requests."""

    def suits(self, received: bytes) -> bool:
        """Whether this is the beginning of one of them."""

    def take_over(self, transport: asyncio.Transport, received: bytes) -> None:
        """Serve the connection from this request on."""


class Connection(web.RequestHandler):
    """Closes itself when the rest of a request does not come, or an answer is not read. Between two
    requests it gives way to the `shortcut` if the next one suits that."""

    __slots__ = (
        *("_left_bytes", "_malformed", "_patience", "_shortcut", "_unread_bytes", "_unread_look"),
        *("_stays_for", "_was_heard"),
    )

    def __init__(
        self,
        server: web.Server,
        malformed: Malformed,
        shortcut: Shortcut | None = None,
        stays_for: int = 0,
    ) -> None:
        """`stays_for`: how many requests that suit the shortcut are served here first."""
        super().__init__(server, loop=asyncio.get_running_loop(), **HANDLER_ARGS)
        self._malformed = malformed
        self._shortcut = shortcut
        self._stays_for = stays_for
        self._left_bytes = -1  # of the request that came last; -1 before the first
        self._was_heard = False  # since somebody looked last
        self._patience: asyncio.TimerHandle | None = None  # none after a silence between requests
        self._unread_bytes = sys.maxsize  # when somebody looked last, if it was not all read since
        self._unread_look: asyncio.TimerHandle | None = None  # while the client reads too slowly

    def data_received(self, data: bytes) -> None:
        # aiohttp comes without any when it goes on with what it has.
        if data and self._shortcut is not None and self._gives_way(self._shortcut, data):
            return
        super().data_received(data)
        self._was_heard = True
        if self._patience is None and not self._upgraded:
            self._patience = self._loop.call_later(SILENT_S, self._look)

    def _gives_way(self, shortcut: Shortcut, data: bytes) -> bool:
        left_bytes = self._left_bytes
        waits = self._waiter is not None and not (self._messages or self._close)
        suits = left_bytes == 0 and waits and self._current_request is None and shortcut.suits(data)
        if suits and self._stays_for:
            self._stays_for -= 1
        elif suits:
            transport, self.transport = self.transport, None  # so that it stays open
            self.connection_lost(None)
            assert transport is not None
            shortcut.take_over(transport, data)
            return True
        if left_bytes <= 0:
            end = data.find(HEAD_END, 0, HEAD_BYTES_MAX)
            length = body_length(data[:end]) if end > 0 else None
            left_bytes = -1 if length is None else end + len(HEAD_END) + length
        self._left_bytes = left_bytes - len(data)
        if self._left_bytes < 0:  # where the next request begins is not known any more
            self._shortcut = None
        return False

    def connection_lost(self, exc: BaseException | None) -> None:
        if self._patience is not None:
            self._patience.cancel()
        if self._unread_look is not None:
            self._unread_look.cancel()
        request = self._current_request
        super().connection_lost(exc)
        if request is not None:
            tell_left(request)

    def pause_writing(self) -> None:
        """What was written is not read as fast. It waits in memory, but not for ever."""
        super().pause_writing()
        if self._unread_look is None and not self._upgraded:  # a worker has its outbox for this
            self._unread_look = self._loop.call_later(UNREAD_S, self._look_at_unread)

    def resume_writing(self) -> None:
        self._unread_bytes = sys.maxsize
        super().resume_writing()

    def _look_at_unread(self) -> None:
        self._unread_look = None
        if self.transport is None or not self._paused:
            return
        before, self._unread_bytes = self._unread_bytes, self.transport.get_write_buffer_size()
        if self._unread_bytes >= before:
            self.transport.abort()
        else:
            self._unread_look = self._loop.call_later(UNREAD_S, self._look_at_unread)

    def _look(self) -> None:
        self._patience = None
        if self._upgraded:
            return
        is_held = self._reading_paused or self._buffer_paused  # by this node, which has enough
        if self._was_heard or is_held or self._owes_answer():
            self._was_heard = False
            self._patience = self._loop.call_later(SILENT_S, self._look)
        elif self._is_amid_request():
            self.force_close()

    def _owes_answer(self) -> bool:
        """Whether it is this node's turn: what came behind a whole request can wait as long."""
        request = self._current_request
        return bool(self._messages) or (request is not None and request.content.is_eof())

    def _is_amid_request(self) -> bool:
        """Whether the client owes the rest of a request. Only the parser knows where the last one
        ended; it is asked as if the client had left, which spoils nothing between two requests. If
        it was amid one, it can read no further."""
        if self._parser is None:
            return False
        try:
            return self._parser.feed_eof() is not None
        except Exception:  # it names what is missing
            return True

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        # aiohttp itself cites a header that it does not like, and fails if that has no letters.
        if not isinstance(exc, (HttpProcessingError, UnicodeError)):
            return super().handle_error(request, status, exc, message)
        self._malformed.met(request.remote, exc)
        detail = (message or "these bytes are no request").strip()
        answer = ProblemError("bad_request", detail).response(request)
        answer.force_close()
        return answer
