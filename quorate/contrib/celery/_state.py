"""A replacement for `celery._state`. That module is private, but programs import it to get the
current application and task."""

from __future__ import annotations

from .app import current_application as get_current_app
from .app.task import Task
from .request import current


def get_current_task() -> Task | None:
    """Returns the task that runs in this thread."""
    task_and_request = current()
    return task_and_request[0] if task_and_request else None


__all__ = ["get_current_app", "get_current_task"]
