"""The exceptions that programs written for Celery catch and raise, and how one that a worker has
told of by its name becomes an exception again."""

from __future__ import annotations

import ast
import builtins
import sys
from collections.abc import Iterable
from typing import Any

from ...errors import NonRetryable, QuorateError, RetryLater


class CeleryError(Exception):
    """Base of what is raised here."""


class ImproperlyConfigured(CeleryError):
    """A setting, or an option of a task, that nothing here could keep. The text names the way."""


class NotRegistered(KeyError, CeleryError):
    """No task has that name."""

    def __str__(self) -> str:
        return repr(self.args[0]) if self.args else ""


class AlreadyRegistered(CeleryError):
    """A second task of that name."""


class TimeoutError(CeleryError):
    """The task had not ended when the patience of `get` did."""


class OperationalError(CeleryError):
    """The cluster could not be reached, or has not taken the task."""


def unreachable(error: Exception) -> OperationalError:
    """Programs catch it by kombu's name, too, which is another class where kombu is installed."""
    theirs = getattr(sys.modules.get("kombu.exceptions"), "OperationalError", OperationalError)
    if issubclass(OperationalError, theirs):
        return OperationalError(str(error))
    both: type[OperationalError] = type("OperationalError", (OperationalError, theirs), {})
    return both(str(error))


class EncodeError(CeleryError, TypeError):
    """An argument or a result that has no form in JSON."""


class TaskPredicate(CeleryError):
    """Raised in a task to say how it goes on, rather than that it has failed."""


class Retry(TaskPredicate, RetryLater):
    """The task runs again. Raised by `self.retry`."""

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
    """The task keeps the state that it has said itself, and nothing is called after it."""


class Reject(TaskPredicate):
    """The task is not for this worker: with `requeue` it runs again, else it has failed."""

    def __init__(self, reason: Any = None, requeue: bool = False) -> None:
        super().__init__(reason, requeue)
        self.reason, self.requeue = reason, requeue


class TaskError(CeleryError):
    """Something is wrong with how a task has gone."""


class MaxRetriesExceededError(TaskError):
    """`self.retry` was called once too often."""

    def __init__(self, *args: Any, task_args: Any = (), task_kwargs: Any = None) -> None:
        super().__init__(*args)
        self.task_args, self.task_kwargs = task_args, task_kwargs or {}


class TaskRevokedError(TaskError):
    """The task was revoked, or has expired."""


class ChordError(TaskError):
    """A task before the body of a chord has failed, so the body never runs."""


class TimeLimitExceeded(Exception):
    """The task ran longer than its `time_limit`, and was ended."""


class SoftTimeLimitExceeded(Exception):
    """Raised in a task when its `soft_time_limit` is over."""

    def __str__(self) -> str:
        return f"SoftTimeLimitExceeded{self.args}"


class WorkerLostError(Exception):
    """The process that ran the task is gone."""


TIMEOUT, LOST = "timeout", ("worker_lost", "ProcessCrashed", "worker_stopped")
LINE = "; so was the one before it"


def exception_of(error_type: str, message: str, modules: Iterable[str] = ()) -> BaseException:
    """What was raised in a worker, as far as that is known here: the class is looked for among the
    builtin ones, Celery's, and what `modules` import. Another gets a class of that name."""
    if error_type == TIMEOUT:
        return TimeLimitExceeded(message)
    if error_type in LOST:
        return WorkerLostError(message)
    kind = _class_of(error_type, modules)
    if kind is None:
        kind = type(error_type or "Exception", (Exception,), {"__module__": "quorate.celery"})
    if issubclass(kind, KeyError):  # shows its argument as source text
        try:
            return kind(ast.literal_eval(message))
        except (ValueError, SyntaxError):
            pass
    try:
        return kind(message)
    except Exception:  # it wants other arguments than a text
        made = kind.__new__(kind)
        made.args = (message,)
        return made


def _class_of(name: str, modules: Iterable[str]) -> type[BaseException] | None:
    own = (vars(sys.modules[module]) for module in modules if module in sys.modules)
    for names in (*own, globals(), vars(builtins)):
        kind = names.get(name)
        if isinstance(kind, type) and issubclass(kind, BaseException):
            return kind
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
