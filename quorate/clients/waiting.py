"""Waits for many jobs at once without drowning the cluster in requests.

Some each hold a blocking request, which answers the moment a job ends; the crowd beyond them shares
one status request per round. Whenever a blocking request is over, the newest job of the crowd gets
its place, as jobs often wait for those that came after them.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context as Variables

from ..errors import ClientClosed, ClosedMeanwhile
from .connection.blocking import is_blocking, on_loop
from .views import FINISHED, ItemResult, JobView

BLOCKING_MAX = 64
TOLD_MAX = 1_000
READS_MAX = 32  # answers fetched at the same time for the crowd
ASK_IDS_MAX = 500
ROUND_FIRST_SECONDS = 0.05
ROUND_MAX_SECONDS = 1.0
STALE_MAX = 1_000  # who left the crowd and still stands in its order

Get = Callable[[str, float | None], Awaitable[JobView]]
Ask = Callable[[Sequence[str]], Awaitable[Sequence[ItemResult]]]


class _Reported:
    """Remembers the tasks that were reported as having no worker."""

    def __init__(self) -> None:
        self._told: set[tuple[str, str]] = set()

    def is_news(self, queue: str, name: str) -> bool:
        """Whether nothing was said of such jobs yet."""
        if (queue, name) in self._told or len(self._told) >= TOLD_MAX:
            return False
        self._told.add((queue, name))
        return True


class BlockingWaiter(_Reported):
    """Each waiting thread holds a request of its own. Beyond BLOCKING_MAX threads or greenlets,
    calls move to the background event loop, where they share requests."""

    is_crowded = False

    def __init__(
        self, shared: Callable[[], Waiter], get: Callable[..., Awaitable[JobView]]
    ) -> None:
        super().__init__()
        self._shared = shared
        self._get = get
        self._waiting: set[object] = set()  # Unlike a counter, a set needs no lock.

    async def wait(self, job_id: str, seconds: float) -> JobView:
        """The job once it is finished, or as it is after `seconds`."""
        if len(self._waiting) >= BLOCKING_MAX or not is_blocking():
            await on_loop()
            return await self._shared().wait(job_id, seconds)
        self._waiting.add(call := object())
        try:
            return await self._get(job_id, wait=seconds)
        finally:
            self._waiting.discard(call)


class Waiter(_Reported):
    """Follows jobs of one client on one event loop."""

    def __init__(self, get: Get, ask: Ask) -> None:
        super().__init__()
        self._get = get
        self._ask = ask
        self._blocking = 0
        # Job id -> who waits for it, and learns whether there is a place for a blocking request.
        self._waiters: dict[str, set[asyncio.Future[bool]]] = {}
        self._newest: list[tuple[int, str]] = []  # a heap; some have left
        self._watcher: asyncio.Task[None] | None = None
        self._reads = asyncio.Semaphore(READS_MAX)

    @property
    def is_crowded(self) -> bool:
        """Whether one more shall ask as little as it can."""
        return self._blocking >= BLOCKING_MAX

    async def wait(self, job_id: str, seconds: float) -> JobView:
        """The job once it is finished, or as it is after `seconds`."""
        if self._blocking < BLOCKING_MAX:
            self._blocking += 1
            return await self._block(job_id, seconds)
        loop = asyncio.get_running_loop()
        give_up_at = loop.time() + seconds
        has_place = await self._wait_together(job_id, seconds)
        try:
            if has_place:
                return await self._block(job_id, max(give_up_at - loop.time(), 0.0))
            async with self._reads:
                return await self._get(job_id, None)
        except ClientClosed as error:
            raise error if isinstance(error, ClosedMeanwhile) else ClosedMeanwhile() from error

    async def _block(self, job_id: str, seconds: float) -> JobView:
        try:
            return await self._get(job_id, seconds)
        finally:
            self._pass_on()

    def _pass_on(self) -> None:
        """A blocking request is over."""
        while self._newest:
            for future in self._waiters.get(heapq.heappop(self._newest)[1], ()):
                if not future.done():
                    future.set_result(True)
                    return
        self._blocking -= 1

    async def _wait_together(self, job_id: str, seconds: float) -> bool:
        """Until the job has ended or `seconds` are over; True if there is a place before."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[bool] = loop.create_future()
        waiters, waiting = self._waiters, self._waiters.setdefault(job_id, set())
        waiting.add(future)
        if len(self._newest) > 2 * len(waiters) + STALE_MAX:
            self._newest = [*map(_order, waiters)]
            heapq.heapify(self._newest)
        else:
            heapq.heappush(self._newest, _order(job_id))
        if self._watcher is None:
            self._watcher = loop.create_task(self._watch(), context=Variables())
        try:
            await asyncio.wait((future,), timeout=seconds)
        except asyncio.CancelledError:
            if future.done() and not future.exception() and future.result():
                self._pass_on()
            raise
        finally:
            waiting.discard(future)
            if not waiting and waiters.get(job_id) is waiting:
                del waiters[job_id]  # nobody is left to ask for
        return future.done() and future.result()

    async def _watch(self) -> None:
        """Asks for everyone in rounds, more often while jobs are ending."""
        pause = ROUND_FIRST_SECONDS
        try:
            while self._waiters:
                ended = await self._round(list(self._waiters))
                pause = ROUND_FIRST_SECONDS if ended else min(ROUND_MAX_SECONDS, pause * 1.5)
                await asyncio.sleep(pause)
        except Exception as error:
            told = ClosedMeanwhile() if type(error) is ClientClosed else error
            for job_id in list(self._waiters):
                self._end(job_id, told)
        finally:
            self._watcher = None

    async def _round(self, ids: Sequence[str]) -> bool:
        ended = False
        for start in range(0, len(ids), ASK_IDS_MAX):
            for item in await self._ask(ids[start : start + ASK_IDS_MAX]):
                # An unknown job ends the wait too: its own request will say so.
                if item.status in FINISHED or not item.ok:
                    ended = self._end(item.id) or ended
        return ended

    def _end(self, job_id: str, error: Exception | None = None) -> bool:
        """False if nobody waits for it any more."""
        waiting = self._waiters.pop(job_id, set())
        for future in waiting:
            if future.done():
                continue
            if error is None:
                future.set_result(False)
            else:
                future.set_exception(error)
                future.exception()  # who gave up in this moment must not cause a warning
        return bool(waiting)


def _order(job_id: str) -> tuple[int, str]:
    """Ids grow. One that is none is refused by the cluster."""
    return -int(job_id) if job_id.isdecimal() else 0, job_id
