"""Coordinates the jobs of a worker during an outage of the store for large outputs.

One job probes the store while the others wait. Each probe costs seconds of retries in the store's
library, and a new connection costs half a second of CPU time.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import TypeVar

from ..application.context import CURRENT
from ..clients.job_threads import run_apart
from ..errors import RetryLater, Unavailable

T = TypeVar("T")

logger = logging.getLogger("quorate.worker")

NO_ANSWER = "the store of large outputs gives no answer"
LOOK_SECONDS = 1.0
HOLD_SECONDS = 60.0  # how long a finished job keeps its output and slot
AGAIN_SECONDS = 10.0  # the delay of a deferred job


class StoreOutage:
    """One worker's circuit breaker for the store. `is_on` is true during an outage."""

    def __init__(self) -> None:
        self.is_on = False
        self._asking = asyncio.Lock()

    async def read(self, work: Callable[[], T]) -> T:
        """Runs a read. Raises RetryLater during an outage, because the job has not started yet."""
        if self.is_on and self._asking.locked():
            raise RetryLater(AGAIN_SECONDS, NO_ANSWER)
        try:
            async with self._asking if self.is_on else nullcontext():
                return await self._ask(work)
        except Unavailable as error:
            raise RetryLater(AGAIN_SECONDS, error.message) from None

    async def write(self, work: Callable[[], T]) -> T:
        """Runs a write. The job's work is done, so it waits out an outage as long as it can, and
        only then raises RetryLater."""
        last = NO_ANSWER
        if not self.is_on:
            try:
                return await self._ask(work)
            except Unavailable as error:
                last = error.message
        try:
            async with asyncio.timeout(_wait_limit_seconds()), self._asking:
                while self.is_on:
                    await asyncio.sleep(LOOK_SECONDS)
                    with suppress(Unavailable):
                        return await self._ask(work)
        except TimeoutError:
            raise RetryLater(AGAIN_SECONDS, last) from None
        return await self.write(work)

    async def _ask(self, work: Callable[[], T]) -> T:
        try:
            found = await run_apart(work)
        except Unavailable as error:
            if not self.is_on:
                logger.warning("%s; jobs that need it wait", error.message)
            self.is_on = True
            raise
        if self.is_on:
            logger.info("the store of large outputs answers again")
        self.is_on = False
        return found


def _wait_limit_seconds() -> float:
    """Returns how long to wait for the store, which ends shortly before the current job's
    timeout."""
    get_context = CURRENT.get(None)
    stop_at = get_context().stop_at if get_context is not None else 0.0
    left = stop_at - time.monotonic() - LOOK_SECONDS if stop_at else HOLD_SECONDS
    return min(left, HOLD_SECONDS)
