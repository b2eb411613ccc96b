"""Imports Django's tasks API from `django.tasks` (Django 6.0 and later), or from its backport
`django-tasks`, where some names differ."""

from importlib import import_module
from importlib.util import find_spec
from typing import Any

PACKAGE = next((name for name in ("django.tasks", "django_tasks") if find_spec(name)), "")


class _PlaceholderMeta(type):
    """The metaclass of the placeholder `Nothing`. Reading an unknown attribute returns the class
    itself, because other modules read members of the names that the placeholder stands for.
    """

    def __getattr__(cls, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return cls


class Nothing(Exception, metaclass=_PlaceholderMeta):
    """The placeholder for every name if neither package is installed. A project may use only the
    tasks of a Scheduler."""

    @staticmethod
    def all() -> list[Any]:
        """Stands in for `task_backends.all()`."""
        return []


def _import_name(module: str, *names: str) -> Any:
    """Returns the first of `names` that the module has, or the placeholder."""
    if not PACKAGE:
        return Nothing
    imported_module = import_module(f"{PACKAGE}.{module}" if module else PACKAGE)
    return next(getattr(imported_module, name) for name in names if hasattr(imported_module, name))


task_backends = _import_name("", "task_backends")
BaseTaskBackend: Any = _import_name("backends.base", "BaseTaskBackend")
Task = _import_name("base", "Task")
TaskContext = _import_name("base", "TaskContext")
TaskError = _import_name("base", "TaskError")
TaskResult = _import_name("base", "TaskResult")
TaskResultStatus = _import_name("base", "TaskResultStatus")
InvalidTask = _import_name("exceptions", "InvalidTask", "InvalidTaskError")
InvalidTaskBackend = _import_name("exceptions", "InvalidTaskBackend", "InvalidTaskBackendError")
TaskResultDoesNotExist = _import_name("exceptions", "TaskResultDoesNotExist")
normalize_json = (
    import_module("django.utils.json").normalize_json
    if PACKAGE == "django.tasks"
    else _import_name("utils", "normalize_json")
)


def signal(name: str) -> Any:
    """Returns the signal `task_enqueued`, `task_started` or `task_finished`. The `signals` module
    is imported late, because it depends on the other modules of the tasks API.
    """
    return _import_name("signals", name)
