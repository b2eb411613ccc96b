"""Gives the event loop that runs already, that of a test, virtual time and a network in memory.

Time passes in two ways. While anything happens it jumps from timer to timer. While nothing does it
leaps: tests and tasks live through the hours, and what keeps a cluster together (heartbeats, polls,
long requests) stands still, for it would only say once more that all is well. So a quiet year costs
nothing.
"""

from __future__ import annotations

import asyncio
import contextvars
import heapq
import itertools
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakKeyDictionary, WeakSet

from .network import Network
from .processes import LIVES, PROCESS, call_as, inherited, own_task

if TYPE_CHECKING:
    from .stepped_threads import SteppedThreads

NEAR_S = 0.02  # no leap passes over a timer so near, as an answer may hang on it
LEAP_S_MIN = 0.05
TURNS_MAX = 300_000
NEVER = float("inf")
NOTHING_LEFT = "nothing is left that could ever happen"
TURNS = "everything turns without time passing, as in a loop of sleep(0)"
BEGIN_S = 1000.0  # the same in each run, as sums of floats depend on it
RESOLUTION_S = 1e-6  # sums of floats are less exact after a thousand years
TIMERS_MAX = 1000  # before those that were cancelled are thrown away


class SimulatedLoop(asyncio.SelectorEventLoop):
    """Only `begin` makes one, of a loop of asyncio's own."""

    clock: Passing
    network: Network
    threads: SteppedThreads  # of `asyncio.to_thread`
    before: tuple[list[asyncio.TimerHandle], bool]  # timers, and whether it debugged
    _ready: deque[asyncio.Handle]

    def _run_once(self) -> None:
        """A turn. asyncio's own asks the system for events each time, and there are none."""
        ready = self._ready
        self.clock.turn(ready)
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                handle._run()

    def time(self) -> float:
        clock = self.clock
        return clock.awake_s + clock.leapt_s if LIVES.get() else clock.awake_s

    def call_soon(  # type: ignore[override]
        self, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.Handle:
        context = contextvars.copy_context() if context is None else inherited(context, callback)
        handle = asyncio.Handle(callback, args, self, context)
        process = context.get(PROCESS)
        if process is not None and process.is_dead:
            handle.cancel()
        else:
            self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]  # nobody sleeps who must be woken

    def call_at(  # type: ignore[override]
        self, when: float, callback: Any, *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, inherited(context))
        if (process := PROCESS.get()) is not None and process.is_dead:
            handle.cancel()
            return handle
        clock = self.clock
        if not LIVES.get():
            clock.awake.add(when, handle)
        elif _is_of_request(callback):
            clock.awake.add(when - clock.leapt_s, handle)
        else:
            clock.lived.add(when, handle)
        return handle

    def handles(self) -> list[asyncio.Handle]:
        """All that is to be called."""
        timers = (*self.clock.awake.left(), *self.clock.lived.left())
        return [*self._ready, *(handle for _, handle in timers)]

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """They leave when their time comes."""

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Callable[..., Any], *args: Any
    ) -> Any:
        """Nodes and workers do it at once, as no time passes meanwhile. Functions of tests and
        tasks may sleep."""
        if LIVES.get():
            call = partial(func, *args)
            if isinstance(executor, ThreadPoolExecutor):
                return asyncio.wrap_future(executor.submit(call), loop=self)
            return self.threads.run(partial(call_as, PROCESS.get(), call))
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
        raise RuntimeError(
            "a simulation starts no processes: give the code that does so a stand-in"
        )

    subprocess_shell = subprocess_exec


def _is_of_request(callback: Any) -> bool:
    owner = getattr(callback, "__self__", callback)
    return str(getattr(owner, "__module__", "")).startswith("aiohttp")


class Timers:
    """Those of one kind of time, in the order in which they are due."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._numbers = itertools.count()
        self._size_max = TIMERS_MAX

    def add(self, when: float, handle: asyncio.TimerHandle) -> None:
        heapq.heappush(self._heap, (when, next(self._numbers), handle))
        if len(self._heap) > self._size_max:  # most are of answers that came
            self._heap = [each for each in self._heap if not each[2]._cancelled]
            heapq.heapify(self._heap)
            self._size_max = max(TIMERS_MAX, 2 * len(self._heap))

    def next_s(self) -> float:
        """When the first is due."""
        heap = self._heap
        while heap and heap[0][2]._cancelled:
            heapq.heappop(heap)
        return heap[0][0] if heap else NEVER

    def take(self, until_s: float, ready: deque[asyncio.Handle]) -> None:
        heap = self._heap
        while heap and heap[0][0] <= until_s:
            ready.append(heapq.heappop(heap)[2])

    def left(self) -> list[tuple[float, asyncio.TimerHandle]]:
        return [(when, each) for when, _, each in sorted(self._heap) if not each._cancelled]


class Passing:
    """How time passes while the loop has nothing to do."""

    def __init__(self, loop: SimulatedLoop, awake_s: float) -> None:
        self.awake_s = awake_s
        self.leapt_s = 0.0
        self.awake, self.lived = (
            Timers(),
            Timers(),
        )  # the latter of code that lives through all time
        self.of_test: WeakSet[asyncio.Task[Any]] = WeakSet()  # tasks of no simulated process
        self.killed: WeakKeyDictionary[asyncio.Task[Any], str] = WeakKeyDictionary()  # with whom
        self.turns = self.leaps = 0
        self.next_s: Callable[[], float] = lambda: NEVER  # until the cluster has something to do
        self.is_steady: Callable[[], bool] = lambda: True
        self.on_leap: list[Callable[[float], None]] = []
        self.on_stuck: Callable[[str], None] = lambda why: None
        self._still = 0

    def turn(self, ready: deque[asyncio.Handle]) -> None:
        """Adds what is due; if nothing is, time passes until something is."""
        self.turns += 1
        if ready:
            self._still += 1
            if self._still > TURNS_MAX:
                self._still = 0
                self.on_stuck(TURNS)
        else:
            self._pass()
        self.awake.take(self.awake_s + RESOLUTION_S, ready)
        self.lived.take(self.awake_s + self.leapt_s + RESOLUTION_S, ready)

    def _pass(self) -> None:
        lived_s = self.lived.next_s() - self.awake_s - self.leapt_s
        wait_s = min(self.awake.next_s() - self.awake_s, lived_s)
        if wait_s <= 0:
            return
        self._still = 0
        if wait_s >= NEAR_S and self.is_steady() and self._leap(lived_s):
            return
        if wait_s == NEVER:
            self.on_stuck(NOTHING_LEFT)
        else:
            self.awake_s += wait_s

    def _leap(self, lived_s: float) -> bool:
        """To whatever comes next; False if that is now."""
        ahead_s = min(lived_s, self.next_s())
        if ahead_s < LEAP_S_MIN:
            return False
        if ahead_s == NEVER:
            self.on_stuck(NOTHING_LEFT)
            return False
        self.leaps += 1
        self.leapt_s += ahead_s
        for call in self.on_leap:
            call(ahead_s)
        return True


def begin(loop: asyncio.AbstractEventLoop) -> SimulatedLoop:
    """From now on this loop's time is virtual. Raises RuntimeError for another kind of loop."""
    if type(loop) is not asyncio.SelectorEventLoop:
        raise RuntimeError(
            f"simulated() needs asyncio's own event loop, and this one is a {type(loop).__name__}: "
            "run the test without uvloop, and one simulation at a time"
        )
    known: Any = loop
    now_s, older = loop.time(), known._scheduled
    loop.__class__ = SimulatedLoop
    changed = cast(SimulatedLoop, loop)
    changed.clock = Passing(changed, BEGIN_S)
    changed.network = Network(changed)
    for handle in sorted(older):
        changed.clock.awake.add(BEGIN_S + handle.when() - now_s, handle)
    # Debugging refuses calls of other threads, which here take turns with this one.
    changed.before, known._scheduled, known._debug = (older, known._debug), [], False
    loop.set_task_factory(own_task)  # type: ignore[arg-type]
    return changed


def end(loop: SimulatedLoop) -> None:
    """Real time again. Timers of the simulation never fire; others keep their distance."""
    known: Any = loop
    clock, (older, known._debug) = loop.clock, loop.before
    loop.set_task_factory(None)
    loop.__class__ = asyncio.SelectorEventLoop  # type: ignore[assignment]
    for when, handle in (*clock.awake.left(), *clock.lived.left()):
        if handle in older:
            handle._when = loop.time() + when - clock.awake_s  # type: ignore[attr-defined]
            heapq.heappush(known._scheduled, handle)
        else:
            handle.cancel()
