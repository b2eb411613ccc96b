"""Runs a node inside your own service: `async with quorate.embedded(app): ...`.

`Embedded` starts a node, a client and a worker, and stops them in reverse order. Of the processes
that share a data folder, only the holder of its lock hosts the node (see data_folder.py). The
others connect to it, and one of them takes over when the holder exits.
"""

from __future__ import annotations

import asyncio
import concurrent.futures.thread
import contextlib
import logging
import os
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from ...clients.durations import Duration
from ...clients.sync import LoopThread
from ...errors import QuorateError
from .. import DEFAULT_GRACE_SECONDS, ResultsUndelivered, Worker
from .data_folder import DataFolder

if TYPE_CHECKING:
    from ...application.app import Scheduler
    from ...clients.client import Client
    from ...node import Node, Settings

log = logging.getLogger("quorate.embedded")

POLL_SECONDS = 0.1  # between checks whether this process must take the node over
ADDRESS_WAIT_SECONDS = 10.0  # how long the hosting process may take to publish its address


class Embedded:
    """An embedded node, or a connection to that of another process, with an optional worker.

    Attributes:
        url: The URL of the node's API.
        failure: Why the node or the worker has stopped unexpectedly, or None.
    """

    def __init__(
        self, app: Scheduler, given: dict[str, Any], work: dict[str, Any] | None, *, thread: bool
    ) -> None:
        self.app = app
        self.url = ""
        self.node: Node | None = None  # None while another process hosts the node
        self.worker: Worker | None = None
        self.failure: str | None = None
        self._node_settings = given
        self._worker_options = work
        self._wants_thread = thread
        self._thread: LoopThread | None = None
        self._data_folder: DataFolder | None = None
        self._worker_task: asyncio.Task[None] | None = None
        self._watch_tasks: list[asyncio.Task[None]] = []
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
        for a failure, or None after a requested stop."""
        return await asyncio.shield(asyncio.wrap_future(self._end_future))

    async def ready(self, timeout: Duration = 30.0) -> None:
        """Waits until the node accepts jobs, or raises a TimeoutError that says what is missing.

        This is optional, because clients and workers retry by themselves.
        """
        from ...clients.client import Client
        from ...clients.durations import to_seconds

        seconds, key = to_seconds(timeout), self.app.key
        async with Client(self.url, retry_seconds=seconds, follow_members=False, key=key) as client:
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
        """Starts or joins the node, and starts the worker. Raises NodeStartError or
        SettingsError."""
        self._end_future, self.failure = concurrent.futures.Future(), None
        data_folder = self._data_folder = DataFolder(self._node_settings)
        if data_folder.take():
            await self._host_node(data_folder)
        else:
            self._use_url(await self._wait_for_address(data_folder))
            self._watch(self._follow_host(data_folder))
        self._start_worker()

    async def _wait_for_address(self, data_folder: DataFolder) -> str:
        for _ in range(round(ADDRESS_WAIT_SECONDS / POLL_SECONDS)):
            if (url := data_folder.url()) is not None:
                return url
            await asyncio.sleep(POLL_SECONDS)
        raise TimeoutError(
            f"another process has locked {data_folder.folder} to host the embedded node, but has "
            "not written the node's address there: that process is stuck or about to exit"
        )

    async def _host_node(self, data_folder: DataFolder) -> None:
        """Starts the node in this process."""
        from ...node import Node

        try:
            node = Node(data_folder.settings())
            url = data_folder.url()
            assert url is not None
            self._use_url(url)
            await node.start()
        except BaseException:
            data_folder.release()
            raise
        self.node = node
        self._watch(self._await_end(node))

    async def _await_end(self, node: Node) -> None:
        reason = await node.ended()
        if reason is not None:
            self._fail(f"the node stopped: {reason}")

    async def _follow_host(self, data_folder: DataFolder) -> None:
        """Stays connected to the node that another process hosts, and reconnects if its URL
        changes. When that process exits, this process starts hosting the node."""
        while not data_folder.take():
            await asyncio.sleep(POLL_SECONDS)
            url = data_folder.url()
            if url is not None and url != self.url:  # its old port was taken meanwhile
                self._use_url(url)
                await self._stop_worker()
                self._start_worker()
        log.info(
            "this process hosts the node from now on (the embedded node that the processes share)"
        )
        try:
            await self._host_node(data_folder)
        except Exception as error:
            self._fail(f"the node could not start here: {error}")

    def _use_url(self, url: str) -> None:
        if url != self.url:
            self._replaced_clients.append(self.app.client)
            self.app.use_nodes(url)
            self.url = url

    def _watch(self, work: Any) -> None:
        self._watch_tasks.append(asyncio.get_running_loop().create_task(work))

    def _fail(self, reason: str) -> None:
        if self.failure is None and not self._end_future.done():
            self.failure = reason
            log.error("%s", reason)
            self._end_future.set_result(reason)

    def _start_worker(self) -> None:
        if self._worker_options is not None:
            self.worker = Worker(self.app, nodes=self.url, **self._worker_options)
            self._worker_task = asyncio.get_running_loop().create_task(
                self._run_worker(self.worker)
            )

    async def _run_worker(self, worker: Worker) -> None:
        try:
            await worker.run()
        except ResultsUndelivered as undelivered:  # the whole service may be stopping
            log.warning("%s", undelivered)
        except Exception as error:
            self._fail(f"the worker stopped: {error}")

    async def _stop_worker(self) -> None:
        if self.worker is not None and self._worker_task is not None:
            self.worker.stop()
            await self._worker_task
        self.worker = self._worker_task = None

    async def _close(self) -> None:
        """Stops all parts, even after an error, and releases the lock for the next process."""
        assert self._data_folder is not None
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self._data_folder.release)
            stack.push_async_callback(self._close_node)
            stack.push_async_callback(self._close_clients)
            await self._stop_worker()
        if not self._end_future.done():
            self._end_future.set_result(None)

    async def _close_clients(self) -> None:
        """Closes the clients first, because the node would wait for their open requests."""
        await self.app.close()
        for client in self._replaced_clients:
            await client.close()
        self._replaced_clients.clear()

    async def _close_node(self) -> None:
        watch_tasks, self._watch_tasks = self._watch_tasks, []
        for task in watch_tasks:
            task.cancel()
        await asyncio.gather(*watch_tasks, return_exceptions=True)
        if self.node is not None:
            await self.node.stop()
            self.node = None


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
    grace: Duration = DEFAULT_GRACE_SECONDS,
    thread: bool = False,
) -> Embedded:
    """Runs a node, a client and a worker inside this program, and points `app` at that node.

        async with quorate.embedded(app, data="jobs"): ...  # on the host's event loop
        quorate.embedded(app, data="jobs").start()  # on a thread, for blocking hosts

    The node listens on free loopback ports, unless QUORATE_HTTP and QUORATE_LISTEN are set. Its
    other settings also come from the environment. `slots`, `processes`, `queues` and `grace` are
    passed to `Worker`.

    Args:
        app: The application.
        data: The data folder, "data" by default. Processes with the same folder share one node.
        settings: The node's complete settings, instead of `data` and the environment.
        worker: Whether this process runs jobs.
        thread: Uses a separate thread and event loop, for hosts whose handlers block their loop.

    Returns:
        An `Embedded`, which starts with `async with`, `with` or `start()`.

    Raises:
        ValueError: Both `data` and `settings` were given.
    """
    if settings is None:
        from ...node import Settings

        node_settings = Settings.given([], os.environ)
        if data is not None:
            node_settings["data"] = Path(data)
    elif data is None:
        node_settings = {name: getattr(settings, name) for name in settings.__struct_fields__}
    else:
        raise ValueError("embedded() got both data= and settings=: put data into settings= instead")
    worker_options = {"slots": slots, "processes": processes, "queues": queues, "grace": grace}
    return Embedded(app, node_settings, worker_options if worker else None, thread=thread)


__all__ = ["Embedded", "embedded"]
