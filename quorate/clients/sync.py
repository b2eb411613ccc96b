"""The client for code without an event loop.

A call runs the async client's coroutine in the calling thread, over a blocking socket. Only work
that must go on in the background, such as renewing a lock or reading a stream, starts a thread with
an event loop. Inside a running event loop, use the async client instead.
"""

import asyncio
import atexit
import concurrent.futures
import inspect
import logging
import os
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from contextlib import suppress
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, Literal, Self, overload
lazy from uuid import UUID

from msgspec import UNSET

from ..errors import ClientClosed, ClosedMeanwhile
from ..system.fork_safety import ProcessLock, late_import
from .connection import gevent_threads
from .connection.credential_paths import absolute_path
from .connection.gevent_threads import CrossThreadFuture, gevent_monkey
from .connection.loop_executor import LoopExecutor
from .connection.sync_async_bridge import RUNNER, sleep
from .connection.tls import TlsPath
from .current_job import CURRENT
from .durations import Duration
from .handle import Handle
from .response_types import JobView, Why
from .transport import Consistency
lazy from ..wire.durable import Name
lazy from ..wire.mailboxes import SentMessage
lazy from .client import Client
lazy from .resources.job_output_stream import Stream
lazy from .resources.job_progress_stream import JobEvent
lazy from .resources.workflows import Graph, RerunAnswer, Run, WorkflowView

if TYPE_CHECKING:
    from .sync_types import SyncCalls as _Calls
else:
    _Calls = object

NOTICE_STOP_SECONDS = 0.1
NOTICE_INTERRUPT_SECONDS = 1.0

logger = logging.getLogger("quorate")
_warned: set[str] = set()  # The warning is logged once per process.


class LoopThread:
    """A daemon thread that runs an event loop from its first use until `stop`, or until exit.

    `closing` runs there last, so that a script that closes nothing leaves no connection open."""

    def __init__(self, closing: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._closing = closing
        self._lock = ProcessLock()  # Prevents a call from starting once `stop` has begun.
        self._is_stopped = False
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._ended = CrossThreadFuture[None]()

    @property
    def is_alive(self) -> bool:
        """False after `stop`, and in a forked child, which has the loop but not its thread."""
        return not self._is_stopped and self._pid == os.getpid()

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The thread's event loop, which is started on first use. Raises ClientClosed if the first
        use comes after `stop` or in a forked child."""
        with self._lock():
            if self._loop is None:
                if not self.is_alive:
                    raise ClientClosed
                self._loop = _start_loop(self._ended)
                atexit.register(self._at_exit, _CallOnRelease(self._after_exit_handlers))
            return self._loop

    def _has_ended(self) -> bool:
        """Returns whether the loop can run nothing more. No thread runs during finalization."""
        return sys.is_finalizing() or self._ended.done()

    def submit[T](self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Starts a coroutine on the loop, and returns a future with which to cancel it."""
        if gevent_monkey():
            return gevent_threads.submit(work, self.loop)
        return asyncio.run_coroutine_threadsafe(work, self.loop)

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs any coroutine on the loop and waits for it. An interrupt (Ctrl-C) cancels it.

        Raises ClientClosed after `stop`, and ClosedMeanwhile when that comes while it waits."""
        warn_inside_loop(work)
        with self._lock():
            if not self.is_alive or self._has_ended():
                work.close()
                raise ClientClosed
            context = copy_context()
            context.run(RUNNER.set, None)  # A callback of a blocking call may have come here.
            future = context.run(self.submit, work)
        try:
            return _result_of(future)
        except concurrent.futures.CancelledError:
            raise ClosedMeanwhile from None
        except BaseException:
            future.cancel()
            raise

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs one of the client's coroutines on the loop and waits for it. The subclass
        `BlockingRunner` runs it in the calling thread instead."""
        return self.run(work)

    @staticmethod
    async def pause(seconds: float) -> None:
        """Replaces `asyncio.sleep` in a coroutine that is passed to `call`, which may run it
        without an event loop."""
        await sleep(seconds)

    def stop(self) -> None:
        """Ends the calls under way, then the thread; idempotent."""
        if not self.is_alive:
            return
        with self._lock():
            was_alive, self._is_stopped = self.is_alive, True
        atexit.unregister(self._at_exit)
        if was_alive and self._loop is not None and not self._has_ended():
            _result_of(self.submit(self._shut_down()))
            self._loop.call_soon_threadsafe(self._loop.stop)
            _result_of(self._ended)

    def _at_exit(self, _trigger: object) -> None:
        self.stop()

    def _after_exit_handlers(self) -> None:
        if not self.is_alive or self._has_ended():
            return
        # The connections of exit handlers end with the process, which aiohttp would report.
        self.loop.set_exception_handler(lambda *_: None)
        if gevent_monkey():
            self._ended.set_result(None)
            gevent_threads.park(self.loop)

    async def _shut_down(self) -> None:
        calls = asyncio.all_tasks() - {asyncio.current_task()}
        for call in calls:  # other threads wait for them
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
        await self._closing()


class _CallOnRelease:
    """Calls a function when it is released. `atexit` releases its handlers' arguments after it has
    run all handlers, and does so even for a handler that was registered too late to run."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def __del__(self) -> None:
        self._function()


def _result_of[T](future: concurrent.futures.Future[T]) -> T:
    """Waits for the loop's thread."""
    if isinstance(future, CrossThreadFuture) and gevent_monkey():
        future.wait_in_greenlet()
    while CURRENT.get(None) is not None and not future.done():
        with suppress(TimeoutError):  # A worker can interrupt a job's thread only between waits.
            future.exception(NOTICE_INTERRUPT_SECONDS)
    return future.result()


def _start_loop(ended: concurrent.futures.Future[None]) -> asyncio.AbstractEventLoop:
    """Starts a loop in a thread of the operating system, even under gevent. In a greenlet, the loop
    would count as running in all other greenlets, and Django would refuse their queries."""
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        # Waiting for a green thread would let another one start a second loop meanwhile.
        green_loop = asyncio.new_event_loop()
        sys.modules["eventlet"].spawn_n(_run_loop, green_loop, ended)
        return green_loop
    monkey = gevent_monkey()
    started = monkey.get_original("_thread", "allocate_lock")() if monkey else threading.Lock()
    loop_or_error: list[asyncio.AbstractEventLoop | Exception] = []

    def serve() -> None:
        try:
            loop_or_error.append(loop := asyncio.new_event_loop())
        except Exception as error:  # For example, the process has no file descriptors left.
            loop_or_error.append(error)
            return
        finally:
            started.release()
        _run_loop(loop, ended, has_hub=bool(monkey))

    started.acquire()
    if monkey:
        monkey.get_original("_thread", "start_new_thread")(serve, ())
    else:
        threading.Thread(target=serve, name="quorate-sync", daemon=True).start()
    started.acquire()
    if isinstance(loop_or_error[0], Exception):
        raise loop_or_error[0]
    return loop_or_error[0]


def _run_loop(
    loop: asyncio.AbstractEventLoop,
    ended: concurrent.futures.Future[None],
    *,
    has_hub: bool = False,
) -> None:
    try:
        loop.set_default_executor(LoopExecutor())
        loop.run_forever()
        loop.close()
        if has_hub:
            gevent_threads.close_hub()
    finally:
        ended.set_result(None)


class BlockingRunner(LoopThread):
    """Runs the coroutines of one client for blocking code."""

    def __init__(self, client: Client) -> None:
        super().__init__(client.close)
        self._client = client
        self._in_children: dict[int, BlockingRunner] = {}

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs `work` on the loop. A handle that a forked child has inherited gets a new loop."""
        if self._is_stopped or self._pid == os.getpid():
            return super().run(work)
        return self._in_children.setdefault(os.getpid(), BlockingRunner(self._client)).run(work)

    def _at_exit(self, _trigger: object) -> None:
        """Closes the loop's connections, but stays usable for exit handlers that run later."""
        if self.is_alive and not self._ended.done():
            self.run(self._client.transport.close_loop_connections())

    def call[T](self, work: Coroutine[Any, Any, T], *, may_block_loop: bool = False) -> T:
        """Runs `work` in the calling thread. It must follow the rule of
        `connection.sync_async_bridge`, as all methods of the client do; `run` takes any
        coroutine. `may_block_loop` is for callers whose users have no async alternative."""
        if not may_block_loop:
            warn_inside_loop(work)
        if self._is_stopped:
            work.close()
            raise ClientClosed
        token = RUNNER.set(self)
        try:
            work.send(None)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        finally:
            RUNNER.reset(token)
        return self.run(work)  # It has awaited `on_loop()`, and a task resumes it from there.

    def sleep(self, seconds: float) -> None:
        """Blocks for `seconds`. Raises ClosedMeanwhile soon after another thread calls `stop`."""
        while not self._is_stopped:
            if seconds <= 0:
                return
            time.sleep(min(seconds, NOTICE_STOP_SECONDS))
            seconds -= NOTICE_STOP_SECONDS
        raise ClosedMeanwhile

    def stop(self) -> None:
        """Ends the calls in progress and closes the connections; idempotent."""
        super().stop()
        self._is_stopped = True
        self._client.transport.close_sockets()


class _OwnedClient:
    """Holds the async client that a `SyncClient` owns, and the `BlockingRunner` for its coroutines.
    Each process has its own. They are found by process id, because uWSGI runs no fork hooks."""

    def __init__(self, make: Callable[[], Client]) -> None:
        self._make = make
        self._by_process: dict[int, BlockingRunner] = {os.getpid(): BlockingRunner(make())}

    @property
    def client(self) -> Client:
        return self.thread._client

    @property
    def thread(self) -> BlockingRunner:
        pid = os.getpid()
        return self._by_process.get(pid) or self._by_process.setdefault(
            pid, BlockingRunner(self._make())
        )


class _BorrowedClient:
    """Gives a blocking proxy access to an application's client and `BlockingRunner`. It looks them
    up at each use, because the application may replace them."""

    def __init__(self, parts: Callable[[], tuple[Client, LoopThread]]) -> None:
        self._parts = parts

    @property
    def client(self) -> Client:
        return self._parts()[0]

    @property
    def thread(self) -> LoopThread:
        return self._parts()[1]


class _SyncView:
    """A proxy that makes the coroutine methods of an object and its sub-resources blocking."""

    def __init__(self, holder: _OwnedClient | _BorrowedClient, *path: str) -> None:
        self._own = holder
        self._path = path  # from the client to the object

    def _target(self) -> Any:
        target: Any = self._own.client
        for name in self._path:
            target = getattr(target, name)
        return target

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            if name.startswith("__"):  # copy and pickle look these up before `__init__` has run.
                raise AttributeError(name)
            value = getattr(self._target(), name)
            if inspect.iscoroutinefunction(value):
                return self._blocking(name, value)
            if inspect.isasyncgenfunction(value):
                return self._iterating(name)
            if type(value).__module__.startswith("quorate.") and not callable(value):
                return _SyncView(self._own, *self._path, name)
            return value

    def _blocking(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            thread = self._own.thread
            return _wrap(thread.call(getattr(self._target(), name)(*args, **kwargs)), thread)

        call.__name__, call.__doc__ = name, method.__doc__
        return call

    def _iterating(self, name: str) -> Callable[..., Iterator[Any]]:
        def iterate(*args: Any, **kwargs: Any) -> Iterator[Any]:
            source = getattr(self._target(), name)(*args, **kwargs)
            thread = self._own.thread
            # Pages are separate requests. Any other iterator holds a stream open on the loop.
            for item in _iterate_blocking(source, thread.call if name == "iterate" else thread.run):
                yield _wrap(item, thread)

        return iterate


def _iterate_blocking[T](source: AsyncIterator[T], run: Callable[[Any], T]) -> Iterator[T]:
    sentinel: Any = object()

    async def next_item() -> T:
        return await anext(source, sentinel)

    while (item := run(next_item())) is not sentinel:
        yield item


class SyncHandle[R]:
    """`Handle` with blocking methods."""

    __slots__ = ("_handle", "_thread")

    def __init__(self, handle: Handle[R], thread: LoopThread) -> None:
        self._handle = handle
        self._thread = thread

    @property
    def id(self) -> str:
        """The id of the job."""
        return self._handle.id

    @property
    def is_new(self) -> bool | None:
        """Whether the submission created the job; see `Handle`."""
        return self._handle.is_new

    def __repr__(self) -> str:
        return repr(self._handle)

    def job(self, *, consistency: Consistency | None = None) -> JobView:
        """Fetches the job's current state."""
        return self._thread.call(self._handle.job(consistency=consistency))

    def public_id(self) -> str:
        """Fetches the job's public id; see `Handle.public_id`."""
        return self._thread.call(self._handle.public_id())

    def status(self, *, consistency: Consistency | None = None) -> str:
        """Returns the status: pending, running, completed, failed, cancelled or skipped."""
        return self._thread.call(self._handle.status(consistency=consistency))

    def why(self) -> Why:
        """Explains why the job has not started, or why it started when it did."""
        return self._thread.call(self._handle.why())

    def events(self) -> Iterator[JobEvent]:
        """Yields status changes, progress and log lines live, until the job ends."""
        return _iterate_blocking(self._handle.events(), self._thread.run)

    def stream(
        self,
        *,
        step: Name | None = None,
        only_new: bool = False,
        after: str | None = None,
        until: Name | None = None,
    ) -> SyncStream[R]:
        """Streams the values that the job passes to `ctx.send`; see `Handle.stream`."""
        stream = self._handle.stream(step=step, only_new=only_new, after=after, until=until)
        return SyncStream(stream, self._thread)

    def send(
        self, payload: Any = None, *, topic: str = "default", idempotency_key: str | None = None
    ) -> SentMessage:
        """Stores a message in the job's mailbox; see `Handle.send`."""
        return self._thread.call(
            self._handle.send(payload, topic=topic, idempotency_key=idempotency_key)
        )

    @overload
    def request[T](
        self,
        payload: Any = None,
        *,
        returns: type[T],
        topic: str = "default",
        timeout: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> T: ...
    @overload
    def request(
        self,
        payload: Any = None,
        *,
        returns: Any = Any,
        topic: str = "default",
        timeout: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> Any: ...
    def request(
        self,
        payload: Any = None,
        *,
        returns: Any = Any,
        topic: str = "default",
        timeout: Duration | None = None,
        idempotency_key: str | None = None,
    ) -> Any:
        """Sends a message and returns the function's reply; see `Handle.request`."""
        return self._thread.call(
            self._handle.request(
                payload,
                returns=returns,
                topic=topic,
                timeout=timeout,
                idempotency_key=idempotency_key,
            )
        )

    @overload
    def state[T](self, name: str, returns: type[T], *, wait: Duration | None = 0) -> T | None: ...
    @overload
    def state(self, name: str, returns: Any = Any, *, wait: Duration | None = 0) -> Any: ...
    def state(self, name: str, returns: Any = Any, *, wait: Duration | None = 0) -> Any:
        """Returns the latest value that the function has published; see `Handle.state`."""
        return self._thread.call(self._handle.state(name, returns, wait=wait))

    def cancel(self, *, clean_up: bool = True) -> JobView:
        """Cancels the job; see `Handle.cancel`. Raises Conflict if it has finished."""
        return self._thread.call(self._handle.cancel(clean_up=clean_up))

    def wait(self, timeout: Duration | None = None) -> JobView:
        """Waits until the job has finished and returns it. Raises ResultTimeout after `timeout`."""
        return self._thread.call(self._handle.wait(timeout))

    def result(self, timeout: Duration | None = None) -> R:
        """Waits for the job and returns its task's return value. Raises as `Handle.result` does."""
        return self._thread.call(self._handle.result(timeout))


class SyncStream[R]:
    """A blocking iterator over the values that a job streams; see `Handle.stream`."""

    def __init__(self, stream: Stream[R], thread: LoopThread) -> None:
        self._stream = stream
        self._thread = thread

    def __iter__(self) -> Iterator[Any]:
        return _iterate_blocking(aiter(self._stream), self._thread.run)

    @property
    def step(self) -> Any:
        """The name of the step or call that sent the last piece, or None outside of steps."""
        return self._stream.step

    @property
    def position(self) -> str | None:
        """The position of the last piece, `Restart` or `Gap`, for `job.stream(after=...)`. It is
        a short text that fits into a URL or an event's id, or None at the start."""
        return self._stream.position

    @property
    def result(self) -> R:
        """Returns the task's result. The stream must have ended."""
        return self._stream.result


class SyncRun:
    """`Run`, a submitted workflow, with blocking methods."""

    __slots__ = ("_run", "_thread", "id")

    def __init__(self, run: Run, thread: LoopThread) -> None:
        self.id = run.id
        self._run = run
        self._thread = thread

    def __repr__(self) -> str:
        return repr(self._run)

    def view(self) -> WorkflowView:
        """Fetches the workflow's current state."""
        return self._thread.call(self._run.view())

    def cancel(self) -> WorkflowView:
        """Cancels the workflow and compensates its completed steps; see `Run.cancel`."""
        return self._thread.call(self._run.cancel())

    def retry(
        self,
        *,
        failed_only: bool = True,
        keep_items: bool = False,
        dry_run: bool = False,
        confirm: str | None = None,
    ) -> WorkflowView:
        """Reruns the workflow's incomplete steps, or all steps; see `Run.retry`."""
        return self._thread.call(
            self._run.retry(
                failed_only=failed_only, keep_items=keep_items, dry_run=dry_run, confirm=confirm
            )
        )

    def rerun(
        self,
        *steps: str,
        downstream: bool = True,
        only_failed: bool = False,
        ignore_missing: bool = False,
        dry_run: bool = False,
        graph: Graph = "original",
        confirm: str | None = None,
    ) -> RerunAnswer:
        """Clears steps and everything downstream so that they run again; see `Workflows.rerun`."""
        return self._thread.call(
            self._run.rerun(
                *steps,
                downstream=downstream,
                only_failed=only_failed,
                ignore_missing=ignore_missing,
                graph=graph,
                dry_run=dry_run,
                confirm=confirm,
            )
        )

    def mark(
        self,
        step: str,
        status: Literal["completed", "skipped"] = "completed",
        *,
        output: Any = UNSET,
        allow_partial: bool = False,
    ) -> WorkflowView:
        """Ends a step as completed or skipped without running it; see `Workflows.mark`."""
        return self._thread.call(
            self._run.mark(step, status, output=output, allow_partial=allow_partial)
        )

    def wait(self, timeout: Duration | None = None) -> WorkflowView:
        """Waits until the workflow has finished and returns it; see `Run.wait`."""
        return self._thread.call(self._run.wait(timeout))

    def result(self, timeout: Duration | None = None) -> Any:
        """Waits for the workflow and returns its last step's result; see `Run.result`."""
        return self._thread.call(self._run.result(timeout))


def _wrap(value: Any, thread: LoopThread) -> Any:
    """Replaces handles and runs in a result with their blocking versions."""
    from .resources.workflows import Run  # The client has already imported this module.

    if isinstance(value, Handle):
        return SyncHandle(value, thread)
    if isinstance(value, Run):
        return SyncRun(value, thread)
    if isinstance(value, list):
        return [_wrap(item, thread) for item in value]
    return value


class SyncClient(_SyncView, _Calls):
    """`Client` with blocking methods: `client.jobs.get(id)`, `client.submit(name).result()`.

    It takes the same arguments as `Client`. One instance is enough for a whole program, because it
    is safe across threads and forks. It opens no connection before its first call.
    """

    def __init__(
        self,
        nodes: str | Sequence[str] | None = None,
        *,
        retry_seconds: float | None = None,
        consistency: Consistency | None = None,
        follow_members: bool = True,
        key: str | None = None,
        large_outputs: str | None = None,
        tls_ca: TlsPath = None,
        tls_cert: TlsPath = None,
        tls_key: TlsPath = None,
    ) -> None:
        with late_import():
            from .client import Client

        tls_ca, tls_cert, tls_key = map(absolute_path, (tls_ca, tls_cert, tls_key))
        super().__init__(
            _OwnedClient(
                lambda: Client(
                    nodes,
                    retry_seconds=retry_seconds,
                    consistency=consistency,
                    follow_members=follow_members,
                    key=key,
                    large_outputs=large_outputs,
                    tls_ca=tls_ca,
                    tls_cert=tls_cert,
                    tls_key=tls_key,
                )
            )
        )

    def handle(
        self, job_id: str | None = None, *, public_id: str | UUID | None = None
    ) -> SyncHandle[Any]:
        """Returns a handle for an existing job; see `Client.handle`."""
        return SyncHandle(self._own.client.handle(job_id, public_id=public_id), self._own.thread)

    def in_cell(self, name: str, nodes: Sequence[str] = ()) -> SyncClient:
        """Returns a client whose requests go to the cell `name`; see `Client.in_cell`. Closing
        either client closes both."""
        own = self._own
        view = SyncClient.__new__(type(self))
        borrowed = _BorrowedClient(lambda: (own.client.in_cell(name, nodes), own.thread))
        _SyncView.__init__(view, borrowed)
        return view

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *reason: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections; idempotent."""
        self._own.thread.stop()


class ApplicationClient(SyncClient):
    """The blocking form of an application's client. The application owns the connections."""

    def __init__(self, parts: Callable[[], tuple[Client, LoopThread]]) -> None:
        _SyncView.__init__(self, _BorrowedClient(parts))

    def close(self) -> None:
        """Does nothing, because other threads share the connections. `app.close()` closes them."""


def warn_inside_loop(work: Coroutine[Any, Any, object]) -> None:
    """Logs a warning if the caller is about to block a running event loop to wait for `work`."""
    if _warned or asyncio._get_running_loop() is None:
        return
    name, file, line = _caller()
    if name in ("call", "run"):  # These only pass the coroutine of the user's method on.
        name = getattr(work, "__name__", "_")
    _warned.add(file)
    logger.warning(
        "%s blocks the event loop until the cluster responds (%s, line %d). In an "
        "`async def`, write `await task.submit(...)` and `await job.result()`, or call "
        "it through `await asyncio.to_thread(...)`",
        "this call" if name.startswith("_") or name == "iterate" else f"{name}()",
        file,
        line,
    )


def _caller() -> tuple[str, str, int]:
    """Returns the function that code outside `quorate` has called, and the call's file and line."""
    frame = called = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("quorate."):
        called = frame
        frame = frame.f_back
    return called.f_code.co_name, frame.f_code.co_filename, frame.f_lineno
