"""Accepts the connections of a listening socket, a batch in each turn of the event loop.

The server of uvloop accepts one connection per turn, so the callers of a busy node would wait for
seconds. The server of asyncio accepts its whole backlog, which can stall the loop.
"""

import asyncio
import contextlib
import errno
import socket
from collections.abc import Callable

from quorate.system.fork_safety import fork_lock
from quorate.system.parent_only_descriptors import PARENT_ONLY_SOCKETS

PAUSE_S = 0.1
OUT_OF_RESOURCES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)

OnAccept = Callable[[socket.socket, str], None]


class BatchAcceptor:
    """Calls `on_accept(socket, address of the other side)` for each connection, until `stop`.

    If `accept` or `require_room` raises an error for lack of resources, the acceptor pauses, and
    the connections wait in the kernel's backlog.
    """

    def __init__(
        self,
        listening: socket.socket,
        batch_max: int,
        on_accept: OnAccept,
        on_error: Callable[[OSError], None],
        require_room: Callable[[], None] = lambda: None,
    ) -> None:
        self._listening = listening
        self._batch_max = batch_max
        self._on_accept = on_accept
        self._on_error = on_error
        self._require_room = require_room
        self._loop = asyncio.get_running_loop()
        self._resume_timer: asyncio.TimerHandle | None = None
        self._resume()

    def stop(self) -> None:
        """Stop accepting. The caller then closes the listening socket."""
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        self._loop.remove_reader(self._listening)

    def _resume(self) -> None:
        self._loop.add_reader(self._listening, self._accept_batch)

    def _accept_batch(self) -> None:
        for _ in range(self._batch_max):
            try:
                self._require_room()
                with fork_lock():
                    accepted, address = self._listening.accept()
                    PARENT_ONLY_SOCKETS.add(accepted)
            except BlockingIOError:
                return
            except OSError as error:
                self._on_error(error)
                if error.errno in OUT_OF_RESOURCES:
                    self._loop.remove_reader(self._listening)
                    self._resume_timer = self._loop.call_later(PAUSE_S, self._resume)
                return
            accepted.setblocking(False)
            # If the connection is already closed, its reader will notice.
            with contextlib.suppress(OSError):
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._on_accept(accepted, str(address[0]))
