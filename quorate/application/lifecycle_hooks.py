"""Lifecycle hooks and middleware for workers, pool processes and jobs.

Without hooks, task functions are called directly, with no overhead.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from ..errors import QuorateError, TaskDefinitionError
from ..utils import django_connections
from .context import Context, current
from .telemetry_observers import with_watchers

if TYPE_CHECKING:
    from .tasks import Task

logger = logging.getLogger("quorate.worker")

F = TypeVar("F", bound=Callable[..., Any])
Call = Callable[[], Any]


class HookFailed(QuorateError):
    """A `worker_start` or `process_start` hook raised an exception."""

    code = "hook_failed"


class Hooks:
    """The decorators of `app.hooks`. Hooks run in the order of their registration, and stop hooks
    in the reverse order."""

    def __init__(self) -> None:
        self._worker_start: list[Callable[[], Any]] = []
        self._worker_stop: list[Callable[[], Any]] = []
        self._process_start: list[Callable[[], Any]] = []
        self._process_stop: list[Callable[[], Any]] = []
        self._before: list[Callable[[Context], Any]] = []
        self._after: list[Callable[[Context, BaseException | None], Any]] = []
        self._around: list[Callable[[Context, Call], Any]] = []

    def worker_start(self, hook: F) -> F:
        """Registers a plain or async hook that runs on the worker's event loop before it takes
        jobs."""
        self._worker_start.append(hook)
        return hook

    def worker_stop(self, hook: F) -> F:
        """Registers a hook that runs on the worker's event loop after its last job."""
        self._worker_stop.append(hook)
        return hook

    def process_start(self, hook: F) -> F:
        """Registers a plain function that runs at the start of each process that runs jobs,
        including the worker's own process."""
        self._process_start.append(_require_sync(hook))
        return hook

    def process_stop(self, hook: F) -> F:
        """Registers a plain function that runs when a process that runs jobs exits, unless the
        process is killed."""
        self._process_stop.append(_require_sync(hook))
        return hook

    def before_job(self, hook: F) -> F:
        """Registers `hook(ctx)` to run before each job, in the job's thread, process or event loop.

        An exception in the hook fails the job. An async hook applies only to async tasks.
        """
        self._before.append(hook)
        return hook

    def after_job(self, hook: F) -> F:
        """Registers `hook(ctx, error)` to run after each job, where `before_job` hooks run.

        `error` is None after a success. An exception in the hook is logged and does not affect the
        job.
        """
        self._after.append(hook)
        return hook

    def around_job(self, hook: F) -> F:
        """Registers the middleware `hook(ctx, call)`, whose return value is the job's result.

        `call()` runs the task. An async hook wraps async tasks and awaits `call()`. A plain hook
        wraps plain functions.
        """
        self._around.append(hook)
        return hook

    # -- for workers -----------------------------------------------------------------------------

    async def start_worker(self) -> None:
        """Runs the `worker_start` hooks. Raises HookFailed."""
        for hook in self._worker_start:
            try:
                await _maybe_await(hook())
            except Exception as error:
                raise _hook_error(hook, error) from error

    async def stop_worker(self) -> None:
        for hook in reversed(self._worker_stop):
            try:
                await _maybe_await(hook())
            except Exception:
                logger.exception("the lifecycle hook %s failed", _name(hook))

    def start_process(self) -> None:
        """Runs the `process_start` hooks. Raises HookFailed."""
        for hook in self._process_start:
            try:
                hook()
            except Exception as error:
                raise _hook_error(hook, error) from error

    def stop_process(self) -> None:
        for hook in reversed(self._process_stop):
            try:
                hook()
            except Exception:
                logger.exception("the lifecycle hook %s failed", _name(hook))

    def wrap(self, task: Task[Any]) -> Callable[..., Any]:
        """Returns the task's function, wrapped in the hooks and watchers that apply to it."""
        function = task.function
        is_async = inspect.iscoroutinefunction(function)
        before = [hook for hook in self._before if is_async or not _is_async(hook)]
        after = [hook for hook in self._after if is_async or not _is_async(hook)]
        around = [hook for hook in self._around if is_async == _is_async(hook)]
        if django_connections.is_django_in_use():
            if is_async:
                shared = django_connections.shared()
                before.insert(0, shared.begin)
                after.append(shared.end)
            else:
                before.insert(0, django_connections.refresh_django_connections)
                after.append(django_connections.refresh_django_connections)
        if not (before or after or around):
            return with_watchers(task, function)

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
                for after_hook in after:
                    try:
                        after_hook(context, failure)
                    except Exception:
                        logger.exception("the lifecycle hook %s failed", _name(after_hook))

        async def run_async(**arguments: Any) -> Any:
            context, failure = current(), None
            try:
                for hook in before:
                    await _maybe_await(hook(context))
                return await chain(context, arguments)()
            except BaseException as error:
                failure = error
                raise
            finally:
                for after_hook in after:
                    try:
                        await _maybe_await(after_hook(context, failure))
                    except Exception:
                        logger.exception("the lifecycle hook %s failed", _name(after_hook))

        return with_watchers(task, run_async if is_async else run)


def _is_async(hook: Callable[..., Any]) -> bool:
    return inspect.iscoroutinefunction(hook)


def _require_sync(hook: F) -> F:
    if _is_async(hook):
        raise TaskDefinitionError(
            f"the lifecycle hook {_name(hook)} must be a plain function, not async"
        )
    return hook


def _name(hook: Callable[..., Any]) -> str:
    return getattr(hook, "__name__", repr(hook))


def _hook_error(hook: Callable[..., Any], error: Exception) -> HookFailed:
    return HookFailed(f"the hook {_name(hook)} failed: {type(error).__name__}: {error}")


async def _maybe_await(value: Any) -> Any:
    return await value if isinstance(value, Awaitable) else value
