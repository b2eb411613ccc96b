"""What watches the submissions and jobs of this process: error trackers, traces, metrics.

`quorate.integrations` registers them. Without any, neither a submission nor a job pays for it.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import wraps
from typing import TYPE_CHECKING, Any, Literal

from ..clients.submission_watchers import WATCHERS as WATCHERS  # noqa: PLC0414
from ..clients.submission_watchers import SubmissionWatcher, harmless, within_all
from ..errors import NonRetryable, RetryLater
from .context import Context, current

if TYPE_CHECKING:
    from .tasks import Task


# What became of an attempt. `stopped`: somebody asked for it, or another worker has the job.
Outcome = Literal["completed", "failed", "retried", "postponed", "stopped"]
SEEN = "_quorate_seen"  # set on an exception that left the function, which was watched


class Watcher(SubmissionWatcher):
    """Each method does nothing by itself. What one raises is logged, and hurts no job."""

    def running(self, context: Context, task: Task[Any]) -> AbstractContextManager[Any]:
        """Around the function of a task, in its thread or process; it sees what is raised."""
        return nullcontext()

    def failed(self, context: Context, error_type: str, message: str, outcome: Outcome) -> None:
        """An attempt has failed outside of the function, or its process has died."""

    def ended(self, name: str, queue: str, seconds: float, outcome: Outcome) -> None:
        """An attempt at this worker, of whatever kind, has ended."""


def watch(watcher: Watcher, *, is_first: bool = False) -> None:
    """From now on, for this process; in place of an earlier one of its kind. The first one that
    knows a trace hands it to jobs."""
    others = [each for each in WATCHERS if type(each) is not type(watcher)]
    WATCHERS[:] = [watcher, *others] if is_first else [*others, watcher]


def watched(task: Task[Any], function: Callable[..., Any]) -> Callable[..., Any]:
    """The function of a task, with them around it."""
    if not WATCHERS:
        return function

    if inspect.iscoroutinefunction(function):

        @wraps(function)
        async def run_async(**arguments: Any) -> Any:
            with _running(task):
                return await function(**arguments)

        return run_async

    @wraps(function)
    def run(**arguments: Any) -> Any:
        with _running(task):
            return function(**arguments)

    return run


@contextmanager
def _running(task: Task[Any]) -> Iterator[None]:
    context = current()
    try:
        with within_all(lambda watcher: watcher.running(context, task)):
            yield
    except BaseException as error:
        with suppress(Exception):  # a class of the user's may refuse new attributes
            setattr(error, SEEN, True)
        raise


def outcome_of(context: Context, error: BaseException | None, task: Task[Any]) -> Outcome:
    """Of an attempt whose function has ended like this."""
    if error is None:
        return "completed"
    if context.stop_reason not in (None, "timeout"):
        return "stopped"
    if isinstance(error, RetryLater):
        return "postponed"
    is_final = isinstance(error, (NonRetryable, *task.non_retryable))
    is_late = context.stop_reason == "timeout" and "timeout" not in task.repeats
    return _failure(context, is_final=is_final or is_late)


def _failure(context: Context, *, is_final: bool) -> Outcome:
    return "failed" if is_final or context.failures >= context.max_retries else "retried"


def tell_failed(
    context: Context, error_type: str, message: str, error: BaseException | None, *, is_final: bool
) -> None:
    """A failure that the function itself has not raised; those have been seen."""
    causes = (error, error.__cause__ if error is not None else None)
    if any(getattr(each, SEEN, False) for each in causes):
        return
    outcome = _failure(context, is_final=is_final)
    for watcher in WATCHERS:
        with harmless():
            watcher.failed(context, error_type, message, outcome)


def tell_ended(name: str, queue: str, seconds: float, outcome: Outcome) -> None:
    """An attempt at this worker has ended."""
    for watcher in WATCHERS:
        with harmless():
            watcher.ended(name, queue, seconds, outcome)
