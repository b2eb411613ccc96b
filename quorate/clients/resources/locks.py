"""/v1/locks: names that one owner at a time may have."""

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
from ..endless import LOCK_OWNERS, unless_endless
from .base import Paged, Readable

if TYPE_CHECKING:
    from ..client import Client
    from ..sync import LoopThread

__all__ = ["Lock", "LockHolder", "LockView", "Locks"]

RENEWALS = 3  # within a time to live
WAIT_SECONDS = 20.0  # of one blocking request


class Locks(Paged[LockView], Readable[LockView]):
    """Those that are taken or have several places; there is none that nobody has: NotFound."""

    path, view = "locks", LockView

    async def acquire(
        self, name: str, owner: str, *, ttl: Duration = 30, wait: Duration = 0
    ) -> LockView:
        """Takes the lock, waiting for at most `wait`. Conflict when somebody else has it."""
        wait_seconds = to_seconds(wait)
        body = LockRequest(owner, ttl_seconds=to_seconds(ttl), wait_seconds=wait_seconds)
        answer_seconds = 10.0 + wait_seconds
        return await self._ask(
            LockView, "POST", self._at(name), body, answer_seconds=answer_seconds
        )

    async def renew(self, name: str, owner: str, *, ttl: Duration = 30) -> LockView:
        """A full time to live from now on. Conflict when the owner has lost it."""
        return await self._put(name, LockRenewal(owner, ttl_seconds=to_seconds(ttl)))

    async def release(self, name: str, owner: str) -> None:
        """Gives it to the next in its queue. Conflict when the owner does not have it."""
        try:
            await self._transport.request("DELETE", self._at(name), params={"owner": owner})
        except Conflict as refused:
            if not refused.is_repeated:  # else the request before has released it
                raise

    async def resize(self, name: str, size: int) -> LockView:
        """So many owners may have it at a time."""
        return await self._ask(LockView, "PATCH", self._at(name), LockSize(size))


class Lock:
    """`async with app.lock("db:42") as lock:` renews the lock until the block ends; `with` does it
    where there is no event loop.

    What the lock protects should refuse a smaller `lock.fence` than it has seen: a process that
    stood still may wake up when somebody else has the lock. If it is lost, the block is cancelled
    and LockLost raised. A plain block is not interrupted: it may look at `lock.is_lost`, and
    LockLost is raised at its end."""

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
        self._renewing: asyncio.Task[None] | None = None

    def __enter__(self) -> Self:
        client, thread = self._sync_parts()
        self._locks = client.locks
        thread.run(self._take(None))
        return self._enter()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._leave()
        self._sync_parts()[1].run(self._give_back())
        if self.is_lost and error is None:
            raise LockLost(self.name)

    async def __aenter__(self) -> Self:
        await self._take(asyncio.current_task())
        return self._enter()

    async def _take(self, inside: asyncio.Task[object] | None) -> None:
        """`inside` is cancelled if the lock is lost."""
        if get_context := CURRENT.get(None):
            self._owner = f"job {get_context().job_id} at {self._owner.rpartition(' ')[2]}"
        async with unless_endless(self._locks._transport, self._wait_seconds, lock=self.name):
            view = await self._acquire()
        self.fence = view.fence
        self._renewing = asyncio.create_task(self._renew(inside))

    async def _acquire(self) -> LockView:
        loop = asyncio.get_running_loop()
        give_up_at = None if self._wait_seconds is None else loop.time() + self._wait_seconds
        while True:
            left = WAIT_SECONDS if give_up_at is None else max(give_up_at - loop.time(), 0.0)
            try:
                return await self._locks.acquire(
                    self.name, self._owner, ttl=self._ttl_seconds, wait=min(left, WAIT_SECONDS)
                )
            except Conflict as conflict:
                if conflict.code != "locked" or (give_up_at and loop.time() >= give_up_at):
                    raise

    async def _renew(self, inside: asyncio.Task[object] | None) -> None:
        loop = asyncio.get_running_loop()
        good_until = loop.time() + self._ttl_seconds
        while True:
            await asyncio.sleep(self._ttl_seconds / RENEWALS)
            asked_at = loop.time()
            try:
                async with asyncio.timeout_at(good_until):
                    await self._locks.renew(self.name, self._owner, ttl=self._ttl_seconds)
            except (QuorateError, TimeoutError) as error:
                if not isinstance(error, Conflict) and loop.time() < good_until:
                    continue
                self.is_lost = True
                if inside is not None:
                    inside.cancel()
                return
            good_until = asked_at + self._ttl_seconds

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._leave()
        await self._give_back()
        if self.is_lost and kind is asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.uncancel() == 0:
                raise LockLost(self.name) from error

    def _enter(self) -> Self:
        """In the context of the block, which `_take` may not share."""
        if CURRENT.get(None) is not None:
            LOCK_OWNERS.set((*LOCK_OWNERS.get(), self._owner))
        return self

    def _leave(self) -> None:
        """Without the token of `set`, as a block may end in another context than it began in."""
        LOCK_OWNERS.set(tuple(owner for owner in LOCK_OWNERS.get() if owner != self._owner))

    async def _give_back(self) -> None:
        if self._renewing is not None:
            self._renewing.cancel()
        if not self.is_lost:
            with suppress(QuorateError):  # then its time to live ends it
                await self._locks.release(self.name, self._owner)
