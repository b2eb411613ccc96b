"""Lets simulated workers share the application's objects with each other and with the test.

Real workers each have their own client. Here a shared object must not die with the worker that
happened to use it first.
"""

import asyncio
from contextlib import ExitStack
from functools import partial
from typing import Any

import aiohttp
from aiohttp.connector import Connection

from ...clients.connection.event_loop_local import LoopLocal
from ...clients.connection.per_loop_connections import LoopConnections
from .bypass_aiohttp_mocks import bypass_mocks_for_nodes
from .monkeypatching import patch_attribute
from .process_task_tracking import PROCESS, SimulatedProcess

KEPT_S = 1e9  # The keep-alive timeout of connections. It is long because idle time is skipped.


def isolate_clients(stack: ExitStack, loop: asyncio.AbstractEventLoop) -> None:
    """Gives each simulated process its own copy of a client's per-loop state: the connections, the
    task that sends submissions and the task that waits for results."""
    get, take_all = LoopLocal.get, LoopLocal.take_all

    def current_process() -> SimulatedProcess | None:
        return PROCESS.get() if asyncio._get_running_loop() is loop else None

    def get_for_process(self: LoopLocal[Any]) -> Any:
        if (process := current_process()) is None:
            return get(self)
        by_process = _by_process(self)
        if process not in by_process:
            for dead in [other for other in by_process if other.is_dead]:
                del by_process[dead]
            by_process[process] = self._make()
        return by_process[process]

    def take_for_process(self: LoopLocal[Any]) -> list[tuple[asyncio.AbstractEventLoop, Any]]:
        """Replaces `LoopLocal.take_all`, and removes and returns only the current process's state.
        Closing another process's connections could wait forever, because that process may die."""
        if (process := current_process()) is None:
            return take_all(self)
        by_process = _by_process(self)
        return [(loop, by_process.pop(process))] if process in by_process else []

    patch_attribute(stack, LoopLocal, "get", get_for_process)
    patch_attribute(stack, LoopLocal, "take_all", take_for_process)


def _by_process(per_loop: LoopLocal[Any]) -> dict[SimulatedProcess, Any]:
    """Returns the table that maps each simulated process to its copy of the state. The table is
    stored in the client, because a global table would keep unclosed clients alive."""
    table: dict[SimulatedProcess, Any] = vars(per_loop).setdefault("_by_process", {})
    return table


def track_aiohttp_sessions(stack: ExitStack) -> None:
    """Patches aiohttp to track the sessions of killed processes, which it would otherwise report as
    unclosed. The sessions stay open until `stack` closes, because other processes may share
    them."""
    original_init = aiohttp.ClientSession.__init__
    orphans: list[aiohttp.ClientSession] = []
    stack.callback(_abandon, orphans)

    def record_orphan(session: aiohttp.ClientSession) -> None:
        if not session.closed:
            orphans.append(session)

    def init(self: aiohttp.ClientSession, *args: Any, **options: Any) -> None:
        original_init(self, *args, **options)
        bypass_mocks_for_nodes(self)
        if isinstance(self.connector, aiohttp.TCPConnector):
            self.connector._keepalive_timeout = KEPT_S
        if (process := PROCESS.get()) is not None:
            process.on_kill[partial(record_orphan, self)] = None

    patch_attribute(stack, aiohttp.ClientSession, "__init__", init)
    # The loop outlives the simulation, and cannot close the connections of a killed process.
    patch_attribute(stack, LoopConnections, "close_with_loop", lambda self, forget: None)
    _close_connections_on_kill(stack)


def _close_connections_on_kill(stack: ExitStack) -> None:
    """Patches aiohttp so that killing a process closes its connections. Otherwise aiohttp would
    report them as unclosed during garbage collection."""
    original_init = Connection.__init__

    def init(self: Connection, *args: Any, **options: Any) -> None:
        original_init(self, *args, **options)
        if (process := PROCESS.get()) is not None:
            process.on_kill[self.close] = None
            self.add_callback(partial(_forget, process, self))

    patch_attribute(stack, Connection, "__init__", init)


def _forget(process: SimulatedProcess, connection: Connection) -> None:
    process.on_kill.pop(connection.close, None)


def _abandon(sessions: list[aiohttp.ClientSession]) -> None:
    while sessions:
        session = sessions.pop()
        if session.connector is not None:
            session.connector._closed = True
        session.detach()
