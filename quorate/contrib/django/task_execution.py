"""Runs one of Django's tasks for a worker, with its context and signals."""

import asyncio
import inspect
import logging
from collections.abc import Callable
from typing import Any

from asgiref.sync import sync_to_async
from django.tasks import TaskContext, TaskResultStatus, signals, task_backends
from django.tasks.base import TaskError
from django.tasks.exceptions import TaskResultDoesNotExist
from django.utils import timezone
from django.utils.json import normalize_json

from ...application.context import Context
from ...errors import NonRetryable, QuorateError, RetryLater
from ...extend import end_task_call, short_traceback
from ...wire.parsing.size_limits import ATTEMPTS_SKIPPED_MIN
from .job_to_task_result import result
from .task_payloads_and_discovery import Call, as_called

logger = logging.getLogger("quorate.worker")

WITHOUT_ARGUMENTS = Call()  # For jobs that a schedule submits without a payload.


def function_for(task: Any, non_retryable: tuple[type[BaseException], ...]) -> Callable[..., Any]:
    """Wraps a Django task as a Quorate task function. Its module is set to `worker_app`, where a
    worker's child processes look it up."""

    def run(call: Call = WITHOUT_ARGUMENTS, *, ctx: Context) -> Any:
        attempt = Attempt(task, call, ctx, non_retryable)
        attempt.send_signal(signals.task_started)
        try:
            value = normalize_json(task.func(*attempt.arguments, **attempt.result.kwargs))
        except BaseException as error:
            if attempt.has_failed(error):
                attempt.send_signal(signals.task_finished)
            raise
        end_task_call(ctx)
        attempt.has_returned(value)
        return value

    async def run_async(call: Call = WITHOUT_ARGUMENTS, *, ctx: Context) -> Any:
        attempt_args = (task, call, ctx, non_retryable)
        attempt = (
            await asyncio.to_thread(Attempt, *attempt_args)
            if ctx.attempt > 1
            else Attempt(*attempt_args)
        )
        # Signal receivers may use the database.
        await sync_to_async(attempt.send_signal)(signals.task_started)
        try:
            value = normalize_json(await task.func(*attempt.arguments, **attempt.result.kwargs))
        except BaseException as error:
            if attempt.has_failed(error):
                await sync_to_async(attempt.send_signal)(signals.task_finished)
            raise
        end_task_call(ctx)
        await sync_to_async(attempt.has_returned)(value)
        return value

    wrapper: Callable[..., Any] = run_async if inspect.iscoroutinefunction(task.func) else run
    wrapper.__module__ = f"{__package__}.worker_app"
    wrapper.__name__ = wrapper.__qualname__ = task.module_path
    wrapper.__doc__ = task.func.__doc__
    return wrapper


class Attempt:
    """One execution of a Django task, with its `TaskResult` and its signals."""

    def __init__(
        self,
        task: Any,
        call: Call,
        ctx: Context,
        non_retryable: tuple[type[BaseException], ...],
    ) -> None:
        self.result = _result(task, call, ctx)
        self.arguments = list(self.result.args)
        if task.takes_context:
            self.arguments.insert(0, TaskContext(task_result=self.result))
        self._non_retryable: tuple[type[BaseException], ...] = (NonRetryable, *non_retryable)
        self._is_last_attempt = ctx.failures >= ctx.max_retries

    def send_signal(self, signal: Any) -> None:
        """Sends a Django signal. A receiver's exception is logged, and does not fail the job."""
        backend = task_backends[self.result.backend]
        signal.send_robust(type(backend), task_result=self.result)

    def has_returned(self, value: Any) -> None:
        object.__setattr__(self.result, "_return_value", value)
        self._end(TaskResultStatus.SUCCESSFUL)
        self.send_signal(signals.task_finished)

    def has_failed(self, error: BaseException) -> bool:
        """Records an error, and returns whether it is final. An interrupted attempt, or one that
        will be retried, is not final."""
        if not isinstance(error, (Exception, SystemExit)) or isinstance(error, RetryLater):
            return False
        error_class = type(error)
        path = f"{error_class.__module__}.{error_class.__qualname__}"
        task_error = TaskError(exception_class_path=path, traceback=short_traceback(error) + "\n")
        self.result.errors.append(task_error)
        is_final = self._is_last_attempt or isinstance(error, self._non_retryable)
        if is_final:
            self._end(TaskResultStatus.FAILED)
        return is_final

    def _end(self, status: Any) -> None:
        object.__setattr__(self.result, "status", status)
        object.__setattr__(self.result, "finished_at", timezone.now())


def _result(task: Any, call: Call, ctx: Context) -> Any:
    """Returns the running task's `TaskResult`. Earlier attempts are fetched from the cluster."""
    if ctx.attempt > 1:
        try:
            return task_backends[call.backend].get_result(ctx.job_id)
        except (QuorateError, TaskResultDoesNotExist) as error:
            logger.warning(
                "job %s could not load its earlier attempts, so its TaskResult lacks their "
                "errors: %s",
                ctx.job_id,
                error,
            )
    now = timezone.now()
    earlier_attempts = ctx.attempt - 1 if ctx.attempt <= ATTEMPTS_SKIPPED_MIN else ctx.failures
    return result(
        as_called(task, call, ctx.queue, call.backend),
        call.backend,
        call.id or ctx.job_id,
        call,
        status=TaskResultStatus.RUNNING,
        started_at=now,
        last_attempted_at=now,
        worker_ids=[""] * earlier_attempts + [ctx.worker_id],
    )
