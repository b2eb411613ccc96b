"""Real workers have a client each. Simulated ones share the objects of the application with each
other and with the test, and none of these may die with the worker that happened to use it first.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from functools import partial
from typing import Any

import aiohttp
from aiohttp.connector import Connection

from ...clients.connection.per_loop_storage import PerLoop
from .aiohttp_mocks import reach_nodes
from .monkeypatching import replace
from .processes import PROCESS, Process

KEPT_S = 1e9  # connections, as most of the time in which one is idle is leapt over


def clients_apart(stack: ExitStack, loop: asyncio.AbstractEventLoop) -> None:
    """What a client has once for each event loop (connections, the task that sends submissions, the
    one that waits for results) it has once for each process, as if that had a loop of its own."""
    get, take_all = PerLoop.get, PerLoop.take_all

    def process_here() -> Process | None:
        return PROCESS.get() if asyncio._get_running_loop() is loop else None

    def get_own(self: PerLoop[Any]) -> Any:
        if (process := process_here()) is None:
            return get(self)
        owned = _by_process(self)
        if process not in owned:
            for dead in [other for other in owned if other.is_dead]:
                del owned[dead]
            owned[process] = self._make()
        return owned[process]

    def take_own(self: PerLoop[Any]) -> list[tuple[asyncio.AbstractEventLoop, Any]]:
        """Whoever closed the connections of another process would wait for one that may die."""
        if (process := process_here()) is None:
            return take_all(self)
        owned = _by_process(self)
        return [(loop, owned.pop(process))] if process in owned else []

    replace(stack, PerLoop, "get", get_own)
    replace(stack, PerLoop, "take_all", take_own)


def _by_process(things: PerLoop[Any]) -> dict[Process, Any]:
    """It is kept in the client, as a table elsewhere would keep alive one that nobody closes."""
    owned: dict[Process, Any] = vars(things).setdefault("_by_process", {})
    return owned


def known_sessions(stack: ExitStack) -> None:
    """Sessions of a process that is killed are never closed, and aiohttp would complain later. They
    stay open until the end of `stack`, as others may find one in a variable of the application."""
    begin = aiohttp.ClientSession.__init__
    orphans: list[aiohttp.ClientSession] = []
    stack.callback(_abandon, orphans)

    def leave(session: aiohttp.ClientSession) -> None:
        if not session.closed:
            orphans.append(session)

    def init(self: aiohttp.ClientSession, *args: Any, **options: Any) -> None:
        begin(self, *args, **options)
        reach_nodes(self)
        if isinstance(self.connector, aiohttp.TCPConnector):
            self.connector._keepalive_timeout = KEPT_S
        if (process := PROCESS.get()) is not None:
            process.on_kill[partial(leave, self)] = None

    replace(stack, aiohttp.ClientSession, "__init__", init)
    _known_connections(stack)


def _known_connections(stack: ExitStack) -> None:
    """One that a killed process was using goes back to its session, or aiohttp would complain of it
    whenever the garbage is collected."""
    begin = Connection.__init__

    def init(self: Connection, *args: Any, **options: Any) -> None:
        begin(self, *args, **options)
        if (process := PROCESS.get()) is not None:
            process.on_kill[self.close] = None
            self.add_callback(partial(_forget, process, self))

    replace(stack, Connection, "__init__", init)


def _forget(process: Process, connection: Connection) -> None:
    process.on_kill.pop(connection.close, None)


def _abandon(sessions: list[aiohttp.ClientSession]) -> None:
    while sessions:
        session = sessions.pop()
        if session.connector is not None:
            session.connector._closed = True
        session.detach()
