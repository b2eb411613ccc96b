"""The API's listening sockets. They accept connections in batches, and leave the last file
descriptors to the journal, snapshots and other nodes.

If more than a batch is waiting, the newest connections go first. In the order of arrival, each
worker of a reconnecting fleet would get its answer after its timeout, and would have to try again.
"""

import asyncio
import contextlib
import logging
import select
import socket
import ssl
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from cluster.api.http.tls_hellos import AwaitedHellos
from cluster.utils.batch_accept import OUT_OF_RESOURCES, BatchAcceptor
from cluster.vitals import file_descriptors
from quorate.system.fork_safety import fork_lock
from quorate.system.parent_only_descriptors import PARENT_ONLY_SOCKETS

log = logging.getLogger("quorate.api")

BACKLOG = 1_024  # connections that wait to be accepted
BATCH_MAX = 32  # The handshakes of a batch must take much less than an election timeout.
ACCEPTED_AT_ONCE = 256
OLDEST_PER_BATCH = 4  # So that a patient caller is served during a long overload.
PEER_CLOSED: int = getattr(select, "POLLRDHUP", select.POLLHUP)  # Only Linux has the first.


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
        self._waiting = deque[socket.socket]()
        self._hellos = AwaitedHellos(self._enqueue)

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
        self._hellos.close()
        while self._waiting:
            self._waiting.pop().close()
        if self._handshakes:
            await asyncio.sleep(0)  # A task that has not started would not close its socket.
            # Without TLS, a connection is ready at once, and may have delivered a request. After a
            # cancellation, uvloop would close it without telling its protocol.
            if self._tls is not None:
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
            ACCEPTED_AT_ONCE,
            on_accept=self._on_accept,
            on_error=self._on_error,
            require_room=partial(file_descriptors.require_spare, listening.fileno()),
        )
        self._sockets.callback(acceptor.stop)

    def _on_accept(self, accepted: socket.socket, address: str) -> None:
        if self._tls is None:
            self._enqueue(accepted)
        else:
            self._hellos.add(accepted)

    def _enqueue(self, accepted: socket.socket) -> None:
        if not self._waiting:
            self._loop.call_soon(self._serve_batch)
        self._waiting.append(accepted)

    def _serve_batch(self) -> None:
        waiting = self._waiting
        is_crowded = len(waiting) > BATCH_MAX
        served = 0
        for _ in range(min(len(waiting), ACCEPTED_AT_ONCE)):
            takes_newest = is_crowded and served >= OLDEST_PER_BATCH
            accepted = waiting.pop() if takes_newest else waiting.popleft()
            if is_crowded and self._is_abandoned(accepted):
                accepted.close()
                continue
            self._serve(accepted)
            served += 1
            if served == BATCH_MAX:
                break
        if waiting:
            self._loop.call_soon(self._serve_batch)

    def _is_abandoned(self, accepted: socket.socket) -> bool:
        """Returns whether the caller has left, without sending a request that changes anything."""
        poll = select.poll()
        poll.register(accepted, PEER_CLOSED)
        if not poll.poll(0):
            return False
        try:
            return self._tls is not None or accepted.recv(4, socket.MSG_PEEK) in (b"", b"GET ")
        except OSError:
            return True

    def _serve(self, accepted: socket.socket) -> None:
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
