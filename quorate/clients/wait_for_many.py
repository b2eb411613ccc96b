"""Waits for many jobs at once without flooding the cluster with requests.

Up to LONG_POLLS_MAX waits each hold a long poll. All further waits share periodic bulk status
requests. When a long poll ends, the newest waiting job takes it over, because older jobs often wait
for newer ones.
"""

import asyncio
import heapq
from collections.abc import Callable, Sequence
from contextvars import Context as Variables

from ..errors import ClientClosed, ClosedMeanwhile, QuorateError
from .batch_reader import BatchReader
from .connection.sync_async_bridge import is_blocking, now, switch_to_loop
from .resources.jobs import Jobs
from .response_types import FINISHED, ItemResult, JobView

LONG_POLLS_MAX = 64
WARNINGS_MAX = 1_000
READS_MAX = 32  # The most concurrent job fetches for waits without a long poll.
ASK_IDS_MAX = 500
ROUND_FIRST_SECONDS = 0.05
ROUND_MAX_SECONDS = 1.0
STALE_MAX = 1_000  # The heap is rebuilt when it has about this many obsolete entries.


class _WaitWarnings:
    """Remembers the tasks whose jobs were reported as stopped, or as having no worker."""

    def __init__(self) -> None:
        self._warned: set[tuple[str, str, str | None]] = set()

    def is_first_warning(self, queue: str, name: str, reason: str | None) -> bool:
        """Returns True the first time that it is called with these arguments."""
        if (queue, name, reason) in self._warned or len(self._warned) >= WARNINGS_MAX:
            return False
        self._warned.add((queue, name, reason))
        return True


class BlockingJobWaiter(_WaitWarnings):
    """Each waiting thread holds a request of its own. Beyond LONG_POLLS_MAX threads or greenlets,
    calls move to the background event loop, where they share requests."""

    is_crowded = False

    def __init__(self, shared: Callable[[], JobWaiter], jobs: Jobs) -> None:
        super().__init__()
        self._get_shared_waiter = shared
        self._jobs = jobs
        self._waiting: set[object] = set()  # Unlike a counter, a set needs no lock.

    async def wait(self, job_id: str, seconds: float, batch: BatchReader | None = None) -> JobView:
        """Returns the job when it finishes, or in its current state after `seconds`."""
        if len(self._waiting) >= LONG_POLLS_MAX or not is_blocking():
            await switch_to_loop()
            return await self._get_shared_waiter().wait(job_id, seconds, batch)
        self._waiting.add(call := object())
        try:
            return await _get(self._jobs, job_id, seconds, batch)
        finally:
            self._waiting.discard(call)


class JobWaiter(_WaitWarnings):
    """Waits for the jobs of one client on one event loop."""

    def __init__(self, jobs: Jobs) -> None:
        super().__init__()
        self._jobs = jobs
        self._long_polls = 0
        # Job id -> futures of its waiters. True grants a long poll; False means that the job ended.
        self._waiters: dict[str, set[asyncio.Future[bool]]] = {}
        # A heap, newest job first, that may contain obsolete entries.
        self._newest_heap: list[tuple[int, str]] = []
        self._poll_task: asyncio.Task[None] | None = None
        self._fetch_semaphore = asyncio.Semaphore(READS_MAX)

    @property
    def is_crowded(self) -> bool:
        """Whether all long polls are in use, so that further waits should send few requests."""
        return self._long_polls >= LONG_POLLS_MAX

    async def wait(self, job_id: str, seconds: float, batch: BatchReader | None = None) -> JobView:
        """Returns the job when it finishes, or in its current state after `seconds`.

        The wait uses its own long poll. If LONG_POLLS_MAX long polls are already open, it shares
        periodic status requests with the other waits until a long poll is free.
        """
        if self._long_polls < LONG_POLLS_MAX:
            self._long_polls += 1
            return await self._long_poll(job_id, seconds, batch)
        return await self._wait_without_long_poll(job_id, seconds, batch)

    async def _long_poll(self, job_id: str, seconds: float, batch: BatchReader | None) -> JobView:
        """Sends `GET /v1/jobs/{id}?wait=`, which the leader holds in `JobLongPolls.try_wait`."""
        try:
            return await _get(self._jobs, job_id, seconds, batch)
        finally:
            self._release_long_poll()

    async def _wait_without_long_poll(
        self, job_id: str, seconds: float, batch: BatchReader | None
    ) -> JobView:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + seconds
        has_long_poll = await self._wait_in_shared_poll(job_id, seconds)
        try:
            if has_long_poll:
                return await self._long_poll(job_id, max(deadline - loop.time(), 0.0), batch)
            async with self._fetch_semaphore:
                return await _get(self._jobs, job_id, 0.0, batch)
        except ClientClosed as error:
            raise error if isinstance(error, ClosedMeanwhile) else ClosedMeanwhile() from error

    def _release_long_poll(self) -> None:
        """Hands a freed long poll to the newest waiting job."""
        while self._newest_heap:
            for future in self._waiters.get(heapq.heappop(self._newest_heap)[1], ()):
                if not future.done():
                    future.set_result(True)
                    return
        self._long_polls -= 1

    async def _wait_in_shared_poll(self, job_id: str, seconds: float) -> bool:
        """Waits until the job ends or `seconds` pass. Returns True early if a long poll is free."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[bool] = loop.create_future()
        waiters, job_futures = self._waiters, self._waiters.setdefault(job_id, set())
        job_futures.add(future)
        if len(self._newest_heap) > 2 * len(waiters) + STALE_MAX:
            self._newest_heap = [*map(_heap_key, waiters)]
            heapq.heapify(self._newest_heap)
        else:
            heapq.heappush(self._newest_heap, _heap_key(job_id))
        if self._poll_task is None:
            self._poll_task = loop.create_task(self._poll_loop(), context=Variables())
        try:
            await asyncio.wait((future,), timeout=seconds)
        except asyncio.CancelledError:
            if future.done() and not future.exception() and future.result():
                self._release_long_poll()
            raise
        finally:
            job_futures.discard(future)
            if not job_futures and waiters.get(job_id) is job_futures:
                del waiters[job_id]  # nobody is left to ask for
        return future.done() and future.result()

    async def _poll_loop(self) -> None:
        """Polls the status of all waiting jobs, more often while jobs are finishing."""
        pause = ROUND_FIRST_SECONDS
        try:
            while self._waiters:
                ended = await self._poll_statuses(list(self._waiters))
                pause = ROUND_FIRST_SECONDS if ended else min(ROUND_MAX_SECONDS, pause * 1.5)
                await asyncio.sleep(pause)
        except Exception as error:
            failure = ClosedMeanwhile() if type(error) is ClientClosed else error
            for job_id in list(self._waiters):
                self._wake_waiters(job_id, failure)
        finally:
            self._poll_task = None

    async def _poll_statuses(self, ids: Sequence[str]) -> bool:
        ended = False
        for start in range(0, len(ids), ASK_IDS_MAX):
            for item in await self._statuses(ids[start : start + ASK_IDS_MAX]):
                # An unknown job ends the wait too: its own request will say so.
                if item.status in FINISHED or not item.ok:
                    ended = self._wake_waiters(item.id) or ended
        return ended

    async def _statuses(self, ids: Sequence[str]) -> Sequence[ItemResult]:
        try:
            return await self._jobs.status_many(ids)
        except QuorateError as error:
            if error.code != "spans_cells" or len(ids) == 1:
                raise
        ordered, middle = sorted(ids, key=_heap_key), len(ids) // 2  # Each cell has a range of ids.
        return [*await self._statuses(ordered[:middle]), *await self._statuses(ordered[middle:])]

    def _wake_waiters(self, job_id: str, error: Exception | None = None) -> bool:
        """Wakes the job's waiters, and returns whether there were any."""
        job_futures = self._waiters.pop(job_id, set())
        for future in job_futures:
            if future.done():
                continue
            if error is None:
                future.set_result(False)
            else:
                future.set_exception(error)
                future.exception()  # Avoids asyncio's warning if the waiter has just left.
        return bool(job_futures)


async def _get(jobs: Jobs, job_id: str, seconds: float, batch: BatchReader | None) -> JobView:
    """Returns the job when it finishes, or in its current state after `seconds`."""
    if batch is None:
        return await jobs.get(job_id, wait=seconds)
    deadline = now() + seconds
    view = await batch.read(job_id) or await jobs.get(job_id, wait=max(deadline - now(), 0.0))
    if view.finished:
        batch.note_finished(job_id)
    return view


def _heap_key(job_id: str) -> tuple[int, str]:
    """Returns a heap key that sorts the newest (highest) job id first."""
    return -int(job_id) if job_id.isdecimal() else 0, job_id
