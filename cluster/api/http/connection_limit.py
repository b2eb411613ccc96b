"""Rejects new connections with an HTTP error when the node is almost out of file descriptors.

Existing connections are served as usual. The last descriptors are reserved for the journal,
snapshots, other nodes and diagnostic requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol, cast

DIAGNOSTIC_REQUESTS = (
    b"GET /metrics",
    b"GET /livez",
    b"GET /readyz",
    b"GET /v1/debug",
    b"GET /v1/cluster",
)
PATIENCE_S = 5.0

PassOn = Callable[[asyncio.Transport, bytes], None]


class Files(Protocol):
    """Tracks how many file descriptors are in use."""

    def opened(self, number: int) -> bool:
        """Records that a connection got this descriptor. Returns False if too few are left."""


class NewConnection(asyncio.Protocol):
    """The first protocol of every connection. It switches to `inside`, or to a rejection."""

    def __init__(
        self, files: Files, inside: asyncio.Protocol, refusal: Callable[[], bytes], pass_on: PassOn
    ) -> None:
        self._files = files
        self._inside = inside
        self._refusal = refusal
        self._pass_on = pass_on

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        plain = cast(asyncio.Transport, transport)
        if self._files.opened(transport.get_extra_info("socket").fileno()):
            following: asyncio.Protocol = self._inside
        else:
            following = _Refused(self._refusal, self._pass_on)
        plain.set_protocol(following)
        following.connection_made(transport)


class _Refused(asyncio.Protocol):
    """Rejects a connection after its request arrives. An earlier response would look like a broken
    connection to the client. Diagnostic requests are still served."""

    def __init__(self, refusal: Callable[[], bytes], pass_on: PassOn) -> None:
        self._refusal = refusal
        self._pass_on = pass_on
        self._transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._timer = asyncio.get_running_loop().call_later(PATIENCE_S, transport.close)

    def data_received(self, data: bytes) -> None:
        self._timer.cancel()
        transport = self._transport
        assert transport is not None
        if data.startswith(DIAGNOSTIC_REQUESTS):
            self._pass_on(transport, data)
        elif not transport.is_closing():
            transport.write(self._refusal())
            transport.close()

    def connection_lost(self, error: Exception | None) -> None:
        self._timer.cancel()
