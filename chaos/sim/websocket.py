"""A simulated worker's WebSocket to the real worker stream of a node.

This minimal client needs no task and no HTTP session, so thousands of reconnects stay cheap.
"""

import asyncio
import struct
from typing import Any, cast

import msgspec

from cluster.api.workers import stream_websocket
from quorate.testing.simulation.network import Line
from quorate.wire.frames import SUBPROTOCOL, from_node
lazy from chaos.sim.worker import SimWorker

HANDSHAKE = (
    "GET /v1/workers/stream HTTP/1.1\r\nHost: 127.0.0.1\r\n"
    "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    f"Sec-WebSocket-Key: {'A' * 22}==\r\nSec-WebSocket-Protocol: {SUBPROTOCOL}\r\n\r\n"
).encode()
BINARY = 0x82  # The first byte of a complete binary message.
HEADER = struct.Struct("!BBQ4x")  # A client's header with a 64-bit length and a mask of zeros.
HEADER_BYTES = {126: 4, 127: 10}  # The size of a server's header, if its length is extended.

_decode = msgspec.msgpack.Decoder(from_node.Incoming).decode


class Connection(asyncio.Protocol):
    """The worker's end of one WebSocket."""

    line: Line

    def __init__(self, worker: SimWorker) -> None:
        self.is_silent = False  # If set, frames vanish in both directions and nobody is told.
        self._worker = worker
        self._is_open = False

    @property
    def is_healthy(self) -> bool:
        return not (self.is_silent or self.line.is_closing() or self.line.is_cut)

    def leads_to(self, sink: object) -> bool:
        """Returns whether the registry's sink is the other end of this connection."""
        return (
            isinstance(sink, stream_websocket.WorkerConnection)
            and sink._send_queue._transport is self.line.other
        )

    def send(self, frame: tuple[Any, ...]) -> None:
        if not self.is_silent:
            data = msgspec.msgpack.encode(frame)
            self.line.write(HEADER.pack(BINARY, 0xFF, len(data)) + data)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.line = cast(Line, transport)
        self.line.write(HANDSHAKE)

    def connection_lost(self, exc: Exception | None) -> None:
        self._worker.link_lost(self)

    def data_received(self, data: bytes) -> None:
        """Handles whole messages. The simulated network never splits what a node has written."""
        if self.is_silent:
            return
        if not self._is_open:
            head, _, data = data.partition(b"\r\n\r\n")
            if not head.startswith(b"HTTP/1.1 101"):
                self.line.close()
                return
            self._is_open = True
            self._worker.register(self)
        while data:
            if data[0] != BINARY:  # The node closes the WebSocket.
                self.line.close()
                return
            start = HEADER_BYTES.get(data[1], 2)
            end = start + (int.from_bytes(data[2:start]) or data[1])
            self._worker.receive(self, _decode(data[start:end]))
            data = data[end:]
