"""The tasks that an attempt of a durable function runs beside the function's own code."""

import asyncio
from collections.abc import Coroutine
from contextvars import Context as Variables
from typing import Any


class BackgroundWork(dict[bytes, asyncio.Task[None]]):
    """Maps the key of a cancelled call to the work that continues for it: a running thread, or a
    request in flight."""

    __slots__ = ("_tasks",)

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()  # The loop holds only weak references.

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs work in a task outside the function's context. Its error is not logged."""
        task = asyncio.get_running_loop().create_task(work, context=Variables())
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()

    def keep(self, key: bytes, work: Coroutine[Any, Any, None]) -> None:
        """Spawns the work, and lists it under the key until it has ended."""

        def forget(task: asyncio.Task[None]) -> None:
            if self.get(key) is task:
                del self[key]

        self[key] = self.spawn(work)
        self[key].add_done_callback(forget)
