"""The context variables with which a job starts."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from contextvars import Context as Variables
from contextvars import copy_context
from functools import partial
from types import coroutine
from typing import Any, TypeVar

from ..clients.strict_mode import warn_once
from ..wire.compatibility import INHERITED_VARIABLES, Mode
from .library_settings import IMMUTABLE, inherit_settings, settings_copier

T = TypeVar("T")

# Libraries set these variables merely by being used, and create new values where they are missing.
HARMLESS_VARIABLES = (
    *IMMUTABLE,
    "quorate_",
    "simulated_",
    "asgiref.",
    "current_context",
    "decimal_context",
    "client_init_debug",
    "current_scope",
    "isolation_scope",
    "current_async_library",
)


class StartVariables:
    """The context variables with which each job of one worker or pool process starts.

    Call the start and stop hooks through `run` or `run_async`. For a named application they run in
    `empty`, so jobs get only the variables that the hooks have set, and the settings of libraries.
    """

    def __init__(self, mode: Mode, empty: Variables) -> None:
        self._own = empty if INHERITED_VARIABLES.applies_to(mode) else None
        if self._own is not None:
            inherit_settings(self._own)

    def run(self, hook: Callable[[], T]) -> T:
        return hook() if self._own is None else self._own.run(hook)

    async def run_async(self, work: Coroutine[Any, Any, T]) -> T:
        """Awaits `work` in the caller's asyncio task, to which a hook may bind a task group."""
        result: T = await (work if self._own is None else _with_variables(self._own, work))
        return result

    def copy(self) -> Variables:
        return copy_context() if self._own is None else self._own.copy()

    def settings_copier(self) -> Callable[[], None] | None:
        """Returns the function that each job calls first, if there is one. Call it after the
        hooks."""
        return None if self._own is None else settings_copier(self._own)

    def for_one_job(self) -> Variables:
        variables = self.copy()
        if (copy_settings := self.settings_copier()) is not None:
            variables.run(copy_settings)
        return variables

    def warn_if_inherited(self) -> None:
        """Warns if jobs will share variables that no hook has set. Call it before the hooks."""
        if self._own is not None:
            return
        names = {variable.name for variable in self.copy()}
        if shared := sorted(name for name in names if not name.startswith(HARMLESS_VARIABLES)):
            warn_once(
                f"all jobs share the values of the context variables {', '.join(shared)}, which "
                "were set before the worker started. Jobs that share a database session commit and "
                "roll back each other's work. Give each job its own with app.hooks.job_scope "
                "(with Scheduler(name=...), jobs do not inherit these variables)",
                once_per=INHERITED_VARIABLES,
            )


@coroutine
def _with_variables(
    variables: Variables, work: Coroutine[Any, Any, Any]
) -> Generator[Any, Any, Any]:
    """Runs each step of the coroutine with these context variables."""
    step: Callable[[], Any] = partial(work.send, None)
    while True:
        try:
            awaited = variables.run(step)
        except StopIteration as end:
            return end.value
        try:
            step = partial(work.send, (yield awaited))
        except BaseException as error:  # The coroutine handles it, as under a plain `await`.
            step = partial(work.throw, error)
