"""What Django's tasks are made of: built in from Django 6.0 on, and before that the package
`django-tasks`, which has the same under other names."""

from __future__ import annotations

from importlib import import_module
from importlib.util import find_spec
from typing import Any

PACKAGE = next((name for name in ("django.tasks", "django_tasks") if find_spec(name)), "")


class _Blank(type):
    """Has each attribute, as others take apart what they import from here."""

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return cls


class Nothing(Exception, metaclass=_Blank):
    """In place of each name where neither is installed: a project may have Celery's tasks or
    Quorate's only."""

    @staticmethod
    def all() -> list[Any]:
        """Of backends."""
        return []


def _of(module: str, *names: str) -> Any:
    """The first of these names that the module has."""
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
    """`task_enqueued`, `task_started` or `task_finished`. Its module needs the others first."""
    return _of("signals", name)
