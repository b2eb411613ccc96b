"""Gives a test's running event loop virtual time and an in-memory network.

Time passes in two ways. While the cluster is busy, the clock jumps from timer to timer ("awake"
time). While it is idle, whole periods are skipped ("leaps"). Tests and tasks see both kinds of
time. Heartbeats, polls and long requests see only awake time, because they would only confirm that
nothing has changed. An idle year therefore costs nothing.
"""

import asyncio
import contextvars
import heapq
import itertools
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any, cast
from weakref import WeakKeyDictionary, WeakSet

from ...application.context import CURRENT
from ...application.durable.task_scope import Timer
from .network import Network
from .process_task_tracking import (
    PROCESS,
    SEES_SKIPPED_TIME,
    call_in_process,
    create_process_task,
    inherit_process,
)
lazy from .deterministic_threads import SteppedThreadPool

# Time is not skipped while a timer is this near, because a response may depend on it.
NEAR_S = 0.02
LEAP_S_MIN = 0.05
TURNS_MAX = 300_000
NEVER = float("inf")
NOTHING_LEFT = "the simulation is deadlocked: no task can run, and no timer is set"
BUSY_LOOP_MESSAGE = "the event loop keeps running without time passing, as in a loop of sleep(0)"
BEGIN_S = 1000.0  # Fixed, because floating-point sums depend on the start time.
RESOLUTION_S = 1e-6  # Allows for floating-point error after a thousand simulated years.
TIMERS_MAX = 1000  # Cancelled timers are removed when the heap grows beyond this size.


class SimulatedLoop(asyncio.SelectorEventLoop):
    """An event loop in virtual time. `enter_virtual_time` converts a running asyncio loop to this
    class."""

    clock: VirtualClock
    network: Network
    threads: SteppedThreadPool  # The threads of `asyncio.to_thread`.
    before: tuple[
        list[asyncio.TimerHandle], bool
    ]  # The timers and the debug flag before `enter_virtual_time`.
    _ready: deque[asyncio.Handle]

    def _run_once(self) -> None:
        """Runs one iteration without the system call that asyncio makes for I/O events."""
        ready = self._ready
        self.clock.turn(ready)
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                handle._run()

    def time(self) -> float:
        clock = self.clock
        return clock.awake_s + clock.leapt_s if SEES_SKIPPED_TIME.get() else clock.awake_s

    def call_soon(  # type: ignore[override]
        self, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.Handle:
        context = (
            contextvars.copy_context() if context is None else inherit_process(context, callback)
        )
        handle = asyncio.Handle(callback, args, self, context)
        process = context.get(PROCESS)
        if process is not None and process.is_dead:
            handle.cancel()
        else:
            self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]  # The loop never needs waking.

    def call_at(  # type: ignore[override]
        self, when: float, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, inherit_process(context))
        if (process := PROCESS.get()) is not None and process.is_dead:
            handle.cancel()
            return handle
        clock = self.clock
        if not SEES_SKIPPED_TIME.get():
            clock.awake.add(when, handle)
        elif _is_aiohttp_callback(callback):
            clock.awake.add(when - clock.leapt_s, handle)
        else:
            clock.lived.add(when, handle)
        return handle

    def handles(self) -> list[asyncio.Handle]:
        """Returns all scheduled callbacks, both ready ones and timers."""
        timers = (*self.clock.awake.pending(), *self.clock.lived.pending())
        return [*self._ready, *(handle for _, handle in timers)]

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Does nothing. A cancelled timer is dropped when it becomes due."""

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Callable[..., Any], *args: Any
    ) -> Any:
        """Runs a function inline if a node or a worker calls it. If a test or a task calls it, the
        function runs in a simulated thread, because it may sleep."""
        if SEES_SKIPPED_TIME.get():
            call = partial(func, *args)
            if isinstance(executor, ThreadPoolExecutor):
                running = executor.submit(call)
                _note_thread_call(running)
                return asyncio.wrap_future(running, loop=self)
            ended: Future[None] = Future()
            _note_thread_call(ended)
            return self.threads.run(partial(_call_and_end, ended, PROCESS.get(), call))
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:
            future.set_exception(error)
        return future

    # -- network ---------------------------------------------------------------------------------

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        return self.network.find(host, port)

    async def sock_connect(self, sock: Any, address: Any) -> None:
        self.network.dial(sock, address)

    async def create_server(
        self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        return self.network.listen(protocol_factory, host, port)

    async def create_connection(
        self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        sock = options.get("sock")
        address = (host, port) if sock is None else self.network.dialled(sock)
        return self.network.connect(protocol_factory, address)

    async def subprocess_exec(self, *args: Any, **options: Any) -> Any:
        raise RuntimeError("a simulation cannot start processes: mock the code that starts one")

    subprocess_shell = subprocess_exec


def _is_aiohttp_callback(callback: Any) -> bool:
    owner = getattr(callback, "__self__", callback)
    if isinstance(owner, Timer):
        return _is_aiohttp_callback(owner.callback)
    return str(getattr(owner, "__module__", "")).startswith("aiohttp")


class Timers:
    """A heap of the timers of one clock."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._numbers = itertools.count()
        self._size_max = TIMERS_MAX

    def add(self, when: float, handle: asyncio.TimerHandle) -> None:
        heapq.heappush(self._heap, (when, next(self._numbers), handle))
        if len(self._heap) > self._size_max:  # Most are cancelled timeouts of answered requests.
            self._heap = [each for each in self._heap if not each[2]._cancelled]
            heapq.heapify(self._heap)
            self._size_max = max(TIMERS_MAX, 2 * len(self._heap))

    def next_s(self) -> float:
        """Returns when the earliest timer is due."""
        heap = self._heap
        while heap and heap[0][2]._cancelled:
            heapq.heappop(heap)
        return heap[0][0] if heap else NEVER

    def take(self, until_s: float, ready: deque[asyncio.Handle]) -> None:
        heap = self._heap
        while heap and heap[0][0] <= until_s:
            ready.append(heapq.heappop(heap)[2])

    def pending(self) -> list[tuple[float, asyncio.TimerHandle]]:
        return [(when, each) for when, _, each in sorted(self._heap) if not each._cancelled]


class VirtualClock:
    """The virtual clock, which advances when the loop has nothing to run."""

    def __init__(self, loop: SimulatedLoop, awake_s: float) -> None:
        self.awake_s = awake_s
        self.leapt_s = 0.0
        self.awake, self.lived = (
            Timers(),
            Timers(),
        )  # Timers in `lived` also count skipped time.
        # Tasks that belong to no simulated process.
        self.of_test: WeakSet[asyncio.Task[Any]] = WeakSet()
        # Killed tasks, with the name of their process.
        self.killed: WeakKeyDictionary[asyncio.Task[Any], str] = WeakKeyDictionary()
        self.turns = self.leaps = 0
        # Returns the seconds until the cluster has work.
        self.next_s: Callable[[], float] = lambda: NEVER
        self.is_steady: Callable[[], bool] = lambda: True
        self.on_leap: list[Callable[[float], None]] = []
        self.on_stuck: Callable[[str], None] = lambda why: None
        self._turns_without_time = 0

    def turn(self, ready: deque[asyncio.Handle]) -> None:
        """Adds the due timers to `ready`. If nothing is ready, first advances time to the next
        timer."""
        self.turns += 1
        if ready:
            self._turns_without_time += 1
            if self._turns_without_time > TURNS_MAX:
                self._turns_without_time = 0
                self.on_stuck(BUSY_LOOP_MESSAGE)
        else:
            self._advance_time()
        self.awake.take(self.awake_s + RESOLUTION_S, ready)
        self.lived.take(self.awake_s + self.leapt_s + RESOLUTION_S, ready)

    def _advance_time(self) -> None:
        until_task_timer_s = self.lived.next_s() - self.awake_s - self.leapt_s
        wait_s = min(self.awake.next_s() - self.awake_s, until_task_timer_s)
        if wait_s <= 0:
            return
        self._turns_without_time = 0
        if wait_s >= NEAR_S and self.is_steady() and self._skip_time(until_task_timer_s):
            return
        if wait_s == NEVER:
            self.on_stuck(NOTHING_LEFT)
        else:
            self.awake_s += wait_s

    def _skip_time(self, until_task_timer_s: float) -> bool:
        """Skips time up to the next event. Returns False if that event is too near."""
        skip_s = min(until_task_timer_s, self.next_s())
        if skip_s < LEAP_S_MIN:
            return False
        if skip_s == NEVER:
            self.on_stuck(NOTHING_LEFT)
            return False
        self.leaps += 1
        self.leapt_s += skip_s
        for call in self.on_leap:
            call(skip_s)
        return True


def enter_virtual_time(loop: asyncio.AbstractEventLoop) -> SimulatedLoop:
    """Switches the loop to virtual time. Raises RuntimeError unless it is asyncio's selector
    loop."""
    if type(loop) is not asyncio.SelectorEventLoop:
        raise RuntimeError(
            f"simulated() needs asyncio's own event loop, and this one is a {type(loop).__name__}: "
            "run the test without uvloop, and one simulation at a time"
        )
    untyped_loop: Any = loop
    now_s, earlier_timers = loop.time(), untyped_loop._scheduled
    loop.__class__ = SimulatedLoop
    simulated_loop = cast(SimulatedLoop, loop)
    simulated_loop.clock = VirtualClock(simulated_loop, BEGIN_S)
    simulated_loop.network = Network(simulated_loop)
    for handle in sorted(earlier_timers):
        simulated_loop.clock.awake.add(BEGIN_S + handle.when() - now_s, handle)
    # Debug mode rejects calls from other threads, which here take turns with the loop's thread.
    simulated_loop.before, untyped_loop._scheduled, untyped_loop._debug = (
        (earlier_timers, untyped_loop._debug),
        [],
        False,
    )
    loop.set_task_factory(create_process_task)
    return simulated_loop


def leave_virtual_time(loop: SimulatedLoop) -> None:
    """Returns the loop to real time. Timers of the simulation are cancelled, and older timers keep
    their remaining delay."""
    untyped_loop: Any = loop
    clock, (earlier_timers, untyped_loop._debug) = loop.clock, loop.before
    loop.set_task_factory(None)
    loop.__class__ = asyncio.SelectorEventLoop  # type: ignore[assignment]
    for when, handle in (*clock.awake.pending(), *clock.lived.pending()):
        if handle in earlier_timers:
            handle._when = loop.time() + when - clock.awake_s  # type: ignore[attr-defined]
            heapq.heappush(untyped_loop._scheduled, handle)
        else:
            handle.cancel()


def _note_thread_call(call: Future[Any]) -> None:
    """Does what a worker's hook in `ThreadPoolExecutor` does, which a simulation bypasses."""
    if (get_context := CURRENT.get(None)) is not None:
        get_context()._note_thread_call(call)


def _call_and_end(ended: Future[None], process: Any, call: Callable[[], Any]) -> Any:
    try:
        return call_in_process(process, call)
    finally:
        ended.set_result(None)
