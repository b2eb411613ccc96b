"""A worker for `def` tasks. It also sends the operator's requests."""

import gc
import threading
from contextlib import AsyncExitStack
from typing import Any

from bench.cost.lockstep import LoopRole
from bench.cost.roles.application import make_app
from bench.peers.cluster import TENANT, limit_tenant
from quorate import Client
from quorate.executors import base as executors
from quorate.utils.minimal_thread_pool import ThreadPool
from quorate.worker import Worker
from quorate.worker.watchdog import Watchdog
lazy from bench.cost.process import Control

SLOTS = 64


class SteppedPool(ThreadPool):
    """A pool with one thread, which runs only while the event loop waits in `run_calls`."""

    def __init__(self) -> None:
        super().__init__(threads_max=1)
        self._may_run, self._has_run = threading.Lock(), threading.Lock()
        self._may_run.acquire()

    def _next_call(self, wake_lock: threading.Lock) -> Any:
        if not self._has_run.locked():
            self._may_run.acquire()
        while not self._calls:
            self._has_run.release()
            self._may_run.acquire()
        return super()._next_call(wake_lock)

    def run_calls(self) -> None:
        if self._calls:
            self._has_run.acquire()
            self._may_run.release()
            with self._has_run:
                pass


class WorkerRole(LoopRole):
    def __init__(self, control: Control) -> None:
        super().__init__(control)
        self._running = AsyncExitStack()
        self._pool: SteppedPool | None = None
        self._operator = Client(control.options["url"], follow_members=False)
        self._limit_key = "customer"
        if control.is_lockstep:
            executors.ThreadPool = self._new_pool  # type: ignore[attr-defined,assignment]
            # The watchdog's process reads the real clock, and would send heartbeats.
            Watchdog.start_process = lambda self: None  # type: ignore[method-assign]

    def _new_pool(self) -> SteppedPool:
        self._pool = SteppedPool()
        return self._pool

    def run_threads(self) -> None:
        if self._pool is not None:
            self._pool.run_calls()

    async def connect(self, key: str | None) -> None:
        self._app = make_app(self.control.options["url"], key)
        worker = await self._running.enter_async_context(Worker(self._app, slots=SLOTS))
        await worker.registered.wait()
        gc.freeze()

    async def limit_customers(self, is_limited: bool) -> None:
        request = self._operator.transport.json
        await request("PUT", f"/v1/limits/{self._limit_key}", {"concurrency": 4})
        if not is_limited:
            await request("DELETE", f"/v1/limits/{self._limit_key}")

    async def require_keys(self, _: None) -> str:
        """Stop the worker, switch access control on, and return the first key."""
        await self._running.aclose()
        key = (await self._operator.access.init()).key
        await self._operator.close()
        self._operator = Client(self.control.options["url"], key=key, follow_members=False)
        return key

    async def add_tenant(self, _: None) -> str:
        """Stop the worker, create a tenant with limits, and return a key of that tenant."""
        await self._running.aclose()
        made = await self._operator.access.create(TENANT, "admin", tenant=TENANT)
        await limit_tenant(self._operator)
        self._limit_key = f"{TENANT}.customer"
        return made.key


def serve(control: Control) -> None:
    WorkerRole(control).serve()
