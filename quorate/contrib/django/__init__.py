"""The Django integration: a backend for `django.tasks`, `manage.py quorate_worker`, and jobs in the
admin.

    TASKS = {
        "default": {"BACKEND": "quorate.django.TaskBackend", "OPTIONS": {"application": "shop"}}
    }
    INSTALLED_APPS = [..., "quorate.django"]        # for the command, the admin and the outbox

`TaskBackend` submits jobs, and `app` is the application that workers run. Names are imported
lazily, because Django imports this package before its applications are ready.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .backend import TaskBackend
    from .options import job_options
    from .worker_app import app

_MODULE_BY_NAME = {"TaskBackend": "backend", "job_options": "options", "app": "worker_app"}


if not TYPE_CHECKING:  # With `__getattr__`, a type checker would accept misspelt names.

    def __getattr__(name: str) -> Any:
        if name not in _MODULE_BY_NAME:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(importlib.import_module(f".{_MODULE_BY_NAME[name]}", __name__), name)


__all__ = ["TaskBackend", "app", "job_options"]
