"""What all jobs of a worker know of a store that gives no answer.

One of them asks it again, the others wait for what that one finds: each try costs seconds of
retries inside the store's library, and a new connection half a second of CPU.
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
HOLD_SECONDS = 60.0  # that a finished job keeps its output and its slot for
AGAIN_SECONDS = 10.0  # for one that has to run again, or has not begun


class StoreOutage:
    """Of one worker. `is_on` while the store gives no answer."""

    def __init__(self) -> None:
        self.is_on = False
        self._asking = asyncio.Lock()

    async def read(self, work: Callable[[], T]) -> T:
        """Raises RetryLater when the store gives no answer: the job has done nothing yet."""
        if self.is_on and self._asking.locked():
            raise RetryLater(AGAIN_SECONDS, NO_ANSWER)
        try:
            async with self._asking if self.is_on else nullcontext():
                return await self._ask(work)
        except Unavailable as error:
            raise RetryLater(AGAIN_SECONDS, error.message) from None

    async def write(self, work: Callable[[], T]) -> T:
        """Waits for the store while the job may, as its work is done. Raises RetryLater."""
        last = NO_ANSWER
        if not self.is_on:
            try:
                return await self._ask(work)
            except Unavailable as error:
                last = error.message
        try:
            async with asyncio.timeout(_patience_seconds()), self._asking:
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


def _patience_seconds() -> float:
    """At most until shortly before the job of this task is out of time."""
    get_context = CURRENT.get(None)
    stop_at = get_context().stop_at if get_context is not None else 0.0
    left = stop_at - time.monotonic() - LOOK_SECONDS if stop_at else HOLD_SECONDS
    return min(left, HOLD_SECONDS)
