"""What an application does around its jobs: at the start and end of workers and processes, before
and after each job, and in place of the call itself.

An application without hooks pays nothing: its functions are called as they are.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from ..errors import QuorateError, TaskDefinitionError
from . import django_connections
from .context import Context, current
from .watchers import watched

if TYPE_CHECKING:
    from .tasks import Task

logger = logging.getLogger("quorate.worker")

F = TypeVar("F", bound=Callable[..., Any])
Call = Callable[[], Any]


class HookFailed(QuorateError):
    """The application could not do what it wants to do when a worker or process starts."""

    code = "hook_failed"


class Hooks:
    """`app.hooks`. Each method is a decorator; hooks run in the order in which they stand, at the
    end of a worker or process in the opposite one."""

    def __init__(self) -> None:
        self._worker_start: list[Callable[[], Any]] = []
        self._worker_stop: list[Callable[[], Any]] = []
        self._process_start: list[Callable[[], Any]] = []
        self._process_stop: list[Callable[[], Any]] = []
        self._before: list[Callable[[Context], Any]] = []
        self._after: list[Callable[[Context, BaseException | None], Any]] = []
        self._around: list[Callable[[Context, Call], Any]] = []

    def worker_start(self, hook: F) -> F:
        """Once per worker, on its event loop, before it takes jobs; plain or `async def`."""
        self._worker_start.append(hook)
        return hook

    def worker_stop(self, hook: F) -> F:
        """Once per worker, on its event loop, after its last job."""
        self._worker_stop.append(hook)
        return hook

    def process_start(self, hook: F) -> F:
        """In each process that runs jobs, the worker's own included; a plain function."""
        self._process_start.append(_plain(hook))
        return hook

    def process_stop(self, hook: F) -> F:
        """The same at the end of a process, unless it is killed."""
        self._process_stop.append(_plain(hook))
        return hook

    def before_job(self, hook: F) -> F:
        """`hook(ctx)`, where the function is about to run: in its thread or process, or on the
        loop. An exception fails the job. One with `async def` serves async tasks only."""
        self._before.append(hook)
        return hook

    def after_job(self, hook: F) -> F:
        """`hook(ctx, error)` at the same place after the function, whatever its end; `error` is
        None for a success. What the hook raises is logged and changes nothing."""
        self._after.append(hook)
        return hook

    def around_job(self, hook: F) -> F:
        """Middleware: `hook(ctx, call)` returns what `call()` does, or something else. One with
        `async def` is for async tasks and awaits `call()`, a plain one is for plain functions."""
        self._around.append(hook)
        return hook

    # -- for workers -----------------------------------------------------------------------------

    async def start_worker(self) -> None:
        """Raises HookFailed."""
        for hook in self._worker_start:
            try:
                await _settled(hook())
            except Exception as error:
                raise _failed(hook, error) from error

    async def stop_worker(self) -> None:
        for hook in reversed(self._worker_stop):
            try:
                await _settled(hook())
            except Exception:
                logger.exception("the hook %s failed", _name(hook))

    def start_process(self) -> None:
        """Raises HookFailed."""
        for hook in self._process_start:
            try:
                hook()
            except Exception as error:
                raise _failed(hook, error) from error

    def stop_process(self) -> None:
        for hook in reversed(self._process_stop):
            try:
                hook()
            except Exception:
                logger.exception("the hook %s failed", _name(hook))

    def wrap(self, task: Task[Any]) -> Callable[..., Any]:
        """The function of a task with all that is to happen around it."""
        function = task.function
        is_async = inspect.iscoroutinefunction(function)
        before = [hook for hook in self._before if is_async or not _is_async(hook)]
        after = [hook for hook in self._after if is_async or not _is_async(hook)]
        around = [hook for hook in self._around if is_async == _is_async(hook)]
        if django_connections.are_used():
            if is_async:
                shared = django_connections.shared()
                before.insert(0, shared.begin)
                after.append(shared.end)
            else:
                before.insert(0, django_connections.refresh)
                after.append(django_connections.refresh)
        if not (before or after or around):
            return watched(task, function)

        def chain(context: Context, arguments: dict[str, Any]) -> Call:
            call: Call = partial(function, **arguments)
            for hook in reversed(around):
                call = partial(hook, context, call)
            return call

        def run(**arguments: Any) -> Any:
            context, failure = current(), None
            try:
                for hook in before:
                    hook(context)
                return chain(context, arguments)()
            except BaseException as error:
                failure = error
                raise
            finally:
                for end in after:
                    try:
                        end(context, failure)
                    except Exception:
                        logger.exception("the hook %s failed", _name(end))

        async def run_async(**arguments: Any) -> Any:
            context, failure = current(), None
            try:
                for hook in before:
                    await _settled(hook(context))
                return await chain(context, arguments)()
            except BaseException as error:
                failure = error
                raise
            finally:
                for end in after:
                    try:
                        await _settled(end(context, failure))
                    except Exception:
                        logger.exception("the hook %s failed", _name(end))

        return watched(task, run_async if is_async else run)


def _is_async(hook: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(hook)


def _plain(hook: F) -> F:
    if _is_async(hook):
        raise TaskDefinitionError(f"the hook {_name(hook)} must be a plain function, not async")
    return hook


def _name(hook: Callable[..., Any]) -> str:
    return getattr(hook, "__name__", repr(hook))


def _failed(hook: Callable[..., Any], error: Exception) -> HookFailed:
    return HookFailed(f"the hook {_name(hook)} failed: {type(error).__name__}: {error}")


async def _settled(value: Any) -> Any:
    return await value if isinstance(value, Awaitable) else value
