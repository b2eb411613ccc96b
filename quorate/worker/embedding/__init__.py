"""Runs a node inside your own service: `async with quorate.embedded(app): ...`.

`Embedded` starts a supervisor, points the application at the node and starts a worker. It stops
them in reverse order. Of the processes that share a data folder, only one hosts the node at a time
(see supervisor.py).
"""

import asyncio
import concurrent.futures.thread
import contextlib
import logging
import os
import threading
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any, Literal, Self

from ...clients.connection.gevent_threads import gevent_monkey
from ...clients.durations import Duration
from ...clients.sync import LoopThread
from ...errors import AccessDenied, QuorateError, WorkerRefused
from ...system.fork_safety import ProcessLock
from .. import DEFAULT_GRACE_SECONDS, ResultsUndelivered, Worker
from .data_folder import DataFolder, Status
from .health import certificate_failure
from .supervisor import Supervisor
lazy from ...application.app import Scheduler
lazy from ...clients.client import Client
lazy from ...node import Node, Settings

log = logging.getLogger("quorate.embedded")

CERTIFICATE_CHECK_SECONDS = 5.0
KEY_CHECK_SECONDS = 0.5
KEY_RETRY_SECONDS = 30.0  # for an unchanged key; each try runs the worker's hooks
WORKER_WAIT_SECONDS = 5.0  # how long a worker that waits for a leader may hold up the service
WORKER_CHECK_SECONDS = 0.01
REFUSAL_ADVICE = (
    "To change the embedded cluster, enter `embedded` with worker=False, and use the application's "
    'client there. For example, `quorate apps delete NAME` is `app.client_sync.apps.delete("NAME")`'
)


class Embedded:
    """An embedded node, or a connection to that of another process, with an optional worker.

    Attributes:
        url: The URL of the node's API.
        failure: Why the node or this process's worker does not work, or None. All processes that
            share the node report its failure, until it works again.
        app: The application that uses the node.
        node: The node, or None while another process hosts it.
        worker: This process's worker, or None.
    """

    def __init__(
        self,
        app: Scheduler,
        given: dict[str, Any],
        work: dict[str, Any] | None,
        *,
        thread: bool | Literal["node"],
    ) -> None:
        self.app = app
        self.url = ""
        self.node: Node | None = None
        self.worker: Worker | None = None
        self.failure: str | None = None
        self._node_settings = given
        self._worker_options = work
        self._wants_node_thread = thread == "node"
        self._wants_thread = bool(thread) and not self._wants_node_thread
        self._thread: LoopThread | None = None
        self._parts = contextlib.AsyncExitStack()
        self._worker_task: asyncio.Task[None] | None = None
        self._worker_error: Exception | None = None  # why the worker has stopped for good
        self._failures: dict[str, str | None] = {}  # The current failure of each part.
        self._failures_lock = ProcessLock()  # The node may have its own thread.
        self._replaced_clients: list[Client] = []
        self._end_future: concurrent.futures.Future[str | None] = concurrent.futures.Future()

    # -- for hosts with an event loop ------------------------------------------------------------

    async def __aenter__(self) -> Self:
        if self._wants_thread:
            await asyncio.to_thread(self.start)
        else:
            await self._open()
        return self

    async def __aexit__(self, *reason: object) -> None:
        if self._thread is not None:
            await asyncio.to_thread(self.stop)
        else:
            await self._close()

    async def ended(self) -> str | None:
        """Waits, on any event loop, until the node or the worker has stopped. Returns the reason
        for a failure, or None after a requested stop. After a recovery, it waits again."""
        return await asyncio.shield(asyncio.wrap_future(self._end_future))

    async def ready(self, timeout: Duration = 30.0) -> None:
        """Waits until the node accepts jobs, or raises a TimeoutError that says what is missing.

        This is optional, because clients and workers retry by themselves.
        """
        from ...clients.client import Client
        from ...clients.durations import to_seconds

        seconds = to_seconds(timeout)
        tls = self.app.client.transport.credentials.tls.options()
        async with Client(
            self.url, retry_seconds=seconds, follow_members=False, key=self.app.key, **tls
        ) as client:
            try:
                await client.transport.request("GET", "/readyz")
            except QuorateError as error:
                raise TimeoutError(
                    f"the embedded node is not ready after {seconds:g} s: {error}"
                ) from error

    # -- for hosts without one -------------------------------------------------------------------

    def start(self) -> Self:
        """Starts everything on a background thread, which runs until `stop` or the program's
        exit."""
        if gevent_monkey() and self._worker_options is not None:
            self._wants_node_thread = True  # Tasks are greenlets, and could block a shared thread.
            log.warning(
                "under gevent, the tasks of an embedded worker cannot start processes or use "
                "Django's ORM: for such tasks, pass worker=False and run `quorate worker`"
            )
        thread = LoopThread(_nothing)
        try:
            thread.run(self._open())
        except BaseException:
            thread.stop()
            raise
        self._thread = thread
        _running.add(self)
        return self

    def stop(self) -> None:
        """Stops everything and waits for that. It is idempotent, and does nothing in a forked
        child."""
        _running.discard(self)
        thread, self._thread = self._thread, None
        if thread is not None and thread.is_alive:
            thread.run(self._close())
            thread.stop()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *reason: object) -> None:
        self.stop()

    # -- lifecycle -------------------------------------------------------------------------------

    async def _open(self) -> None:
        """Starts or joins the node, and starts the worker. Raises NodeStartError,
        SettingsError, or the error with which the worker has failed to start."""
        self._end_future = concurrent.futures.Future()
        self._failures = {"node": None, "certificate": None, "worker": None}
        self.failure = None
        changed = asyncio.Event()
        async with contextlib.AsyncExitStack() as parts:
            supervisor = await self._start_supervisor(parts, changed)
            parts.push_async_callback(self._close_clients)
            self._point_app_at(supervisor.status)
            parts.push_async_callback(self._stop_worker)
            self._start_worker()
            parts.push_async_callback(
                _cancel, asyncio.create_task(self._follow(supervisor, changed))
            )
            await self._require_started_worker()
            self._parts = parts.pop_all()

    async def _close(self) -> None:
        """Stops all parts, even after an error, and releases the lock for the next process."""
        await self._parts.aclose()
        self._end(None)

    async def _start_supervisor(
        self, parts: contextlib.AsyncExitStack, changed: asyncio.Event
    ) -> Supervisor:
        loop = asyncio.get_running_loop()

        def on_change() -> None:
            self.node = supervisor.node
            self._report("node", supervisor.status.failure)
            if not loop.is_closed():
                loop.call_soon_threadsafe(changed.set)

        supervisor = Supervisor(DataFolder(self._node_settings), on_change, self._end)
        thread = None
        if self._wants_node_thread:
            thread = LoopThread(_nothing)
            parts.callback(thread.stop)
        parts.push_async_callback(lambda: _run_on(thread, supervisor.stop()))
        await _run_on(thread, supervisor.start())
        return supervisor

    # -- addresses -------------------------------------------------------------------------------

    async def _follow(self, supervisor: Supervisor, changed: asyncio.Event) -> None:
        """Gives the application and the worker the current addresses of the node and its peers."""
        while True:
            changed.clear()
            status = supervisor.status
            try:
                if status.url != self.url:
                    self._point_app_at(status)
                    await self._stop_worker()
                    self._start_worker()
                self._add_fallbacks(status.fallback_urls)
                await self._check_certificate(status)
            except ValueError as error:  # The node's authority cannot be loaded.
                self._report("certificate", str(error))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CERTIFICATE_CHECK_SECONDS if status.https else None):
                    await changed.wait()

    def _point_app_at(self, status: Status) -> None:
        replaced = self.app.client
        if not replaced.transport.credentials.tls.ca:
            self.app._tls_ca = status.tls_ca
        self.app.use_nodes([status.url, *status.fallback_urls])
        self._replaced_clients.append(replaced)
        self.url = status.url

    def _add_fallbacks(self, urls: list[str]) -> None:
        """Extends the lists in place, because new clients would end the calls in progress."""
        new_urls = [url for url in urls if url not in self.app.nodes]
        node_lists = [self.app.nodes, self.app.client.transport.nodes]
        if (blocking := self.app._sync) is not None:
            node_lists.append(blocking[0].transport.nodes)
        if self.worker is not None:
            node_lists += [self.worker.nodes, *(each.nodes for each in self.worker._transports)]
        for nodes in node_lists:
            nodes += [url for url in new_urls if url not in nodes]

    async def _close_clients(self) -> None:
        """Closes the clients first, because the node would wait for their open requests."""
        await self.app.close()
        for client in self._replaced_clients:
            await client.close()
        self._replaced_clients.clear()

    # -- health ----------------------------------------------------------------------------------

    async def _check_certificate(self, status: Status) -> None:
        tls = self.app.client.transport.credentials.tls
        with contextlib.suppress(OSError):  # The supervisor reports a node that is down.
            failure = await certificate_failure(status.url, tls.context()) if status.https else None
            self._report("certificate", failure)

    def _report(self, part: str, failure: str | None) -> None:
        """Records the failure of a part, or with None its recovery."""
        with self._failures_lock():
            if failure == self._failures[part]:
                return
            self._failures[part] = failure
            self.failure = next(filter(None, self._failures.values()), None)
            if self.failure is None and self._end_future.done():
                self._end_future = concurrent.futures.Future()
        if failure is None:
            log.warning("Quorate's %s works again", part)
        else:
            log.error("%s", failure)

    def _end(self, reason: str | None) -> None:
        with self._failures_lock():
            if not self._end_future.done():
                self._end_future.set_result(reason)

    # -- the worker ------------------------------------------------------------------------------

    def _start_worker(self) -> None:
        if self._worker_options is not None:
            self.worker = self._new_worker()
            self._worker_error = None
            self._report("worker", None)
            self._worker_task = asyncio.get_running_loop().create_task(
                self._run_worker(self.worker)
            )

    async def _require_started_worker(self) -> None:
        """Raises the error of a worker that cannot start. The wait for the cluster is bounded,
        because it may get its leader only after the other services have started."""
        for _ in range(round(WORKER_WAIT_SECONDS / WORKER_CHECK_SECONDS)):
            if self.worker is None or self.worker.registered.is_set() or self.failure is not None:
                break
            await asyncio.sleep(WORKER_CHECK_SECONDS)
        if self.worker is not None and self._worker_task is not None and self.failure is None:
            await self.worker._wait_for_definitions(self._worker_task)  # Start hooks may be slow.
        error = self._worker_error
        if isinstance(error, WorkerRefused):
            raise WorkerRefused(f"{error}. {REFUSAL_ADVICE}", code=error.code) from error
        if error is not None:
            raise error

    def _new_worker(self) -> Worker:
        assert self._worker_options is not None
        worker = Worker(self.app, **self._worker_options)
        worker._on_key_checked = lambda refusal: self._report("worker", refusal)
        return worker

    async def _run_with_retries(self, worker: Worker) -> None:
        """Replaces a worker whose key is refused at its start, because that worker could not
        declare the application's tasks and schedules either."""
        while True:
            key = worker._credentials.key()
            try:
                return await worker.run()
            except WorkerRefused as error:
                if error.code != "unauthorized" and not isinstance(error.__cause__, AccessDenied):
                    raise
                self._worker_failed(error)
            await _wait_for_another_key(worker, key)
            if worker._stop.is_set():
                return None
            worker = self.worker = self._new_worker()

    async def _run_worker(self, worker: Worker) -> None:
        try:
            await self._run_with_retries(worker)
        except ResultsUndelivered as undelivered:  # the whole service may be stopping
            log.warning("%s", undelivered)
        except Exception as error:
            self._worker_error = error
            self._worker_failed(error)

    def _worker_failed(self, error: Exception) -> None:
        reason = f"the worker stopped: {error}"
        self._report("worker", reason)
        self._end(reason)

    async def _stop_worker(self) -> None:
        if self.worker is not None and self._worker_task is not None:
            self.worker.stop()
            await asyncio.shield(self._worker_task)
        self.worker = self._worker_task = None


async def _wait_for_another_key(worker: Worker, refused_key: str | None) -> None:
    """Returns when the key has changed, the worker is told to stop, or a retry is due."""
    for _ in range(round(KEY_RETRY_SECONDS / KEY_CHECK_SECONDS)):
        if worker._stop.is_set() or worker._credentials.key() != refused_key:
            return
        await asyncio.sleep(KEY_CHECK_SECONDS)


async def _run_on(thread: LoopThread | None, work: Coroutine[Any, Any, None]) -> None:
    await (work if thread is None else asyncio.wrap_future(thread.submit(work)))


async def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def _nothing() -> None:
    return


_running: set[Embedded] = set()  # Those on background threads. Callers need not keep a reference.


def _stop_all() -> None:
    for each in list(_running):
        each.stop()


# A node needs thread pools to stop, and `atexit` runs after they are gone. These hooks run in
# reverse order, so the thread pool module must have been imported by now.
getattr(threading, "_register_atexit")(_stop_all)  # noqa: B009
os.register_at_fork(after_in_child=_running.clear)


def embedded(
    app: Scheduler,
    *,
    data: str | Path | None = None,
    settings: Settings | None = None,
    worker: bool = True,
    slots: int | None = None,
    processes: int | None = None,
    queues: Sequence[str] | None = None,
    grace: Duration | None = DEFAULT_GRACE_SECONDS,
    thread: bool | Literal["node"] = False,
    built_in: Sequence[str] = (),
    without: Sequence[str] = (),
) -> Embedded:
    """Runs a node, a client and a worker inside this program, and points `app` at that node.

        async with quorate.embedded(app, data="jobs"): ...  # on the host's event loop
        quorate.embedded(app, data="jobs").start()  # on a thread, for blocking hosts

    The node listens on free loopback ports, unless QUORATE_HTTP and QUORATE_LISTEN are set. Its
    other settings also come from the environment. `slots`, `processes` and `queues` are passed to
    `Worker`.

    Args:
        app: The application.
        data: The data folder, "data" by default. Processes with the same folder share one node.
        settings: The node's complete settings, instead of `data` and the environment.
        worker: Whether this process runs jobs.
        grace: How long jobs may keep running when the worker stops. With None, it waits for them.
        thread: For `async with` in a host that blocks its loop. "node" moves only the node to
            another thread and event loop. True also moves the worker, and so your async tasks.
        built_in: Turns on the built-in tasks "command" and "http", as in `["http"]`.
        without: Built-in tasks that the worker does not run.

    Returns:
        An `Embedded`, which starts with `async with`, `with` or `start()`.

    Raises:
        ValueError: Both `data` and `settings` were given, or `thread` is invalid.
    """
    if isinstance(thread, str) and thread != "node":
        raise ValueError(f'thread must be False, True or "node", not {thread!r}')
    if settings is None:
        from ...node import Settings

        node_settings = Settings.given([], os.environ)
        if data is not None:
            node_settings["data"] = Path(data)
    elif data is None:
        node_settings = {name: getattr(settings, name) for name in settings.__struct_fields__}
    else:
        raise ValueError("embedded() got both data= and settings=: put data into settings= instead")
    worker_options = {
        "slots": slots,
        "processes": processes,
        "queues": queues,
        "grace": grace,
        "built_in": built_in,
        "without": without,
    }
    return Embedded(app, node_settings, worker_options if worker else None, thread=thread)


__all__ = ["Embedded", "embedded"]
