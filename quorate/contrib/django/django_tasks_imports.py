"""Imports Django's tasks API from `django.tasks` (Django 6.0 and later), or from its backport
`django-tasks`, where some names differ."""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from typing import Any

PACKAGE = next((name for name in ("django.tasks", "django_tasks") if find_spec(name)), "")


class _Blank(type):
    """The metaclass of the placeholder `Nothing`. Reading an unknown attribute returns the class
    itself, because other modules read members of the names that the placeholder stands for.
    """

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return cls


class Nothing(Exception, metaclass=_Blank):
    """The placeholder for every name if neither package is installed. A project may use only Celery
    or Quorate tasks."""

    @staticmethod
    def all() -> list[Any]:
        """Stands in for `task_backends.all()`."""
        return []


def _of(module: str, *names: str) -> Any:
    """Returns the first of `names` that the module has, or the placeholder."""
    if not PACKAGE:
        return Nothing
    found = import_module(f"{PACKAGE}.{module}" if module else PACKAGE)
    return next(getattr(found, name) for name in names if hasattr(found, name))


task_backends = _of("", "task_backends")
BaseTaskBackend: Any = _of("backends.base", "BaseTaskBackend")
Task = _of("base", "Task")
TaskContext = _of("base", "TaskContext")
TaskError = _of("base", "TaskError")
TaskResult = _of("base", "TaskResult")
TaskResultStatus = _of("base", "TaskResultStatus")
InvalidTask = _of("exceptions", "InvalidTask", "InvalidTaskError")
InvalidTaskBackend = _of("exceptions", "InvalidTaskBackend", "InvalidTaskBackendError")
TaskResultDoesNotExist = _of("exceptions", "TaskResultDoesNotExist")
normalize_json = (
    import_module("django.utils.json").normalize_json
    if PACKAGE == "django.tasks"
    else _of("utils", "normalize_json")
)


def signal(name: str) -> Any:
    """Returns the signal `task_enqueued`, `task_started` or `task_finished`. The `signals` module
    is imported late, because it depends on the other modules of the tasks API.
    """
    return _of("signals", name)
