"""Makes durable calls from plain functions, where they block instead of returning awaitables.

Each call runs as a coroutine on the event loop, as it does for an `async def`. The calling thread
waits for it, and meanwhile runs the step's function, as if it had called that directly.
"""

import asyncio
import inspect
import sys
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar, copy_context
from functools import partial, wraps
from queue import Empty, SimpleQueue
from types import FrameType
from typing import Any

from ...clients.current_job import CURRENT
from ...errors import NonRetryable
from .mistakes import mistake
from .step_threads import REINTERRUPT_SECONDS, StepStopped, run_in_thread
from .unawaited_calls import UnawaitedCalls
lazy from ...clients.sync import LoopThread
lazy from ..context import Context
lazy from .interruptible_thread_call import ThreadCall

Order = Callable[[], None]

STOP_SECONDS = 2.0  # for a step of a cancelled job to end by itself
POLL_SECONDS = 1.0  # Python cannot interrupt a blocked thread, so the thread polls.


class WrongCall(NonRetryable, TypeError):
    """A durable call has missing, extra or conflicting arguments."""


_CALLED_DIRECTLY: ContextVar[bool] = ContextVar("quorate_called", default=False)


@contextmanager
def called_directly() -> Iterator[None]:
    """Makes durable calls block even on an event loop, for a plain task that a test calls directly.
    A coroutine that the task returns runs later, and gets awaitables."""
    token = _CALLED_DIRECTLY.set(True)
    try:
        yield
    finally:
        _CALLED_DIRECTLY.reset(token)


def blocks_in_threads[T](kind: type[T]) -> type[T]:
    """Decorates a class so that its public coroutine methods block where no event loop runs. An
    instance must be a context, or hold one as `_calls`."""
    for name, method in list(vars(kind).items()):
        if inspect.iscoroutinefunction(method) and not name.startswith("_"):
            setattr(kind, name, _sync_or_async(method))
    return kind


def _sync_or_async(method: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Any]:
    @wraps(method)
    def call(owner: Any, /, *args: Any, **kwargs: Any) -> Any:
        if asyncio._get_running_loop() is not None and not _CALLED_DIRECTLY.get():
            try:
                coroutine = method(owner, *args, **kwargs)
            except TypeError as error:
                raise _wrong_call(error) from None
            context = getattr(owner, "_calls", owner)
            if context.unawaited is None:
                context.unawaited = UnawaitedCalls()
            context.unawaited.add(coroutine)
            return coroutine
        context = getattr(owner, "_calls", owner)
        return ThreadWait(
            context, partial(_create_coroutine, method, owner, *args, **kwargs)
        ).value()

    return call


def _create_coroutine(
    method: Callable[..., Coroutine[Any, Any, Any]], /, *args: Any, **kwargs: Any
) -> Coroutine[Any, Any, Any]:
    try:
        return method(*args, **kwargs)
    except TypeError as error:
        raise _wrong_call(error) from None


def _wrong_call(error: TypeError) -> WrongCall:
    """Rewords Python's error about arguments, so that it names `ctx` instead of the class
    `DurableMethods`."""
    message = f"ctx.{str(error).partition('.')[2]}"
    advice = ': say how long to wait, as in timeout="2d"' if "'timeout'" in message else ""
    return mistake(WrongCall(message + advice))


class ThreadWait:
    """One durable call from a thread, which blocks until the event loop has carried it out."""

    def __init__(self, context: Context, work: Callable[[], Awaitable[Any]]) -> None:
        thread = threading.current_thread()
        # Whether this is the job's own thread, rather than one that the job has started.
        self.is_own = hasattr(thread, "ended") or thread is threading.main_thread()
        self.thread_id = threading.get_ident()
        self._is_called_directly = _CALLED_DIRECTLY.get()
        self._context = context
        self._work = work
        self._loop = context.event_loop or _background_loop()
        self._work_queue: SimpleQueue[Order | None] = SimpleQueue()
        self._task: asyncio.Task[None] | None = None
        self._outcome: tuple[Any, BaseException | None] | None = None
        self.is_under_way = False  # The loop has begun the call, and has not ended it.
        self._is_running_step = False
        self._is_stopped = False
        self._is_abandoned = False  # The thread has stopped waiting.
        self.handled: BaseException | None = None  # The exception that the thread is handling.
        self.frame: FrameType | None = None  # Where the thread has made the call.

    # -- in the thread ---------------------------------------------------------------------------

    def value(self) -> Any:
        """Blocks and returns the call's result. Raises its error, or ThreadStopped if the job must
        end."""
        from ..attempts.exception_reports import user_traceback
        from .interruptible_thread_call import ThreadStopped

        try:
            self.handled, self.frame = sys.exception(), sys._getframe(1)
            self._loop.call_soon_threadsafe(self._begin, context=copy_context())
            while (work_item := self._next_work_item()) is not None:
                work_item()
        except BaseException as error:
            self._is_abandoned = True
            with suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(self._cancel)
            if isinstance(error, RuntimeError) and self._loop.is_closed():
                raise ThreadStopped from None
            raise
        finally:
            self.handled = self.frame = None
        if self._outcome is None:
            if self._context._cancelled:
                self._context._note_interruption()
            raise ThreadStopped
        value, raised = self._outcome
        self._outcome = None
        if raised is None:
            return value
        try:
            raise raised.with_traceback(user_traceback(raised))
        finally:
            del raised  # its traceback holds this frame

    def _next_work_item(self) -> Order | None:
        while True:
            try:
                return self._work_queue.get(timeout=POLL_SECONDS)
            except Empty:
                if self._loop.is_closed():
                    raise RuntimeError(
                        "the event loop has ended, so this blocking call of a durable function "
                        "cannot finish"
                    ) from None

    def _run_step(self, call: ThreadCall, future: asyncio.Future[Any]) -> None:
        value: Any = None
        error: BaseException | None = None
        try:
            value = call()
        except BaseException as raised:  # Any exception ends the step.
            error = raised
        try:
            self._loop.call_soon_threadsafe(_resolve, future, (value, error))
        finally:
            error = None  # its traceback holds this frame

    # -- on the loop -----------------------------------------------------------------------------

    def _begin(self) -> None:
        _CURRENT_WAIT.set(self)
        _CALLED_DIRECTLY.set(False)
        if CURRENT.get(None) is None:  # A thread that the job started lacks its context variables.
            CURRENT.set(lambda: self._context)
        self._task = self._loop.create_task(self._run())
        self._task.add_done_callback(self._on_done)
        context = self._context
        if context.threads is None:
            context.threads = WaitingThreads()
        context.threads.begin(self, is_over=context.is_stopped)

    async def _run(self) -> None:
        """Runs the call and stores its outcome. It never raises, as a SystemExit would end the
        loop."""
        self.is_under_way = True
        try:
            self._outcome = await self._work(), None
        except asyncio.CancelledError:
            return
        except BaseException as error:
            self._outcome = None, error
        finally:
            self.is_under_way = False

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if self._context.threads is not None:
            self._context.threads.waits.discard(self)
        self._work_queue.put(None)

    def _cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def stop(self) -> None:
        """Stops the call because the job has to end. It is thread-safe."""
        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._stop)

    def _stop(self) -> None:
        """Cancels the call, unless a step is running in the thread. Its result is still saved,
        unless it sees the stop: see `end_step_call`."""
        if self._is_running_step:
            self._is_stopped = True
            if self._context.is_cleaning_up:  # The worker does not interrupt a clean-up.
                self._loop.call_later(STOP_SECONDS, self._cancel)
        else:
            self._cancel()

    async def serve(self, function: Callable[[], Any]) -> Any:
        """Runs the function in the waiting thread and returns its result. If this coroutine is
        cancelled, it interrupts the function and waits for its end."""
        from .interruptible_thread_call import ThreadCall

        future: asyncio.Future[Any] = self._loop.create_future()
        variables = copy_context()
        variables.run(_CALLED_DIRECTLY.set, self._is_called_directly)
        call = ThreadCall(partial(variables.run, function), StepStopped)
        self._is_running_step = True
        self._work_queue.put(partial(self._run_step, call, future))
        try:
            value, error = await asyncio.shield(future)
        except asyncio.CancelledError:  # The step timed out.
            while not future.done() and not self._is_abandoned:
                call.interrupt()
                await asyncio.wait((future,), timeout=REINTERRUPT_SECONDS)
            raise
        finally:
            self._is_running_step = False
            if self._is_stopped:
                self._loop.call_soon(self._cancel)  # after the result has been sent
        if error is None:
            return value
        raise error

    def serves(self, task: asyncio.Task[Any] | None) -> bool:
        return task is self._task and not self._is_abandoned


_CURRENT_WAIT: ContextVar[ThreadWait | None] = ContextVar("quorate_thread_wait", default=None)


class WaitingThreads:
    """The threads of one attempt that wait for durable calls. Use it only on the event loop."""

    def __init__(self) -> None:
        self.waits: set[ThreadWait] = set()
        self.own_call: ThreadCall | None = None  # It runs the job's function.
        self._has_stopped = False

    def begin(self, wait: ThreadWait, *, is_over: bool) -> None:
        self.waits.add(wait)
        if wait.is_own and self.own_call is None:
            from .interruptible_thread_call import RUNNING

            self.own_call = RUNNING.get(wait.thread_id)
        if is_over and not self._has_stopped:
            self.stop()

    def stop(self) -> None:
        """Stops the calls in progress. Calls that the threads make afterwards, to clean up, still
        run."""
        for wait in [*self.waits]:
            self._has_stopped = True
            wait.stop()

    @property
    def has_own(self) -> bool:
        """Whether the job's own thread is in the middle of a call, and is therefore idle."""
        return any(wait.is_own and wait.is_under_way for wait in self.waits)


def current_thread_wait() -> ThreadWait | None:
    """Returns the thread's call that the current task carries out, if any."""
    wait = _CURRENT_WAIT.get()
    return wait if wait is not None and wait.serves(asyncio.current_task()) else None


def finish_from_thread(context: Context, error: BaseException | None) -> None:
    """Runs `Function.finish` for a function in a pool process, which has no event loop of its own.
    Raises the attempt's error if that is not `error`."""
    from .interruptible_thread_call import ThreadStopped

    if context.has_steps and not context.function().status.is_finishing:
        loop = context.event_loop or _background_loop()
        outcome = asyncio.run_coroutine_threadsafe(context.function().finish(error), loop).result()
        if outcome is not None and outcome is not error:
            raise ThreadStopped if isinstance(outcome, asyncio.CancelledError) else outcome


async def run_to_end[T](context: Context, work: Awaitable[T]) -> T:
    """Awaits a function, and then `Function.finish`, where no worker does that."""
    try:
        return await work
    finally:
        error = sys.exception()
        if context.has_steps and not isinstance(error, GeneratorExit):
            outcome = await context.function().finish(error)
            if outcome is not None and outcome is not error:
                raise outcome


def waiting_thread() -> int:
    """Returns the id of the thread that waits for the current call, or 0."""
    wait = _CURRENT_WAIT.get()
    return 0 if wait is None else wait.thread_id


async def in_thread(function: Callable[[], Any]) -> Any:
    """Runs the function in the thread that waits for the current call, or else in a pool thread."""
    wait = _CURRENT_WAIT.get()
    if wait is None or not wait.serves(asyncio.current_task()):
        return await run_in_thread(function)
    return await wait.serve(function)


def _resolve(future: asyncio.Future[Any], outcome: object) -> None:
    if not future.done():
        future.set_result(outcome)


_background_threads: list[LoopThread] = []
_background_lock = threading.Lock()


def _background_loop() -> asyncio.AbstractEventLoop:
    """Returns a background event loop, for calls outside a worker and in pool processes."""
    from ...clients.sync import LoopThread

    with _background_lock:
        if not _background_threads or not _background_threads[0].is_alive:  # also in a forked child
            _background_threads[:] = [LoopThread(_nothing)]
        return _background_threads[0].loop


async def _nothing() -> None:
    return
