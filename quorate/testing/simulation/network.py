"""The in-memory network of a simulation. No connection leaves this process."""

import asyncio
import contextvars
import errno
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from .process_task_tracking import PROCESS, SimulatedProcess
lazy from .patch_running_loop import SimulatedLoop

PORTS_FROM = 40_000
RETRANSMIT_S = 0.2
UNANSWERED_S = 65.0  # Every request of a client or a worker has timed out by then.
HOSTS = {"localhost": "127.0.0.1", "": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::1": "127.0.0.1"}

NO_NETWORK = "a simulation has no network"

Address = tuple[str, int]


class NoNetwork(ConnectionRefusedError):
    """A connection was attempted to an address at which no simulated server listens."""

    def __init__(self, host: object, port: object) -> None:
        super().__init__(
            errno.ECONNREFUSED,
            f"{NO_NETWORK}, so {host}:{port} cannot be reached: mock the code that calls "
            "it, or start a fake server inside the simulation",
        )


class Network:
    """The table of simulated servers, and the connections to them."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self._loop = loop
        self._listeners: dict[Address, Listener] = {}
        # Keyed by the descriptor of a real socket that never connects.
        self._dialled: dict[int, Address] = {}
        self._next_port = PORTS_FROM
        # Clients whose request a partition has blocked, and when that request has timed out.
        self._unanswered: dict[Line, float] = {}
        # Each partition cuts the processes with these names off from all others.
        self.partitions: list[set[str]] = []
        # If set, returns the delay of each delivery, and blocked data is retransmitted until the
        # partition ends. If None, connections set no timers, so they never prevent skipping time.
        self.latency_s: Callable[[], float] | None = None

    def is_cut(self, one: SimulatedProcess | None, other: SimulatedProcess | None) -> bool:
        """Returns whether a partition separates two processes. None stands for the test itself,
        which can reach every process."""
        if not self.partitions or one is None or other is None:
            return False
        return any((one.name in side) != (other.name in side) for side in self.partitions)

    def find(self, host: Any, port: Any) -> list[Any]:
        """Resolves an address like `getaddrinfo`."""
        name = host.decode() if isinstance(host, bytes) else host or ""
        name = HOSTS.get(name, name)
        if (name, int(port or 0)) not in self._listeners:
            raise NoNetwork(host, port)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (name, int(port)))]

    def listen(self, factory: Any, host: Any, port: Any) -> Listener:
        host = host if isinstance(host, str) else "127.0.0.1"
        if not port:
            port, self._next_port = self._next_port, self._next_port + 1
        address = HOSTS.get(host, host), int(port)
        if address in self._listeners:
            raise OSError(errno.EADDRINUSE, f"a simulated server already listens on {host}:{port}")
        listener = self._listeners[address] = Listener(self, address, factory)
        return listener

    def dial(self, sock: socket.socket, address: Any) -> None:
        target = HOSTS.get(address[0], address[0]), address[1]
        if self._reachable_listener(target) is None:
            raise NoNetwork(*target)
        self._dialled[sock.fileno()] = target

    def dialled(self, sock: socket.socket) -> Address:
        address = self._dialled.pop(sock.fileno(), None)
        sock.close()
        if address is None:
            raise NoNetwork("this socket", "")
        return address

    def connect(self, factory: Any, address: Address) -> tuple[Line, Any]:
        """Connects the current process to a server."""
        target = HOSTS.get(address[0], address[0]), int(address[1])
        listener = self._reachable_listener(target)
        if listener is None:
            raise NoNetwork(*address)
        client_end = Line(self._loop, contextvars.copy_context(), target)
        server_end = Line(self._loop, listener.context.copy(), target)
        client_end.other, server_end.other = server_end, client_end
        protocol = factory()
        client_end.begin(protocol)
        client_end.is_caller = True
        listener.context.copy().run(lambda: server_end.begin(listener.factory()))
        return client_end, protocol

    def _reachable_listener(self, address: Address) -> Listener | None:
        listener = self._listeners.get(address)
        if listener is None or self.is_cut(PROCESS.get(), listener.context.get(PROCESS)):
            return None
        return listener

    def miss(self, caller: Line) -> None:
        """Records that a partition has blocked this client's request or its response."""
        self._unanswered.setdefault(caller, self._loop.clock.awake_s + UNANSWERED_S)

    def is_calm(self) -> bool:
        """Returns whether the network allows time to be skipped. It does not while a request that a
        partition has blocked waits for its timeout, because skipped time does not count towards
        that timeout."""
        if not self._unanswered:
            return True
        self._unanswered = {
            line: until_s for line, until_s in self._unanswered.items() if not line.is_closing()
        }
        return max(self._unanswered.values(), default=0.0) <= self._loop.clock.awake_s

    def close(self, address: Address) -> None:
        self._listeners.pop(address, None)


class Listener:
    """A simulated server's listener. It implements the part of `asyncio.Server` that servers
    use."""

    def __init__(self, network: Network, address: Address, factory: Any) -> None:
        self._network = network
        self._address = address
        self.factory = factory
        self.context = contextvars.copy_context()
        self.sockets = (Socket(address),)
        if (process := PROCESS.get()) is not None:
            process.on_kill[self.close] = None

    def close(self) -> None:
        self._network.close(self._address)

    def close_clients(self) -> None:
        """Does nothing, because connections close by themselves."""

    def is_serving(self) -> bool:
        return True

    async def start_serving(self) -> None:
        """Does nothing, because a listener serves from its creation."""

    async def wait_closed(self) -> None:
        """Returns at once, because closing is immediate."""

    async def __aenter__(self) -> Listener:
        return self

    async def __aexit__(self, *error: object) -> None:
        self.close()


class Socket:
    """A fake socket, with only the methods that the users of a transport call."""

    family, type, proto = socket.AF_INET, socket.SOCK_STREAM, 6

    def __init__(self, address: Address) -> None:
        self._address = address

    def getsockname(self) -> Address:
        return self._address

    getpeername = getsockname

    def fileno(self) -> int:
        return 0

    def setsockopt(self, *options: Any) -> None:
        """Does nothing, because a simulated socket has no options."""


class Line(asyncio.Transport):
    """One end of a connection. The other end reads written data after the network's latency."""

    other: Line
    is_caller = False  # True for the end that opened the connection.

    def __init__(self, loop: SimulatedLoop, context: contextvars.Context, address: Address) -> None:
        super().__init__({"socket": Socket(address), "peername": address, "sockname": address})
        self._loop = loop
        self._context = context
        self._process = context.get(PROCESS)
        self._protocol: Any = None
        self._incoming: list[bytes] = []
        self._has_eof = False  # The other end has sent EOF.
        self._is_read_scheduled = self._is_paused = False
        self._is_closing = self._is_lost = False
        if self._process is not None:
            self._process.on_kill[self._on_kill] = None

    def begin(self, protocol: Any) -> None:
        self._protocol = protocol
        protocol.connection_made(self)

    # -- reading ---------------------------------------------------------------------------------

    def _receive(self, data: bytes) -> None:
        self._incoming.append(data)
        self._schedule_read()

    def _schedule_read(self) -> None:
        if not self._is_read_scheduled and not self._is_paused and not self._is_lost:
            self._is_read_scheduled = True
            if (latency_s := self._loop.network.latency_s) is None:
                self._loop.call_soon(self._read, context=self._context)
            else:
                delay_s = RETRANSMIT_S if self.is_cut else latency_s()
                self._context.copy().run(self._loop.call_later, delay_s, self._read)

    def _read(self) -> None:
        self._is_read_scheduled = False
        if self._is_paused or self._is_lost:
            return
        if self.is_cut:
            if self._incoming:
                self._loop.network.miss(self if self.is_caller else self.other)
            if self._loop.network.latency_s is not None:
                self._schedule_read()
            return
        if self._incoming:
            data = b"".join(self._incoming)
            self._incoming.clear()
            self._protocol.data_received(data)
        if self._has_eof and not self._incoming and not self._is_lost:
            self._has_eof = False
            if not self._protocol.eof_received():
                self.close()

    @property
    def is_cut(self) -> bool:
        return self._loop.network.is_cut(self._process, self.other._process)

    def pause_reading(self) -> None:
        self._is_paused = True

    def resume_reading(self) -> None:
        self._is_paused = False
        if self._incoming or self._has_eof:
            self._schedule_read()

    def is_reading(self) -> bool:
        return not self._is_paused

    # -- writing ---------------------------------------------------------------------------------

    def write(self, data: Any) -> None:
        if data and not self._is_closing and not (self._process and self._process.is_dead):
            self.other._receive(bytes(data))

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self.other._has_eof = True
        self.other._schedule_read()

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Does nothing, because writes are never buffered."""

    # -- the end ---------------------------------------------------------------------------------

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self.write_eof()
            self._loop.call_soon(self._call_connection_lost, None, context=self._context)

    def abort(self) -> None:
        self._is_closing = True
        self._loop.call_soon(self._call_connection_lost, None, context=self._context)
        self.other._reset()

    def _reset(self) -> None:
        """Resets the connection, because the other end has aborted or died."""
        if not self._is_lost:
            self._is_closing = True
            error = ConnectionResetError(errno.ECONNRESET, "connection reset by peer")
            lose = partial(
                self._loop.call_soon, self._call_connection_lost, error, context=self._context
            )
            # As with real sockets, a reader that the last data wakes runs before the reset.
            if self._is_read_scheduled:
                self._loop.call_soon(lose, context=self._context)
            else:
                lose()

    def _on_kill(self) -> None:
        self._is_lost = self._is_closing = True
        self.other._reset()
        # Another process may have this connection from a shared pool, and would wait forever.
        if self.is_caller:
            with suppress(Exception):  # The protocol's owner was killed in the middle of its work.
                self._context.copy().run(self._protocol.connection_lost, None)

    def _call_connection_lost(self, error: Exception | None) -> None:
        if self._is_lost:
            return
        self._is_lost = True
        if self._process is not None:
            self._process.on_kill.pop(self._on_kill, None)
        self._protocol.connection_lost(error)

    def get_protocol(self) -> Any:
        return self._protocol

    def set_protocol(self, protocol: Any) -> None:
        self._protocol = protocol
