"""A node inside your own service: `async with quorate.embedded(app): ...`.

Starts node, client and worker and stops them in the other order. Where a service has several
processes on one machine, the first carries the node and the others use it; when that one ends, the
next takes over.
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
from .home import Home

if TYPE_CHECKING:
    from ...application.app import Scheduler
    from ...clients.client import Client
    from ...node import Node, Settings

log = logging.getLogger("quorate.embedded")

LOOK_SECONDS = 0.1  # between two looks whether the node needs another process
FIRST_TOLD_SECONDS = 10.0  # that whoever carries the node may take to choose its address


class Embedded:
    """What `embedded` gives: a node, or the use of another process' one, and a worker.

    `url`: of the node's API. `failure`: why the node or the worker has ended by itself."""

    def __init__(
        self, app: Scheduler, given: dict[str, Any], work: dict[str, Any] | None, *, thread: bool
    ) -> None:
        self.app = app
        self.url = ""
        self.node: Node | None = None  # None while another process carries it
        self.worker: Worker | None = None
        self.failure: str | None = None
        self._given = given
        self._work = work
        self._wants_thread = thread
        self._thread: LoopThread | None = None
        self._home: Home | None = None
        self._working: asyncio.Task[None] | None = None
        self._watching: list[asyncio.Task[None]] = []
        self._replaced: list[Client] = []
        self._end: concurrent.futures.Future[str | None] = concurrent.futures.Future()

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
        """Returns when the node or the worker has ended: why, if by itself, None if it was told
        to. On any event loop."""
        return await asyncio.shield(asyncio.wrap_future(self._end))

    async def ready(self, timeout: Duration = 30.0) -> None:
        """Returns once the node takes jobs. TimeoutError says what is missing.

        Nobody needs to wait for it: calls and workers do so by themselves."""
        from ...clients.client import Client
        from ...clients.durations import to_seconds

        seconds, key = to_seconds(timeout), self.app.key
        async with Client(self.url, retry_seconds=seconds, follow_members=False, key=key) as client:
            try:
                await client.transport.request("GET", "/readyz")
            except QuorateError as error:
                raise TimeoutError(f"not ready after {seconds:g} s: {error}") from error

    # -- for hosts without one -------------------------------------------------------------------

    def start(self) -> Self:
        """Runs everything on a thread of its own until `stop`, at the latest until the program
        ends."""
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
        """Returns when all is stopped; idempotent, and nothing in a forked child."""
        _running.discard(self)
        thread, self._thread = self._thread, None
        if thread is not None and thread.is_alive:
            thread.run(self._close())
            thread.stop()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *reason: object) -> None:
        self.stop()

    # -- life ------------------------------------------------------------------------------------

    async def _open(self) -> None:
        """Raises NodeStartError or SettingsError."""
        self._end, self.failure = concurrent.futures.Future(), None
        home = self._home = Home(self._given)
        if home.take():
            await self._carry(home)
        else:
            self._use(await self._address_in(home))
            self._watch(self._follow(home))
        self._start_worker()

    async def _address_in(self, home: Home) -> str:
        for _ in range(round(FIRST_TOLD_SECONDS / LOOK_SECONDS)):
            if (url := home.url()) is not None:
                return url
            await asyncio.sleep(LOOK_SECONDS)
        raise TimeoutError(
            f"another process has {home.folder} and does not say where its node is: it stands "
            "still, or is about to end"
        )

    async def _carry(self, home: Home) -> None:
        """The node lives in this process from now on."""
        from ...node import Node

        try:
            node = Node(home.settings())
            url = home.url()
            assert url is not None
            self._use(url)
            await node.start()
        except BaseException:
            home.release()
            raise
        self.node = node
        self._watch(self._await_end(node))

    async def _await_end(self, node: Node) -> None:
        why = await node.ended()
        if why is not None:
            self._fail(f"the node stopped: {why}")

    async def _follow(self, home: Home) -> None:
        """Until this process has to carry the node, because the one that did has ended."""
        while not home.take():
            await asyncio.sleep(LOOK_SECONDS)
            url = home.url()
            if url is not None and url != self.url:  # its old port was taken meanwhile
                self._use(url)
                await self._stop_worker()
                self._start_worker()
        log.info("this process carries the node from now on")
        try:
            await self._carry(home)
        except Exception as error:
            self._fail(f"the node could not start here: {error}")

    def _use(self, url: str) -> None:
        if url != self.url:
            self._replaced.append(self.app.client)
            self.app.use_nodes(url)
            self.url = url

    def _watch(self, work: Any) -> None:
        self._watching.append(asyncio.get_running_loop().create_task(work))

    def _fail(self, why: str) -> None:
        if self.failure is None and not self._end.done():
            self.failure = why
            log.error("%s", why)
            self._end.set_result(why)

    def _start_worker(self) -> None:
        if self._work is not None:
            self.worker = Worker(self.app, nodes=self.url, **self._work)
            self._working = asyncio.get_running_loop().create_task(self._run(self.worker))

    async def _run(self, worker: Worker) -> None:
        try:
            await worker.run()
        except ResultsUndelivered as undelivered:  # the whole service may be stopping
            log.warning("%s", undelivered)
        except Exception as error:
            self._fail(f"the worker stopped: {error}")

    async def _stop_worker(self) -> None:
        if self.worker is not None and self._working is not None:
            self.worker.stop()
            await self._working
        self.worker = self._working = None

    async def _close(self) -> None:
        """Whatever happens, all of it is stopped, and the next process may carry the node."""
        assert self._home is not None
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self._home.release)
            stack.push_async_callback(self._close_node)
            stack.push_async_callback(self._close_clients)
            await self._stop_worker()
        if not self._end.done():
            self._end.set_result(None)

    async def _close_clients(self) -> None:
        """Before the node, which would wait for what they have asked."""
        await self.app.close()
        for client in self._replaced:
            await client.close()
        self._replaced.clear()

    async def _close_node(self) -> None:
        following, self._watching = self._watching, []
        for task in following:
            task.cancel()
        await asyncio.gather(*following, return_exceptions=True)
        if self.node is not None:
            await self.node.stop()
            self.node = None


async def _nothing() -> None:
    return


_running: set[Embedded] = set()  # on threads of their own; whoever starts one need not keep it


def _stop_all() -> None:
    for each in list(_running):
        each.stop()


# Before the interpreter ends all thread pools, which a node needs to stop in order: what was
# registered last is called first, so their module has to be imported by now. `atexit` comes later.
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
    """A node, a client and a worker inside this program, from `async with` to its end.

    >>> async with quorate.embedded(app, data="jobs"): ...      # beside the host's other work
    >>> quorate.embedded(app, data="jobs").start()              # on a thread, for hosts that block

    The application talks to this node. `data` is the folder that keeps the jobs ("data"); all
    processes that name the same one share a node. Ports are free ones of the loopback interface
    unless QUORATE_HTTP and QUORATE_LISTEN name them; all other settings can come from the
    environment, too, or are given whole as `settings`. `worker`: whether jobs run here;
    what follows it is what `Worker` takes. `thread`: on a thread and an event loop of their own,
    for hosts whose handlers block theirs.
    """
    if settings is None:
        from ...node import Settings

        given = Settings.given([], os.environ)
        if data is not None:
            given["data"] = Path(data)
    elif data is None:
        given = {name: getattr(settings, name) for name in settings.__struct_fields__}
    else:
        raise ValueError("data is one of the settings: give it there")
    work = {"slots": slots, "processes": processes, "queues": queues, "grace": grace}
    return Embedded(app, given, work if worker else None, thread=thread)


__all__ = ["Embedded", "embedded"]
