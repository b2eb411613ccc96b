"""Celery's exception classes, and a function that rebuilds an exception from its name."""

from __future__ import annotations

import ast
import builtins
import sys
from collections.abc import Iterable
from typing import Any

from ...errors import NonRetryable, QuorateError, RetryLater


class CeleryError(Exception):
    """The base class of most exceptions in this package."""


class ImproperlyConfigured(CeleryError):
    """A setting or a task option is invalid or not supported."""


class NotRegistered(KeyError, CeleryError):
    """No task has that name."""

    def __str__(self) -> str:
        return repr(self.args[0]) if self.args else ""


class AlreadyRegistered(CeleryError):
    """A task with that name is already registered."""


class TimeoutError(CeleryError):
    """The task did not finish within the timeout of `get`."""


class OperationalError(CeleryError):
    """The cluster could not be reached, or did not accept the task."""


def unreachable(error: Exception) -> OperationalError:
    """Returns an OperationalError. If kombu is loaded, it is also kombu's OperationalError."""
    kombu_class = getattr(sys.modules.get("kombu.exceptions"), "OperationalError", OperationalError)
    if issubclass(OperationalError, kombu_class):
        return OperationalError(str(error))
    combined_class: type[OperationalError] = type(
        "OperationalError", (OperationalError, kombu_class), {}
    )
    return combined_class(str(error))


class EncodeError(CeleryError, TypeError):
    """An argument or a result cannot be serialised as JSON."""


class TaskPredicate(CeleryError):
    """The base class of exceptions that control a task's state instead of reporting an error."""


class Retry(TaskPredicate, RetryLater):
    """Raised by `self.retry` to end this run of the task and run it again later."""

    def __init__(
        self,
        message: str | None = None,
        exc: BaseException | None = None,
        when: Any = None,
        is_eager: bool = False,
        sig: Any = None,
        **more: Any,
    ) -> None:
        seconds = when if isinstance(when, (int, float)) else 0
        text = message or f"Retry{f' in {seconds:g}s' if seconds else ''}"
        RetryLater.__init__(self, seconds, f"{text}: {exc!r}" if exc is not None else text)
        self.exc, self.when, self.is_eager, self.sig = exc, when, is_eager, sig


class Ignore(TaskPredicate):
    """Ends the task without a result. It keeps its custom state, and no callback runs."""


class Reject(TaskPredicate):
    """Rejects the task. With `requeue` the task runs again, and otherwise it fails."""

    def __init__(self, reason: Any = None, requeue: bool = False) -> None:
        super().__init__(reason, requeue)
        self.reason, self.requeue = reason, requeue


class TaskError(CeleryError):
    """The base class of errors about the outcome of a task."""


class MaxRetriesExceededError(TaskError):
    """`self.retry` was called after the last allowed retry."""

    def __init__(self, *args: Any, task_args: Any = (), task_kwargs: Any = None) -> None:
        super().__init__(*args)
        self.task_args, self.task_kwargs = task_args, task_kwargs or {}


class TaskRevokedError(TaskError):
    """The task was revoked, or has expired."""


class ChordError(TaskError):
    """A task in the header of a chord has failed, so the body does not run."""


class TimeLimitExceeded(Exception):
    """The task ran longer than its `time_limit`, and was ended."""


class SoftTimeLimitExceeded(Exception):
    """Raised inside a task when it exceeds its `soft_time_limit`."""

    def __str__(self) -> str:
        return f"SoftTimeLimitExceeded{self.args}"


class WorkerLostError(Exception):
    """The process or worker that was running the task has died."""


TIMEOUT, LOST = "timeout", ("worker_lost", "ProcessCrashed", "worker_stopped")
LINE = "; so was the one before it"


def exception_of(error_type: str, message: str, modules: Iterable[str] = ()) -> BaseException:
    """Rebuilds an exception from its class name and message. The class is looked up in `modules`,
    in this module and in the builtins. If it is not found, a new class with that name is used."""
    if error_type == TIMEOUT:
        return TimeLimitExceeded(message)
    if error_type in LOST:
        return WorkerLostError(message)
    error_class = _class_of(error_type, modules)
    if error_class is None:
        error_class = type(
            error_type or "Exception", (Exception,), {"__module__": "quorate.celery"}
        )
    if issubclass(error_class, KeyError):  # The message of a KeyError is the repr of its argument.
        try:
            return error_class(ast.literal_eval(message))
        except (ValueError, SyntaxError):
            pass
    try:
        return error_class(message)
    except Exception:  # The constructor needs other arguments than a message.
        error = error_class.__new__(error_class)
        error.args = (message,)
        return error


def _class_of(name: str, modules: Iterable[str]) -> type[BaseException] | None:
    module_namespaces = (vars(sys.modules[module]) for module in modules if module in sys.modules)
    for namespace in (*module_namespaces, globals(), vars(builtins)):
        error_class = namespace.get(name)
        if isinstance(error_class, type) and issubclass(error_class, BaseException):
            return error_class
    return None


__all__ = [
    "AlreadyRegistered",
    "CeleryError",
    "ChordError",
    "EncodeError",
    "Ignore",
    "ImproperlyConfigured",
    "MaxRetriesExceededError",
    "NonRetryable",
    "NotRegistered",
    "OperationalError",
    "QuorateError",
    "Reject",
    "Retry",
    "SoftTimeLimitExceeded",
    "TaskError",
    "TaskPredicate",
    "TaskRevokedError",
    "TimeLimitExceeded",
    "TimeoutError",
    "WorkerLostError",
    "exception_of",
]
