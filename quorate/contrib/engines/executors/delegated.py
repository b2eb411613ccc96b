"""Jobs that another engine runs. They outlive the worker that watches them.

A worker that leaves hands them back at once, also when it is drained: another one goes on watching,
and nothing of the work is lost.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

from ....application.context import Context
from ....errors import RetryLater
from ....executors.base import Executor, Tools
from ..base import GRACE_SECONDS, Engine, run


class Delegated(Executor):
    """`start` of each kind awaits `follow`, with an engine that knows what to run."""

    looks_after = False
    """Whether it implements `left` and `discard`, for work whose worker has died."""

    needs_result = False
    """Whether every program that it runs reports a result, as the runner of functions does."""

    def __init__(self, tools: Tools) -> None:
        self.staying: set[int] = set()  # they have a grace to end, and are not hanging in it
        self._tasks: set[asyncio.Task[Any]] = set()
        self._is_leaving = False
        tools.on_leaving.append(self._leave)

    def _leave(self) -> None:
        self._is_leaving = True
        for task in self._tasks:
            task.cancel()

    async def follow(
        self,
        context: Context,
        engine: Engine,
        payload: Any,
        *,
        grace_seconds: float = GRACE_SECONDS,
    ) -> Any:
        """`payload` is what the program gets by `quorate.attach()`."""
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self.staying.add(context.job_number)
        try:
            return await run(
                context,
                engine,
                payload,
                grace_seconds=grace_seconds,
                needs_result=self.needs_result,
            )
        except asyncio.CancelledError:
            if not self._is_leaving or context.cancelled:
                raise asyncio.CancelledError from None  # where it waited tells nobody anything
            task.uncancel()
            raise RetryLater(0, "The worker is stopping. Another worker will take over.") from None
        finally:
            self.staying.discard(context.job_number)
            self._tasks.discard(task)

    async def left(self) -> Iterable[str]:
        """The names of all work that its engine has of jobs, whoever follows it."""
        return ()

    async def discard(self, name: str) -> None:
        """No job waits for that one any more."""
