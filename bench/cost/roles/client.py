"""Blocking callers that each submit one job at a time.

The callers share one thread. When a caller is about to wait for its response, the next caller runs
inside that wait. The last caller waits for the conductor, and then all read their responses.
"""

from __future__ import annotations

import gc
import itertools
import socket
from contextvars import Context
from typing import TYPE_CHECKING

from bench.cost.roles.application import make_app, submit

if TYPE_CHECKING:
    from bench.cost.process import Control


class Callers:
    def __init__(self, control: Control) -> None:
        self._control = control
        self._orders = itertools.count(100_000)
        self._unsent = 0
        self._has_options = False
        self._is_sending = False

    def connect(self, key: str | None) -> None:
        self._app = make_app(self._control.options["url"], key)
        client, _ = self._app.sync_parts()
        client.transport._follow_members = False  # That would take a thread.
        gc.freeze()

    def send(self, jobs: tuple[int, bool]) -> None:
        """Send requests, reply, and read the responses after the conductor's next command."""
        self._unsent, self._has_options = jobs
        self._is_sending = True
        self.before_receiving()

    def before_receiving(self) -> None:
        if self._unsent:
            self._unsent -= 1
            Context().run(submit, self._app, next(self._orders), self._has_options)
        elif self._is_sending:
            self._is_sending = False
            self._control.reply()
            self._control.receive()


def serve(control: Control) -> None:
    callers = Callers(control)
    real_receive = socket.socket.recv

    def receive(connection: socket.socket, size: int) -> bytes:
        callers.before_receiving()
        return real_receive(connection, size)

    socket.socket.recv = receive  # type: ignore[method-assign,assignment]
    while True:
        command, argument = control.receive()
        getattr(callers, command)(argument)
        control.reply()
