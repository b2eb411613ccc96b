"""The API's listening sockets. They accept connections in batches, and leave the last file
descriptors to the journal, snapshots and other nodes."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Any

from cluster.utils.batch_accept import OUT_OF_RESOURCES, BatchAcceptor
from cluster.vitals import file_descriptors
from quorate.wire.fork_safety import fork_lock
from quorate.wire.parent_only_descriptors import PARENT_ONLY_SOCKETS

log = logging.getLogger("quorate.api")

BACKLOG = 1_024  # connections that wait to be accepted
BATCH_MAX = 32  # The handshakes of a batch must take much less than an election timeout.


class ApiListener:
    """Gives each connection to a new protocol, after the TLS handshake if there is one."""

    def __init__(
        self, new_protocol: Callable[[], asyncio.Protocol], tls: ssl.SSLContext | None
    ) -> None:
        self._new_protocol = new_protocol
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._sockets = contextlib.ExitStack()
        self._handshakes: set[asyncio.Task[None]] = set()
        self._pauses = 0

    async def open(self, host: str, port: int) -> int:
        """Listens on each address of `host`, and returns the port. Raises OSError."""
        server = await self._loop.create_server(
            self._new_protocol, host, port, reuse_address=True, ssl=self._tls, start_serving=False
        )
        bound_port: int = server.sockets[0].getsockname()[1]
        if hasattr(server.sockets[0], "dup"):
            with contextlib.closing(server):  # It was needed only to find the addresses.
                addresses = [(bound.family, bound.getsockname()) for bound in server.sockets]
            for family, address in addresses:
                self._listen(family, address)
        else:  # A simulated network has no descriptors.
            self._sockets.callback(server.close)
            await server.start_serving()
        return bound_port

    async def close(self) -> None:
        """Closes the port, and the connections that are still in their TLS handshake."""
        self._sockets.close()
        if self._handshakes:
            await asyncio.sleep(0)  # A task that has not started would not close its socket.
            for handshake in self._handshakes:
                handshake.cancel()
            await asyncio.gather(*self._handshakes, return_exceptions=True)

    def _listen(self, family: int, address: tuple[Any, ...]) -> None:
        with fork_lock():
            listening = socket.create_server(address, family=family, backlog=BACKLOG)
            PARENT_ONLY_SOCKETS.add(listening)
        self._sockets.enter_context(listening)
        listening.setblocking(False)
        acceptor = BatchAcceptor(
            listening,
            BATCH_MAX,
            on_accept=self._on_accept,
            on_error=self._on_error,
            require_room=partial(file_descriptors.require_spare, listening.fileno()),
        )
        self._sockets.callback(acceptor.stop)

    def _on_accept(self, accepted: socket.socket, address: str) -> None:
        handshake = self._loop.create_task(self._connect(accepted))
        self._handshakes.add(handshake)
        handshake.add_done_callback(self._handshakes.discard)

    async def _connect(self, accepted: socket.socket) -> None:
        with contextlib.suppress(OSError):  # The caller has left, or its TLS handshake has failed.
            await self._loop.connect_accepted_socket(self._new_protocol, accepted, ssl=self._tls)

    def _on_error(self, error: OSError) -> None:
        if error.errno not in OUT_OF_RESOURCES:
            return  # The caller has left before it was accepted.
        self._pauses += 1
        if self._pauses.bit_count() == 1:
            log.error(
                "new connections to the API have to wait: %s (occurrence %d); raise the limit of "
                "open files, or free memory if the error is about memory or buffers",
                error.strerror,
                self._pauses,
            )
