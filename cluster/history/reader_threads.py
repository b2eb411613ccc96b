"""Runs history reads off the event loop, with one thread for lookups and one for searches.

Each thread has its own connection. Searches run in time-limited slices and take turns, so a short
search does not wait for a long one to end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Protocol, TypeVar

from cluster.history.record_types import HistoryError
from cluster.history.sqlite_store import Store

LOOKUP_CACHE_BYTES = 24 << 20
SEARCH_CACHE_BYTES = 8 << 20

T = TypeVar("T")


class RetryAfterRepair(Protocol):
    """A function that runs a read, and retries it after quarantining any damaged chunk."""

    async def __call__(self, attempt: Callable[[], Awaitable[T]]) -> T: ...


class Readers:
    """The lookup and search threads. Call all methods from one event loop. They raise HistoryError
    when the file cannot be read."""

    def __init__(self, path: Path, retry_after_repair: RetryAfterRepair) -> None:
        self._path = path
        self._with_repair = retry_after_repair
        self.stores = (Store(path, LOOKUP_CACHE_BYTES), Store(path, SEARCH_CACHE_BYTES))
        self._threads = (
            ThreadPoolExecutor(1, thread_name_prefix="history-reader"),
            ThreadPoolExecutor(1, thread_name_prefix="history-search"),
        )
        self._closed = False

    async def look_up(self, work: Callable[[Store], T]) -> T:
        """Runs a short read, of a chunk or two, in the lookup thread."""
        return await self._run(0, work)

    async def search(self, work: Callable[[Store], T]) -> T:
        """Runs one slice of a longer read in the search thread."""
        return await self._run(1, work)

    async def _run(self, which: int, work: Callable[[Store], T]) -> T:
        loop, store = asyncio.get_running_loop(), self.stores[which]

        def attempt() -> Awaitable[T]:
            if self._closed:
                raise HistoryError(f"the job history {self._path} is closed")
            return loop.run_in_executor(self._threads[which], _locked, work, store)

        return await self._with_repair(attempt)

    def cached_bytes(self) -> int:
        """Returns the memory used by the chunk caches."""
        return sum(store.cached_bytes for store in self.stores)

    async def close(self) -> None:
        """Waits for running reads, then closes the connections."""
        self._closed = True
        loop = asyncio.get_running_loop()
        for thread, store in zip(self._threads, self.stores, strict=True):
            await loop.run_in_executor(None, thread.shutdown)
            store.close()


def _locked(work: Callable[[Store], T], store: Store) -> T:
    with store.lock:
        return work(store)
