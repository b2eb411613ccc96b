"""Generates light load during a drill, and measures the gaps in service.

Submissions use the ordinary client with its retries, so the gaps are those that users would see.
"""

import asyncio
import time
from collections.abc import Iterable
from itertools import pairwise
from typing import Any, NamedTuple

from ...clients.client import Client
from ...errors import QuorateError

PER_SECOND = 20.0


class AckedSubmission(NamedTuple):
    """An acknowledged submission, with its monotonic time."""

    at: float
    job_id: str


class BackgroundLoad:
    """Submits one job every 50 ms until it is stopped."""

    def __init__(self, client: Client, queue: str, **options: Any) -> None:
        """Sets up the load. `options` are those of `client.submit`."""
        self._client = client
        self._options = {"queue": queue, **options}
        self._interval = 1.0 / PER_SECOND
        self._in_flight: set[asyncio.Task[None]] = set()
        self._task: asyncio.Task[None] | None = None
        self._acked = asyncio.Event()
        self.acks: list[AckedSubmission] = []
        self.refused: list[str] = []

    def start(self) -> None:
        self._task = asyncio.get_running_loop().create_task(self._run())

    async def stop(self) -> None:
        """Stops submitting, and waits for the submissions in flight."""
        if self._task is None:
            return
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        self._task = None
        await asyncio.gather(*self._in_flight)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            task = loop.create_task(self._submit())
            self._in_flight.add(task)
            task.add_done_callback(self._in_flight.discard)
            await asyncio.sleep(self._interval)

    async def _submit(self) -> None:
        try:
            handle = await self._client.submit("drill.quick", **self._options)
        except QuorateError as error:
            self.refused.append(str(error))
            return
        self.acks.append(AckedSubmission(time.monotonic(), handle.id))
        self._acked.set()

    async def until_ack_after(self, moment: float) -> None:
        """Waits until a submission is acknowledged after `moment`."""
        while not self.acks or self.acks[-1].at <= moment:
            self._acked.clear()
            await self._acked.wait()


def longest_gap(moments: Iterable[float], since: float, until: float) -> float:
    """Returns the longest gap between events in [since, until]. The first gap counts from the last
    event before `since`, because an outage may begin slightly earlier."""
    times = sorted(moments)
    before = [t for t in times if t < since][-1:]
    inside = [t for t in times if since <= t <= until]
    points = [*(before or [since]), *inside, until]
    return max(b - a for a, b in pairwise(points))
