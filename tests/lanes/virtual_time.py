"""Runs an async hermetic test and its fixtures on the test kit's `SimulatedLoop`.

When no task can run, the clock jumps to the next timer. Servers listen on the in-memory network,
and threads take turns with the event loop. Nodes keep real files, but write their journal and
history without threads, and their snapshots without a child process. Neither nodes nor
workers have a watchdog.
"""

import asyncio
import contextvars
import errno
import itertools
import os
import random
import socket
import threading
import time
from asyncio.sslproto import SSLProtocol
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from importlib import import_module
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any, cast
from weakref import WeakKeyDictionary

import pytest

import quorate.testing
from chaos.sim.raft.host import Pace
from chaos.sim.without_threads import MemoryHost
from cluster.consensus import raft_node
from cluster.consensus.pysyncobj_patches import set_clock_and_randomness
from cluster.node import Node
from cluster.vitals import Vitals
from quorate.application.durable import calls_from_sync_functions
from quorate.cli import command_helpers
from quorate.cli.options import with_client
from quorate.clients import sync
from quorate.executors import base as executors
from quorate.testing import memory_node
from quorate.testing.simulation import time_and_fault_control
from quorate.testing.simulation.deterministic_threads import (
    SteppedQueue,
    SteppedThreadPool,
    ThreadScheduler,
)
from quorate.testing.simulation.monkeypatching import patch_attribute
from quorate.testing.simulation.network import HOSTS, Address, Line
from quorate.testing.simulation.node_clock import WorldClock
from quorate.testing.simulation.patch_running_loop import (
    SimulatedLoop,
    enter_virtual_time,
    leave_virtual_time,
)
from quorate.testing.simulation.patched_time import patch_time_module
from quorate.testing.simulation.process_task_tracking import SEES_SKIPPED_TIME
from quorate.testing.simulation.threading_patches import patch_threading
from quorate.testing.simulation.worker import NoWatchdog
from quorate.utils import minimal_thread_pool
from quorate.worker import Worker
from tests.lanes.cheap_nodes import CheapHistory
from tests.lanes.guard import SKIP_TIME, STARTS_PROCESS, TICKS, USES_SOCKET, WAITS, Guard

BOUND_PORTS_FROM = 50_000  # The in-memory network gives out lower ports itself.
FREE_PORTS_FROM = 20_000
# After this many turns without a pause, each turn takes time. A test that polls would otherwise
# keep the clock from reaching the timer that it waits for.
FREE_TURNS = 300
TURN_S = 0.0002
UNREAD_BYTES_MAX = 256 << 20
BLOCKED_S = 5.0
TICKING_S_MAX = 120  # Each virtual hour of a node with real Raft takes about ten CPU seconds.
IDLE_CPU_S = 0.002  # A process that uses less in a second only waits.


class TlsProtocol(SSLProtocol):
    """asyncio's TLS on a connection of the in-memory network."""

    def connection_made(self, transport: Any) -> None:
        transport._force_close = lambda error: transport.abort()
        super().connection_made(transport)

    def data_received(self, data: bytes) -> None:
        asyncio.protocols._feed_data_to_buffered_proto(self, data)


class HermeticLoop(SimulatedLoop):
    """A `SimulatedLoop` that tells the guard when a test needs something that it cannot simulate.
    Otherwise such a test would hang, or pass without testing its subject."""

    guard: Guard
    turns: ThreadScheduler

    def _run_once(self) -> None:
        if self.guard.violation and not self._ready:
            pytest.fail(self.guard.violation)  # The test may wait for the task that failed.
        clock = self.clock
        if clock._turns_without_time > FREE_TURNS:
            clock._turns_without_time -= 1
            clock.awake_s += TURN_S
        super()._run_once()

    def run_in_executor(self, executor: Any, function: Any, *arguments: Any) -> Any:
        """Runs a node's imports and the history's reads inline, as a simulated node does."""
        is_import = getattr(function, "args", ())[:1] == (import_module,)
        is_read = getattr(executor, "_thread_name_prefix", "").startswith("history-")
        if not (is_import or is_read):
            return super().run_in_executor(executor, function, *arguments)
        inline = contextvars.copy_context()
        inline.run(SEES_SKIPPED_TIME.set, False)
        return inline.run(super().run_in_executor, executor, function, *arguments)

    def call_soon_threadsafe(self, callback: Any, *arguments: Any, context: Any = None) -> Any:
        if not self.turns.is_simulated_thread():
            self.guard.report(WAITS, "a thread that runs in real time")
        return self.call_soon(callback, *arguments, context=context)

    async def create_server(
        self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        if (bound := options.get("sock")) is not None:
            with bound:
                host, port = bound.getsockname()[:2]

        def accept_tls() -> TlsProtocol:
            return TlsProtocol(self, protocol_factory(), options["ssl"], None, server_side=True)

        accept = accept_tls if options.get("ssl") else protocol_factory
        return await super().create_server(accept, host, port)

    async def create_connection(
        self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        if not (context := options.get("ssl")):
            return await super().create_connection(protocol_factory, host, port, **options)
        protocol, handshake = protocol_factory(), self.create_future()
        tls = TlsProtocol(
            self,
            protocol,
            None if context is True else context,
            handshake,
            server_hostname=options.get("server_hostname") or host,
        )
        transport = tls._app_transport
        await super().create_connection(lambda: tls, host, port, **options)
        try:
            await handshake
        except BaseException:
            transport.close()
            raise
        return transport, protocol

    def add_reader(self, *arguments: Any) -> None:
        self.guard.report(USES_SOCKET, "the event loop watches a file descriptor")

    add_writer = add_reader

    async def subprocess_exec(self, *arguments: Any, **options: Any) -> None:
        self.guard.report(STARTS_PROCESS, "asyncio.subprocess")

    subprocess_shell = subprocess_exec


class BlockingCalls(ThreadPoolExecutor):
    """The thread of the node behind `eager`. Its callers hold a plain lock during each call, so
    they must not give up their turn, and the thread cannot wait for one."""

    _submit = ThreadPoolExecutor.submit
    shutdown = ThreadPoolExecutor.shutdown

    def submit(self, *arguments: Any) -> Future[Any]:
        outside = contextvars.Context()
        outside.run(SEES_SKIPPED_TIME.set, False)  # A thread that starts here takes no turns.
        future = outside.run(self._submit, *arguments)
        ended: SimpleQueue[Future[Any]] = SimpleQueue()
        future.add_done_callback(ended.put)
        return ended.get()


class VirtualTime:
    """The event loop of one test, with the clocks and threads that follow it."""

    def __init__(self, guard: Guard) -> None:
        loop = enter_virtual_time(asyncio.SelectorEventLoop())
        loop.set_task_factory(None)  # With a factory, the worker would not reuse its tasks.
        loop.__class__ = HermeticLoop
        self.loop = cast(HermeticLoop, loop)
        self.loop.guard = guard
        self.loop.turns = ThreadScheduler(loop)
        self.loop.turns.on_wait = self._is_thread_blocked
        self.loop.threads = self._new_pool()
        self.loop.clock.is_steady = lambda: False  # Heartbeats and polls see all time.
        self.loop.clock.on_stuck = pytest.fail
        self._wall_clock = WorldClock(loop, int(time.time()) * 1000)
        self._patches = ExitStack()
        self._outer_state: dict[str, Any] = {}
        self._cpu_s = self._idle_from_s = 0.0

    def start(self) -> None:
        """Makes the clocks and threads of the process follow the loop."""
        stack, turns = self._patches, self.loop.turns
        patch_time_module(stack, self._wall_clock, turns)
        patch_attribute(stack, time, "clock_gettime_ns", lambda clock_id: time.monotonic_ns())
        source = SimpleNamespace(monotonic=time.monotonic, random=random.random, token=os.urandom)
        stack.callback(set_clock_and_randomness, set_clock_and_randomness(source))
        patch_threading(stack, turns)
        patch_attribute(stack, asyncio, "run", self._run)
        # The simulated network has no blocking sockets.
        patch_attribute(stack, command_helpers, "with_blocking_client", with_client)
        for module in (executors, minimal_thread_pool):
            patch_attribute(stack, module, "ThreadPool", self._new_pool)
        patch_attribute(stack, calls_from_sync_functions, "SimpleQueue", self._new_queue)

    def close(self) -> None:
        with self._patches:
            self.loop.turns.close()
            self.loop.threads.close()
            self.loop.close()

    def _new_pool(self) -> SteppedThreadPool:
        return SteppedThreadPool(self.loop.turns)

    def _new_queue(self) -> Any:
        """The test kit runs a plain function in the main thread, and its calls on a real background
        loop. Those two threads take no turns."""
        if threading.current_thread() is threading.main_thread():
            return SimpleQueue()
        return SteppedQueue(self.loop.turns)

    def _is_thread_blocked(self, waited_s: float) -> bool:
        """Gives up on a thread that neither computes nor lets the loop run. It waits for something
        that the simulation does not know, such as a plain lock."""
        cpu_s, self._cpu_s = self._cpu_s, time.process_time()
        if self._cpu_s - cpu_s > IDLE_CPU_S or waited_s <= self._idle_from_s:
            self._idle_from_s = waited_s
        if waited_s - self._idle_from_s < BLOCKED_S:
            return False
        self.loop.guard.record(WAITS, "a thread is blocked in real time")
        return True

    def _run(self, work: Any, **options: Any) -> Any:
        """Replaces `asyncio.run`. If a thread of the test calls the command line, the command's
        coroutine runs on the test's loop, where it can reach the nodes."""
        is_command = work.cr_frame.f_globals["__name__"].startswith("quorate.cli.")
        if not (is_command and self.loop.turns.is_stepped()):
            return asyncio.runners.run(work, **options)
        outcome: Future[Any] = Future()

        async def run_command() -> None:
            try:
                outcome.set_result(await work)
            except BaseException as error:  # SystemExit would otherwise stop the test's loop.
                outcome.set_exception(error)

        asyncio.run_coroutine_threadsafe(run_command(), self.loop)
        return outcome.result()

    # -- simulations that the test starts --------------------------------------------------------

    def enter_simulation(self, loop: Any) -> SimulatedLoop:
        """Hands the loop to `quorate.testing.simulated`, which brings its own clocks and network.
        The test's earlier timers stand still until that simulation ends."""
        if type(loop) is HermeticLoop:
            self._patches.close()
            self._outer_state = {name: vars(loop)[name] for name in ("clock", "network", "threads")}
            loop.__class__ = asyncio.SelectorEventLoop
        return enter_virtual_time(loop)

    def leave_simulation(self, loop: SimulatedLoop) -> None:
        leave_virtual_time(loop)
        if loop is self.loop:
            loop.__class__ = HermeticLoop
            vars(loop).update(self._outer_state)
            self.start()


@contextmanager
def virtual_time(guard: Guard, *, limits_ticking: bool) -> Iterator[None]:
    """Gives the next `asyncio.Runner`, which is that of pytest-asyncio, a loop in virtual time."""
    # A direct call of a plain task blocks on this thread, which all tests of the process share.
    calls_from_sync_functions._background_loop()
    world = VirtualTime(guard)
    unused_loops = [world.loop]

    def new_event_loop() -> asyncio.AbstractEventLoop:
        return unused_loops.pop() if unused_loops else asyncio.new_event_loop()

    def refuse_loop_thread(*arguments: Any) -> None:
        guard.report(WAITS, "a blocking client's event loop runs in real time")

    with ExitStack() as stack:
        patch_attribute(stack, asyncio.events, "new_event_loop", new_event_loop)
        patch_attribute(stack, time_and_fault_control, "enter_virtual_time", world.enter_simulation)
        patch_attribute(stack, time_and_fault_control, "leave_virtual_time", world.leave_simulation)
        _bind_in_memory(stack, world.loop)
        _limit_unread_data(stack, guard)
        if limits_ticking:
            _limit_ticking(stack, guard)
        patch_attribute(stack, Node, "open_history", CheapHistory.open)
        patch_attribute(stack, raft_node, "RealHost", _fast_host)
        patch_attribute(stack, Vitals, "watch", lambda self: None)
        patch_attribute(stack, memory_node, "ThreadPoolExecutor", BlockingCalls)
        patch_attribute(stack, sync, "_start_loop", refuse_loop_thread)
        patch_attribute(stack, Worker, "make_watchdog", NoWatchdog)
        stack.callback(world.close)
        world.start()
        yield


def _fast_host() -> MemoryHost:
    pace = Pace(random.Random(0))
    pace.mend()
    host = MemoryHost(pace)
    host.storage.allocate = _allocate_sparsely
    return host


def _allocate_sparsely(descriptor: int, size: int) -> bool:
    """Reserving the blocks of a journal takes longer than the rest of a node's start."""
    os.ftruncate(descriptor, max(size, os.fstat(descriptor).st_size))
    return True


def _limit_unread_data(stack: ExitStack, guard: Guard) -> None:
    """The in-memory network never makes a sender wait, so an endless response would take all
    memory."""
    receive = Line._receive

    def receive_limited(line: Any, data: bytes) -> None:
        line.unread_bytes = len(data) + (getattr(line, "unread_bytes", 0) if line._incoming else 0)
        if line.unread_bytes > UNREAD_BYTES_MAX:
            guard.report(USES_SOCKET, "only a real socket slows a sender down")
        receive(line, data)

    patch_attribute(stack, Line, "_receive", receive_limited)


def _limit_ticking(stack: ExitStack, guard: Guard) -> None:
    """Counts the virtual seconds in which a node with real Raft has been running."""
    seconds: set[int] = set()
    fire = raft_node.Ticker._fire

    def fire_counted(ticker: raft_node.Ticker) -> None:
        seconds.add(int(ticker._due_at))
        if len(seconds) > TICKING_S_MAX:
            guard.record(TICKS, f"more than {TICKING_S_MAX} virtual seconds", SKIP_TIME)
        fire(ticker)

    patch_attribute(stack, raft_node.Ticker, "_fire", fire_counted)


def _bind_in_memory(stack: ExitStack, loop: SimulatedLoop) -> None:
    """Makes `bind` only record the address of a TCP socket. Servers pass such a socket to
    `create_server`, and other code binds one to find out whether a port is free."""
    addresses: WeakKeyDictionary[socket.socket, Address] = WeakKeyDictionary()
    ports = itertools.count(BOUND_PORTS_FROM)
    real_bind, real_name = socket.socket.bind, socket.socket.getsockname

    def bind(sock: socket.socket, address: Any) -> None:
        if (sock.family, sock.type) != (socket.AF_INET, socket.SOCK_STREAM):
            real_bind(sock, address)
            return
        host, port = address
        if (HOSTS.get(host, host), port) in loop.network._listeners:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        addresses[sock] = host, port or next(ports)

    def getsockname(sock: socket.socket) -> Any:
        return addresses.get(sock) or real_name(sock)

    patch_attribute(stack, socket.socket, "bind", bind)
    patch_attribute(stack, socket.socket, "getsockname", getsockname)
    patch_attribute(stack, quorate.testing, "_claim_port_range", lambda pid: FREE_PORTS_FROM)
