"""`client.locks`: distributed locks and semaphores with leases."""

from __future__ import annotations

import asyncio
import os
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING, Self

from ...errors import Conflict, LockLost, QuorateError
from ...wire.locks import LockHolder, LockRenewal, LockRequest, LockSize, LockView
from ..current_job import CURRENT
from ..durations import Duration, to_seconds
from ..wait_reports_for_deadlocks import LOCK_OWNERS, detecting_deadlock
from .base import Pageable, Readable

if TYPE_CHECKING:
    from ..client import Client
    from ..sync import LoopThread

__all__ = ["Lock", "LockHolder", "LockView", "Locks"]

RENEWALS = 3  # The number of renewals per lease.
WAIT_SECONDS = 20.0  # The length of one long poll.


class Locks(Pageable[LockView], Readable[LockView]):
    """Manages locks. A lock exists only while it is held or has a size above 1. `get` raises
    NotFound for any other name."""

    path, view = "locks", LockView

    async def acquire(
        self, name: str, owner: str, *, ttl: Duration = 30, wait: Duration = 0
    ) -> LockView:
        """Acquires a lock for `ttl`. Raises Conflict if it is still held after waiting for
        `wait`."""
        wait_seconds = to_seconds(wait)
        body = LockRequest(owner, ttl_seconds=to_seconds(ttl), wait_seconds=wait_seconds)
        answer_seconds = 10.0 + wait_seconds
        return await self._request(
            LockView, "POST", self._item_path(name), body, answer_seconds=answer_seconds
        )

    async def renew(self, name: str, owner: str, *, ttl: Duration = 30) -> LockView:
        """Extends the lease to `ttl` from now. Raises Conflict if `owner` has lost the lock."""
        return await self._put(name, LockRenewal(owner, ttl_seconds=to_seconds(ttl)))

    async def release(self, name: str, owner: str) -> None:
        """Releases the lock to the next waiter. Raises Conflict if `owner` does not hold it."""
        try:
            await self._transport.request("DELETE", self._item_path(name), params={"owner": owner})
        except Conflict as conflict:
            if not conflict.is_repeated:  # On a retry, the first request released it.
                raise

    async def resize(self, name: str, size: int) -> LockView:
        """Sets how many owners may hold the lock at once, which makes it a semaphore."""
        return await self._request(LockView, "PATCH", self._item_path(name), LockSize(size))


class Lock:
    """A context manager that holds and renews a lock: `async with app.lock("db:42") as lock:`.

    If the lock is lost, an `async with` block is cancelled and LockLost is raised. A plain `with`
    block is not interrupted, and LockLost is raised at its end.

    Attributes:
        fence: The fencing token. The protected resource should reject a smaller token than it has
            seen, because a paused process may resume after losing the lock.
        is_lost: Whether the lease has been lost.
    """

    def __init__(
        self,
        locks: Locks,
        name: str,
        ttl: Duration,
        wait: Duration | None,
        sync_parts: Callable[[], tuple[Client, LoopThread]],
    ) -> None:
        self.name = name
        self.fence = 0
        self.is_lost = False
        self._locks = locks
        self._sync_parts = sync_parts
        self._ttl_seconds = to_seconds(ttl)
        self._wait_seconds = None if wait is None else to_seconds(wait)
        self._owner = f"{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(6)}"
        self._renew_task: asyncio.Task[None] | None = None

    def __enter__(self) -> Self:
        client, thread = self._sync_parts()
        self._locks = client.locks
        thread.run(self._acquire_and_renew(None))
        return self._register_owner()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._unregister_owner()
        self._sync_parts()[1].run(self._release())
        if self.is_lost and error is None:
            raise LockLost(self.name)

    async def __aenter__(self) -> Self:
        await self._acquire_and_renew(asyncio.current_task())
        return self._register_owner()

    async def _acquire_and_renew(self, holder_task: asyncio.Task[object] | None) -> None:
        """Acquires the lock and starts renewing it. The task `holder_task` is cancelled if it is
        lost."""
        if get_context := CURRENT.get(None):
            self._owner = f"job {get_context().job_id} at {self._owner.rpartition(' ')[2]}"
        async with detecting_deadlock(self._locks._transport, self._wait_seconds, lock=self.name):
            view = await self._acquire()
        self.fence = view.fence
        self._renew_task = asyncio.create_task(self._renew_loop(holder_task))

    async def _acquire(self) -> LockView:
        loop = asyncio.get_running_loop()
        deadline = None if self._wait_seconds is None else loop.time() + self._wait_seconds
        while True:
            remaining_seconds = (
                WAIT_SECONDS if deadline is None else max(deadline - loop.time(), 0.0)
            )
            try:
                return await self._locks.acquire(
                    self.name,
                    self._owner,
                    ttl=self._ttl_seconds,
                    wait=min(remaining_seconds, WAIT_SECONDS),
                )
            except Conflict as conflict:
                if conflict.code != "locked" or (deadline and loop.time() >= deadline):
                    raise

    async def _renew_loop(self, holder_task: asyncio.Task[object] | None) -> None:
        loop = asyncio.get_running_loop()
        lease_expires_at = loop.time() + self._ttl_seconds
        while True:
            await asyncio.sleep(self._ttl_seconds / RENEWALS)
            sent_at = loop.time()
            try:
                async with asyncio.timeout_at(lease_expires_at):
                    await self._locks.renew(self.name, self._owner, ttl=self._ttl_seconds)
            except (QuorateError, TimeoutError) as error:
                if not isinstance(error, Conflict) and loop.time() < lease_expires_at:
                    continue
                self.is_lost = True
                if holder_task is not None:
                    holder_task.cancel()
                return
            lease_expires_at = sent_at + self._ttl_seconds

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._unregister_owner()
        await self._release()
        if self.is_lost and kind is asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.uncancel() == 0:
                raise LockLost(self.name) from error

    def _register_owner(self) -> Self:
        """Adds the lock's owner name to the locks that the current job holds, for deadlock
        detection. It runs in the block's contextvars context, which may differ from that of
        `_acquire_and_renew`."""
        if CURRENT.get(None) is not None:
            LOCK_OWNERS.set((*LOCK_OWNERS.get(), self._owner))
        return self

    def _unregister_owner(self) -> None:
        """Removes the lock's owner name from the locks that the current job holds. It does not use
        `ContextVar.reset`, which would fail if the block ends in another context."""
        LOCK_OWNERS.set(tuple(owner for owner in LOCK_OWNERS.get() if owner != self._owner))

    async def _release(self) -> None:
        if self._renew_task is not None:
            self._renew_task.cancel()
        if not self.is_lost:
            with suppress(QuorateError):  # On failure, the lease expires by itself.
                await self._locks.release(self.name, self._owner)
