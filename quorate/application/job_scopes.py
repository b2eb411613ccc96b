"""Runs jobs inside the context managers of `app.hooks.job_scope`.

A scope may hold a transaction, which a crash or an exception rolls back. But a saved step never
runs again, so its rows would be lost. A step inside a scope therefore stops the job before it runs,
unless the scope is declared with `steps_commit`. A checkpoint is refused for the same reason.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from typing import Any

from .context import WAIT_FOR_RESULT, Context
lazy from .attempts.checkpoints import Step

Call = Callable[[], Any]


class JobScope:
    """The middleware of one scope, for plain and for async tasks."""

    def __init__(self, make: Call, name: str, *, steps_commit: bool) -> None:
        self._make = make
        self.name = name
        self.refusal = "" if steps_commit else _refusal_of_steps(name)
        self._is_plain = False  # Whether `make` has returned a plain context manager in a thread.

    def around_plain(self, context: Context, call: Call) -> Any:
        scope = self._make()
        if not isinstance(scope, AbstractContextManager):
            self._require_async(scope)
            return call()
        self._is_plain = True
        with scope, self._refusing_steps(context):
            return call()

    async def around_async(self, context: Context, call: Call) -> Any:
        if self._is_plain and WAIT_FOR_RESULT.get(None) is not None:
            return await call()  # The job's thread has entered the scope.
        scope = self._make()
        with self._refusing_steps(context):
            if isinstance(scope, AbstractContextManager):
                with scope:
                    return await call()
            async with self._require_async(scope):
                return await call()

    @property
    def refusal_of_checkpoints(self) -> str:
        return (
            f"a checkpoint cannot be saved in the job scope {self.name}, because the next attempt "
            "would skip rows that were rolled back. Commit before each checkpoint, and pass "
            "steps_commit=True to job_scope"
        )

    def _require_async(self, scope: object) -> AbstractAsyncContextManager[Any]:
        if not isinstance(scope, AbstractAsyncContextManager):
            raise TypeError(
                f"the job scope {self.name} must return a context manager, not "
                f"{type(scope).__name__}: decorate a generator with @contextlib.contextmanager"
            )
        return scope

    @contextmanager
    def _refusing_steps(self, context: Context) -> Iterator[None]:
        """The undos of steps run after the scope has ended, and are not refused."""
        outer = context._refusing_scope
        context._refusing_scope = outer or (self if self.refusal else None)
        try:
            yield
        finally:
            context._refusing_scope = outer


def save_external_checkpoint(context: Context, state: Any) -> None:
    """Saves the progress of work that runs outside the worker. Unlike `Context.checkpoint`, it is
    allowed in every scope, because a scope's rollback does not undo such work."""
    context._checkpoints().keep(state)


def external_step(context: Context, name: str) -> Step:
    """Like `Context.step`, for progress that covers no rows, such as the start of a wait."""
    return context._checkpoints().step(name, lambda: context._has_seen_stop, lambda: None)


def _refusal_of_steps(name: str) -> str:
    return (
        f"Steps cannot run in the job scope {name}, because a crash would roll back the rows of "
        "saved steps. Open its transaction in app.hooks.step_scope instead. A scope without a "
        "transaction takes steps_commit=True."
    )
