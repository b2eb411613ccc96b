"""Calls `on_failure` and sends `task_failure` for tasks that cannot do so themselves, because their
process has died or was killed at the time limit."""

from __future__ import annotations

import logging
from threading import Thread
from typing import TYPE_CHECKING, Any

import msgspec

from ...application.watchers import Outcome as Ended
from ...application.watchers import Watcher
from . import signals, states
from .exceptions import LOST, TIMEOUT, exception_of
from .execution import ExceptionInfo, Kept, Outcome, request_of_job, tell
from .request import Message, running

if TYPE_CHECKING:
    from ...application.context import Context
    from .app import Celery
    from .app.task import Task

logger = logging.getLogger("quorate.celery")


class Losses(Watcher):
    """Watches for failed jobs in the main process of a worker that has a process pool."""

    def __init__(self, app: Celery) -> None:
        self._app = app

    def failed(self, context: Context, error_type: str, message: str, outcome: Ended) -> None:
        """Reports a crash or a timeout in a new thread, because receivers may block."""
        task = self._app.tasks.get(context.name)
        if task is not None and outcome == "failed" and error_type in (TIMEOUT, *LOST):
            error = exception_of(error_type, message)
            Thread(target=self._report, args=(task, context, error), daemon=True).start()

    def _report(self, task: Task, context: Context, error: BaseException) -> None:
        try:
            client, thread = self._app.scheduler.sync_parts()
            payload: Any = thread.call(client.jobs.get(context.job_id)).payload
            request = request_of_job(task, msgspec.convert(payload, Message), context, Kept())
            with running(task, request):
                tell(task, request, Outcome(states.FAILURE, error, ExceptionInfo(error)))
        except Exception:
            logger.exception(
                "%s: on_failure and task_failure could not be called for job %s",
                task.name,
                context.job_id,
            )


def are_heard(app: Celery) -> bool:
    """Returns whether any task overrides `on_failure`, or `task_failure` has a receiver."""
    from .app.task import Task

    hooks = (type(task).on_failure for task in app.tasks.values())
    return bool(signals.task_failure.receivers) or any(
        hook is not Task.on_failure for hook in hooks
    )
