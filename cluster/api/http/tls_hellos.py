"""Holds back each TLS connection until its first message, the ClientHello, has arrived.

The answer to that message is the expensive part of a handshake. An event loop computes it as soon
as the message arrives, so callers that connect first and speak later could all get their answers in
one turn. A connection that waits here costs no CPU time, and takes no other caller's place.
"""

import asyncio
import contextlib
import socket
import struct
from collections.abc import Callable

TIMEOUT_S = 60.0  # the same as the event loop's timeout for a handshake
RECORD_HEADER = struct.Struct("!BHH")  # type, version and length (RFC 8446, 5.1)
HANDSHAKE_RECORD = 22
RECORD_BYTES_MAX = 1 << 14


class AwaitedHellos:
    """Calls `on_ready` with each socket that has a whole TLS record, or that never will."""

    def __init__(self, on_ready: Callable[[socket.socket], None]) -> None:
        self._on_ready = on_ready
        self._loop = asyncio.get_running_loop()
        self._timeouts: dict[socket.socket, asyncio.TimerHandle] = {}

    def add(self, accepted: socket.socket, awaited_bytes: int = 0) -> None:
        needed = _bytes_to_await(accepted)
        # A socket that became readable without the awaited bytes was closed by its caller.
        is_ready = needed <= awaited_bytes
        with contextlib.suppress(OSError):
            accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1 if is_ready else needed)
        if is_ready:
            self._on_ready(accepted)
            return
        self._timeouts[accepted] = self._loop.call_later(TIMEOUT_S, self._drop, accepted)
        self._loop.add_reader(accepted, self._on_readable, accepted, needed)

    def close(self) -> None:
        for accepted in list(self._timeouts):
            self._drop(accepted)

    def _on_readable(self, accepted: socket.socket, awaited_bytes: int) -> None:
        self._forget(accepted)
        self.add(accepted, awaited_bytes)

    def _drop(self, accepted: socket.socket) -> None:
        self._forget(accepted)
        accepted.close()

    def _forget(self, accepted: socket.socket) -> None:
        self._timeouts.pop(accepted).cancel()
        self._loop.remove_reader(accepted)


def _bytes_to_await(accepted: socket.socket) -> int:
    """Return the size of an incomplete record or of its incomplete header, and otherwise 0."""
    try:
        received = accepted.recv(RECORD_BYTES_MAX, socket.MSG_PEEK)
    except BlockingIOError:
        received = b""
    except OSError:
        return 0
    if len(received) < RECORD_HEADER.size:
        return RECORD_HEADER.size
    kind, _, length = RECORD_HEADER.unpack_from(received)
    size: int = min(RECORD_HEADER.size + length, RECORD_BYTES_MAX)
    return size if kind == HANDSHAKE_RECORD and len(received) < size else 0
