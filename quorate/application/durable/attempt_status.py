"""Says whether an attempt of a durable function may continue, and stops it."""

import asyncio
from collections.abc import Collection
from typing import Any, NoReturn

from ...errors import ReplayDiverged
lazy from ..context import Context
lazy from .background_work import BackgroundWork
lazy from .open_call import OpenCall
lazy from .task_scope import TaskScope

POLL_SECONDS = 0.1
# The delay before a call of a stopped function is refused, because the code may retry in a loop.
REFUSED_SECONDS = 0.1
RUNNING_STEPS_SECONDS = 300.0  # How long a stop for a refused result waits for parallel steps.


class AttemptStatus:
    """The phase of one attempt. `open_calls` is a live view of its open calls."""

    def __init__(
        self,
        context: Context,
        scope: TaskScope,
        open_calls: Collection[OpenCall],
        background: BackgroundWork,
    ) -> None:
        self._context = context
        self._scope = scope
        self._open = open_calls
        self._background = background
        self.is_live = False  # The function has gone beyond its saved work.
        self.is_finishing = False  # The function has returned or raised.
        self.has_left = False  # The function is suspended.
        self.halted: BaseException | None = None  # See `halt`.
        self.mistake: BaseException | None = None  # See `mistakes`.

    @property
    def main_task(self) -> asyncio.Task[Any] | None:
        """The task that runs an async function. It is None for a plain function."""
        return self._context.main_task if self._scope.root is None else self._scope.root.task

    @property
    def is_busy(self) -> bool:
        """Whether code outside durable calls may continue without another input."""
        if self._scope.root is not None:
            return any(branch.is_busy for branch in self._scope.branches)
        threads = self._context.threads
        return not (self._open if threads is None else threads.has_own)

    @property
    def is_lost(self) -> bool:
        return self.has_left or self._context._stop_reason == "lost"

    @property
    def is_interrupted(self) -> bool:
        """Whether a later attempt continues the function. `finally` must not run its steps then,
        because that attempt continues inside the `try`."""
        return self.has_left or (self._context._cancelled and self._context.will_resume)

    @property
    def is_refused(self) -> bool:
        if self.is_finishing or self.halted is not None or self.has_left:
            return True
        return self._context._stop_reason is not None and self.is_interrupted

    async def refuse(self) -> NoReturn:
        if not self.is_finishing:
            await asyncio.sleep(REFUSED_SECONDS)
        raise asyncio.CancelledError(
            "another attempt continues this job, so this attempt is cancelled"
        )

    def tasks(self) -> list[asyncio.Task[Any]]:
        """Returns the tasks that take part in durable calls. Any other task may serve other jobs
        too, like that of a connection pool, so it is never cancelled."""
        durable = (branch.task for branch in self._scope.branches if branch.is_durable)
        tasks = (self.main_task, *durable, *(call.task for call in self._open))
        return [*dict.fromkeys(filter(None, tasks))]

    def halt(self, error: BaseException) -> None:
        """Ends the attempt with this error, which the function's handlers cannot act on."""
        self.halted = error
        for task in self.tasks():
            task.cancel()

    async def stop(self, problem: str) -> NoReturn:
        """Stops the job because its code does not match its journal."""
        self.halt(ReplayDiverged(problem))
        await self.refuse()

    def halt_after_running_steps(self, problem: str) -> asyncio.Task[None]:
        """Stops the job. No call begins from now on, but running steps may save their results,
        because they would otherwise run again."""
        self.halted = self.halted or ReplayDiverged(problem)

        async def halt_when_idle() -> None:
            loop = asyncio.get_running_loop()
            deadline = loop.time() + RUNNING_STEPS_SECONDS
            while self.has_running_step and loop.time() < deadline:  # noqa: ASYNC110 - no event
                await asyncio.sleep(POLL_SECONDS)
            if self.halted is not None and not self.is_finishing:
                self.halt(self.halted)

        return self._background.spawn(halt_when_idle())

    def note_mistake(self, error: BaseException) -> None:
        self.mistake = self.mistake or error

    @property
    def has_running_step(self) -> bool:
        return any(call.kind == "step" and call.state == "running" for call in [*self._open])

    async def stop_after_running_steps(self, problem: str) -> NoReturn:
        """Stops the job because the code cannot be given the result of a call."""
        await asyncio.wait((self.halt_after_running_steps(problem),))
        await self.refuse()
