"""Observers of this process's submissions and jobs, such as error trackers, tracing and metrics.

`quorate.integrations` registers them. Without watchers there is no overhead.
"""

import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import wraps
from typing import Any, Literal
lazy from logging import LogRecord

from ..clients.submission_telemetry_hooks import WATCHERS as WATCHERS  # noqa: PLC0414
from ..clients.submission_telemetry_hooks import (
    SubmissionWatcher,
    enter_all_watchers,
    log_watcher_errors,
)
from ..errors import NonRetryable, RetryLater
from .context import Context, current
lazy from ..wire.jobs import JobView
lazy from .tasks import Task

# The outcome of an attempt. "stopped" means that it was told to stop, or another worker has the
# job.
Outcome = Literal["completed", "failed", "retried", "postponed", "stopped"]
SEEN = "_quorate_seen"  # set on an exception that the watchers have already seen


class Watcher(SubmissionWatcher):
    """The base class of telemetry integrations (watchers), which observe submissions and jobs. An
    exception in one of its methods is logged and affects no job."""

    async def prepare_attempt(self, context: Context, task: Task[Any]) -> None:
        """Loads what `running` needs for an attempt of an async task. It is not called for a
        `ContextStub` whose job no cluster knows."""

    def prepare_attempt_sync(self, context: Context, task: Task[Any]) -> None:
        """Does the same for a plain task, in its thread or process."""

    def running(self, context: Context, task: Task[Any]) -> AbstractContextManager[Any]:
        """Returns a context manager that is entered around the task's function, in its thread or
        process."""
        return nullcontext()

    def failed(self, context: Context, error_type: str, message: str, outcome: Outcome) -> None:
        """Handles an attempt that has failed outside the function, or whose process has died."""

    def lost(self, job: JobView) -> None:
        """Handles a job that has failed for good because its worker was lost. Another worker of
        the task calls it in a thread. Several workers may report the same attempt."""

    def ended(self, name: str, queue: str, seconds: float, outcome: Outcome) -> None:
        """Handles the end of any attempt on this worker."""

    @staticmethod
    def outcome_of(context: Context, error: BaseException | None, task: Task[Any]) -> Outcome:
        """Returns the outcome of an attempt whose function has returned, or has raised `error`.
        Call it in `running`."""
        return outcome_of(context, error, task)

    @staticmethod
    def is_failure_record(record: LogRecord | None) -> bool:
        """Returns whether this is the worker's own log record of a failed attempt. A watcher that
        also reads the log would otherwise report the failure twice."""
        from .attempts import exception_reports

        return getattr(record, "pathname", "") == exception_reports.__file__


def watch(watcher: Watcher, *, is_first: bool = False) -> None:
    """Registers a watcher for this process, replacing any earlier one of the same class. The first
    watcher that has a trace context passes it to submitted jobs."""
    others = [each for each in WATCHERS if type(each) is not type(watcher)]
    WATCHERS[:] = [watcher, *others] if is_first else [*others, watcher]


def with_watchers(task: Task[Any], function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns the task's function, wrapped in the registered watchers."""
    if not WATCHERS:
        return function

    if inspect.iscoroutinefunction(function):

        @wraps(function)
        async def run_async(**arguments: Any) -> Any:
            for watcher in _preparing_watchers():
                with log_watcher_errors():
                    await watcher.prepare_attempt(current(), task)
            with _watch_attempt(task):
                return await function(**arguments)

        return run_async

    @wraps(function)
    def run(**arguments: Any) -> Any:
        for watcher in _preparing_watchers():
            with log_watcher_errors():
                watcher.prepare_attempt_sync(current(), task)
        with _watch_attempt(task):
            return function(**arguments)

    return run


def _preparing_watchers() -> list[Watcher]:
    return [] if getattr(current(), "_has_no_job", False) else WATCHERS


@contextmanager
def _watch_attempt(task: Task[Any]) -> Iterator[None]:
    context = current()
    try:
        with enter_all_watchers(lambda watcher: watcher.running(context, task)):
            yield
    except BaseException as error:
        with suppress(Exception):  # A user's class may refuse new attributes.
            setattr(error, SEEN, True)
        raise


def outcome_of(context: Context, error: BaseException | None, task: Task[Any]) -> Outcome:
    """Returns the outcome of an attempt whose function has returned, or has raised `error`."""
    if error is None:
        return "completed"
    if context._stop_reason not in (None, "timeout"):
        return "stopped"
    if isinstance(error, RetryLater):
        return "postponed"
    is_final = isinstance(error, (NonRetryable, *task.non_retryable))
    is_final_timeout = context._stop_reason == "timeout" and "timeout" not in task.repeats
    return _failure_outcome(context, is_final=is_final or is_final_timeout)


def _failure_outcome(context: Context, *, is_final: bool) -> Outcome:
    return "failed" if is_final or not context.has_next_attempt else "retried"


def notify_failed(
    context: Context, error_type: str, message: str, error: BaseException | None, *, is_final: bool
) -> None:
    """Reports a failure to the watchers, unless they saw the function raise it."""
    causes = (error, error.__cause__ if error is not None else None)
    if any(getattr(each, SEEN, False) for each in causes):
        return
    outcome = _failure_outcome(context, is_final=is_final)
    for watcher in WATCHERS:
        with log_watcher_errors():
            watcher.failed(context, error_type, message, outcome)


def wants_lost_jobs() -> bool:
    return any(getattr(type(each), "lost", Watcher.lost) is not Watcher.lost for each in WATCHERS)


def notify_lost(job: JobView) -> None:
    for watcher in WATCHERS:
        with log_watcher_errors():
            watcher.lost(job)


def notify_ended(name: str, queue: str, seconds: float, outcome: Outcome) -> None:
    """Reports the end of an attempt to the watchers."""
    for watcher in WATCHERS:
        with log_watcher_errors():
            watcher.ended(name, queue, seconds, outcome)
