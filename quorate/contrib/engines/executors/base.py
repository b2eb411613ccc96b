"""The base class for jobs that an external engine runs. Such work outlives the worker that monitors
it.

A worker that stops or is drained hands these jobs back at once. Another worker then resumes
monitoring, so no work is lost.
"""

import asyncio
from collections.abc import Iterable
from typing import Any

from ....application.context import Context
from ....errors import RetryLater
from ....executors import Executor, Tools
from ..base import GRACE_SECONDS, Engine, run_on_engine


class EngineExecutor(Executor):
    """An executor that delegates to an external engine. A subclass's `start` builds the `Engine`
    for the job and awaits `follow`."""

    cleans_up_orphans = False
    """Whether the executor implements `left` and `discard`, which clean up after dead workers."""

    needs_result = False
    """Whether every program must report a result, as the runner of functions does."""

    def __init__(self, tools: Tools) -> None:
        # Monitored jobs. They have their own grace period, so the worker must not treat them as
        # hung.
        self.staying: set[int] = set()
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
        """Starts or reattaches to the work, and monitors it until it ends. The program receives
        `payload` from `quorate.attach()`."""
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self.staying.add(context.job_number)
        try:
            return await run_on_engine(
                context,
                engine,
                payload,
                grace_seconds=grace_seconds,
                needs_result=self.needs_result,
            )
        except asyncio.CancelledError:
            if not self._is_leaving or context.cancelled:
                raise asyncio.CancelledError from None  # The traceback would tell the user nothing.
            task.uncancel()
            raise RetryLater(
                0,
                "The worker is stopping, and the job keeps running on its external engine. "
                "Another worker will take over.",
            ) from None
        finally:
            self.staying.discard(context.job_number)
            self._tasks.discard(task)

    async def left(self) -> Iterable[str]:
        """Returns the names of all Quorate work on the engine, whichever worker monitors it."""
        return ()

    async def discard(self, name: str) -> None:
        """Removes work from the engine that no job waits for any more."""
