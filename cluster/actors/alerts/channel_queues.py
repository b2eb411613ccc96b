"""Sends notifications through one FIFO queue (lane) per channel. A slow server therefore delays no
other channel, and each channel's messages arrive in order."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence

from cluster.actors.alerts.sender import NotSent
from quorate.wire.frames.from_node import Assignment

LANE_MAX = 10  # Messages per lane. Further messages are deferred.

Deliver = Callable[[Assignment], Awaitable[NotSent | None]]
PutOff = Callable[[Sequence[Assignment], NotSent | None], Awaitable[None]]


class Lanes:
    """The send queues of all channels. `deliver` sends one message and returns its error, if any.
    `put_off` defers unsent messages, after such an error or because their lane is full."""

    def __init__(self, deliver: Deliver, put_off: PutOff) -> None:
        self._deliver = deliver
        self._defer = put_off
        self._waiting: dict[str, deque[Assignment]] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def jobs(self) -> int:
        """The number of messages that are being sent or are waiting."""
        return sum(map(len, self._waiting.values()))

    async def add(self, jobs: dict[str, list[Assignment]]) -> None:
        """Queue jobs by channel name. Re-raises the exception of any lane that has crashed."""
        for task in [task for task in self._tasks if task.done()]:
            self._tasks.remove(task)
            task.result()
        for name, new in jobs.items():
            lane = self._waiting.get(name)
            if lane is None:
                lane = self._waiting[name] = deque()
                self._tasks.add(asyncio.create_task(self._run(name, lane)))
            room = LANE_MAX - len(lane)
            lane.extend(new[:room])
            if new[room:]:
                await self._defer(new[room:], None)

    async def _run(self, name: str, lane: deque[Assignment]) -> None:
        while lane:
            error = await self._deliver(lane[0])
            lane.popleft()
            if error is not None and not error.is_final and lane:
                # These would hit the same error, perhaps after the same long wait.
                behind = [*lane]
                lane.clear()
                await self._defer(behind, error)
        del self._waiting[name]

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()
