"""`on_failure` and `task_failure` for tasks that cannot tell their end themselves, as their process
has died, or was killed at its time limit."""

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
    """For workers whose tasks run in processes."""

    def __init__(self, app: Celery) -> None:
        self._app = app

    def failed(self, context: Context, error_type: str, message: str, outcome: Ended) -> None:
        """Receivers may wait, so they have a thread. What a task has raised it has told itself."""
        task = self._app.tasks.get(context.name)
        if task is not None and outcome == "failed" and error_type in (TIMEOUT, *LOST):
            error = exception_of(error_type, message)
            Thread(target=self._tell, args=(task, context, error), daemon=True).start()

    def _tell(self, task: Task, context: Context, error: BaseException) -> None:
        try:
            client, thread = self._app.scheduler.sync_parts()
            payload: Any = thread.call(client.jobs.get(context.job_id)).payload
            request = request_of_job(task, msgspec.convert(payload, Message), context, Kept())
            with running(task, request):
                tell(task, request, Outcome(states.FAILURE, error, ExceptionInfo(error)))
        except Exception:
            logger.exception(
                "%s: nobody was told that job %s has failed", task.name, context.job_id
            )


def are_heard(app: Celery) -> bool:
    """Whether somebody wants to know."""
    from .app.task import Task

    hooks = (type(task).on_failure for task in app.tasks.values())
    return bool(signals.task_failure.receivers) or any(
        hook is not Task.on_failure for hook in hooks
    )
