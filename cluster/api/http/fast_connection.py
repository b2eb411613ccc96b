"""The fast connection: it submits jobs and waits for them, without a framework in between.

Most of what a lone `POST /v1/jobs` costs is HTTP machinery that it does not use. This reads plain
requests of these two kinds and answers them; with the first byte of anything else (another path, a
header that means something, a body that is refused, a node that does not lead) the connection is
handed over to the ordinary server, together with what has arrived, as if nothing had been there.
So there is one place that knows how requests are refused, and it is not this one. It comes back
with the next plain request, or some requests later if one was refused here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol, cast

from cluster.api.http.connection import KEEP_ALIVE_S, SILENT_S
from cluster.api.http.plain import HEAD_BYTES_MAX, HEAD_END, Head, Wait, plain_head, plain_wait

LOOK_S = 15.0
_GET = ord("G")


class Submitter(Protocol):
    """What submits the jobs of fast connections."""

    body_bytes_max: int  # larger ones are passed on at once

    def take(self, head: Head, body: bytes, answer: Callable[[bytes | None], None]) -> bool:
        """Begin to submit; False when this must be judged elsewhere. `answer` gets the whole answer
        later, or None when nothing was done and somebody else must do it."""

    def wait(self, request: Wait, answer: Callable[[bytes | None], None]) -> bool:
        """The same for a request that waits for a job."""

    def left(self, answer: Callable[[bytes | None], None]) -> None:
        """The client that was to get this `answer` has closed its connection."""

    def pass_on(
        self, transport: asyncio.Transport, received: bytes, *, is_refused: bool = False
    ) -> None:
        """Give the connection to the ordinary server; it comes back with the next request that
        suits. `is_refused`: only after some more requests, as they may well be refused too."""


class FastConnections:
    """All fast connections of a listener. One that says nothing for long is closed,
    after the same time as by the ordinary server: a client that vanished without a word would hold
    its file descriptor."""

    def __init__(self) -> None:
        self._fast_connections: set[FastConnection] = set()
        self._look: asyncio.TimerHandle | None = None  # none while nobody is here

    def __len__(self) -> int:
        return len(self._fast_connections)

    def add(self, connection: FastConnection) -> None:
        self._fast_connections.add(connection)
        if self._look is None:
            self._look = asyncio.get_running_loop().call_later(LOOK_S, self._look_round)

    def discard(self, connection: FastConnection) -> None:
        self._fast_connections.discard(connection)

    def close(self) -> None:
        """No fast connection takes a further request."""
        for connection in list(self._fast_connections):
            connection.close()

    def _look_round(self) -> None:
        self._look = None
        for connection in list(self._fast_connections):
            connection.close_if_idle()
        if self._fast_connections:
            self._look = asyncio.get_running_loop().call_later(LOOK_S, self._look_round)


class FastConnection(asyncio.Protocol):
    """One connection, until it is handed over."""

    def __init__(self, submitter: Submitter, connections: FastConnections) -> None:
        self._submitter = submitter
        self._fast_connections = connections
        self._transport: asyncio.Transport | None = None
        self._received = b""  # of what is not answered yet, the request under way included
        self._length = 0  # of the request under way, 0 if there is none
        self._is_choked = False
        self._is_closing = False
        self._silent_looks = 0  # in a row

    # -- asyncio ---------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's are none by descent
        self._fast_connections.add(self)

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        self._fast_connections.discard(self)
        if self._length:
            self._submitter.left(self._answer)

    def data_received(self, data: bytes) -> None:
        self._silent_looks = 0
        self._received = self._received + data if self._received else data
        if not self._length and not self._is_choked:
            self._next()
        elif len(self._received) > self._submitter.body_bytes_max and self._transport is not None:
            self._transport.pause_reading()  # more requests than answers

    def pause_writing(self) -> None:
        self._is_choked = True

    def resume_writing(self) -> None:
        self._is_choked = False
        if self._received and not self._length:
            self._next()

    # -- requests --------------------------------------------------------------------------------

    def _next(self) -> None:
        """Begin with the request at the head of what has arrived, or wait for the rest of it."""
        received = self._received
        end = received.find(HEAD_END, 0, HEAD_BYTES_MAX)
        if end > 0 and received[0] == _GET:
            self._length = end + len(HEAD_END)
            request = plain_wait(received[:end])
            if request is None or not self._submitter.wait(request, self._answer):
                self._length = 0
                self._hand_over(is_refused=request is not None)
            return
        head = plain_head(received[:end]) if end > 0 else None
        if head is None or head.length > self._submitter.body_bytes_max:
            self._hand_over()
            return
        start = end + len(HEAD_END)
        stop = start + head.length
        if len(received) < stop:
            return
        self._length = stop
        if not self._submitter.take(head, received[start:stop], self._answer):
            self._length = 0
            self._hand_over(is_refused=True)

    def _answer(self, answer: bytes | None) -> None:
        length, self._length = self._length, 0
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        if answer is None:
            self._hand_over(is_refused=self._received[0] != _GET)
            return
        self._received = self._received[length:]
        transport.write(answer)
        if self._is_closing:
            transport.close()
        elif self._received:
            transport.resume_reading()
            if not self._is_choked:
                self._next()

    def _hand_over(self, *, is_refused: bool = False) -> None:
        transport, received = self._transport, self._received
        assert transport is not None
        self._transport, self._received = None, b""
        self._fast_connections.discard(self)
        transport.resume_reading()
        self._submitter.pass_on(transport, received, is_refused=is_refused)

    # -- the end ---------------------------------------------------------------------------------

    def close(self) -> None:
        """Take no further request; one under way is still answered."""
        self._is_closing = True
        if not self._length and self._transport is not None:
            self._transport.close()

    def close_if_idle(self) -> None:
        """A request under way does not count as idle, and half a request has to go on soon."""
        self._silent_looks += 1
        patience_s = SILENT_S if self._received else KEEP_ALIVE_S
        is_over = (self._silent_looks - 1) * LOOK_S >= patience_s
        if is_over and not self._length and self._transport is not None:
            self._transport.close()
