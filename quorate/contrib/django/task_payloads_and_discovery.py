"""The job payload for a Django task, the mapping of task names, ids and priorities, and the
discovery of the modules that declare tasks."""

import logging
import re
import sys
import zlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import datetime
from functools import cache, lru_cache
from importlib import import_module
from pathlib import Path
from typing import Any
from uuid import uuid4

from django.apps import apps
from django.tasks import Task
from django.tasks.exceptions import InvalidTask
from django.utils.module_loading import autodiscover_modules
from msgspec import Struct

from ...extend import FrameworkCall

HASH_DIGITS = 8

logger = logging.getLogger("quorate")


SKIPPED_FOLDERS = frozenset({"migrations", "tests", "testing", "node_modules"})
# A module with tasks must import Django's `task` or Quorate's `Scheduler`.
TASK_IMPORTS = re.compile(
    rb"^from\s+(?:django[._]tasks[\w.]*\s+import\s+(?:\([^)]*|[^\n(]*)\btask\b"
    rb"|quorate[\w.]*\s+import\s+(?:\([^)]*|[^\n(]*)\bScheduler\b)",
    re.MULTILINE,
)


class Call(Struct, omit_defaults=True, kw_only=True):
    """The payload of a Django task's job. `id` is set if the result needed an id before the job was
    submitted."""

    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    enqueued_at: datetime | None = None
    priority: int = 0
    run_after: datetime | None = None
    backend: str = "default"
    id: str | None = None


@lru_cache(maxsize=10_000)
def framework_call(function: Callable[..., Any], takes_context: bool) -> FrameworkCall:
    return FrameworkCall(function, skipped=int(takes_context))


def job_priority(priority: int) -> int:
    """Maps Django's priority, 100 (first) to -100, to Quorate's, 1 (first) to 10. Only Django's
    default maps to Quorate's default."""
    if priority > 0:
        return 5 - -(-priority // 25)
    return 5 + -(priority // 20)


def new_id(name: str) -> str:
    """Returns a unique result id. It starts with a hash of the task's name, because the cluster
    needs both task and key to find a job."""
    return _hash_of(name) + uuid4().hex


def name_in(result_id: str) -> str | None:
    """Returns the name of the task in a result id, or None if this project has no such task."""
    name_hash = result_id[:HASH_DIGITS]
    for list_tasks in (loaded, _importable_tasks):
        for name in list_tasks():
            if _hash_of(name) == name_hash:
                return name
    return None


def _hash_of(name: str) -> str:
    return f"{zlib.crc32(name.encode()):0{HASH_DIGITS}x}"


def find_task(name: str) -> Any:
    """Returns the task with this dotted path, or None.

    Any submitter can choose the name, so the name never decides which module is imported.
    """
    return loaded_task(name) or _importable_tasks().get(name)


def loaded_task(name: str) -> Any:
    """Like `find_task`, but imports nothing."""
    module, _, attribute = name.rpartition(".")
    found: Any = getattr(sys.modules.get(module), "__dict__", {}).get(attribute)
    return found if issubclass(type(found), Task) and found.module_path == name else None


def as_called(task: Any, call: Call, queue: str, backend: str) -> Any:
    """Returns the task with the overrides that `using` applied when it was enqueued."""
    try:
        return replace(
            task,
            priority=call.priority,
            run_after=call.run_after,
            queue_name=queue,
            backend=backend,
        )
    except InvalidTask:  # The settings have changed since then.
        return task


@cache
def tasks() -> dict[str, Any]:
    """Imports all tasks of the project, and returns them by dotted path. Import errors
    propagate."""
    import_tasks()
    _loaded_tasks.cache_clear()  # It may have been filled in the middle of an import.
    return loaded()


def loaded() -> dict[str, Any]:
    """Returns the tasks in the modules that this process has already imported."""
    return _loaded_tasks(len(sys.modules))


@lru_cache(maxsize=1)
def _loaded_tasks(module_count: int) -> dict[str, Any]:
    """Returns the tasks in the imported modules, by dotted path. A task counts only in the module
    that defines it. `module_count` is only the cache key.
    """
    return {
        value.module_path: value
        for name, module in sys.modules.copy().items()
        for attribute, value in dict(getattr(module, "__dict__", {})).items()
        # Not isinstance, which would evaluate lazy objects.
        if issubclass(type(value), Task) and value.module_path == f"{name}.{attribute}"
    }


def _importable_tasks() -> dict[str, Any]:
    """Returns the tasks that can be imported. A web process must keep working even if a module
    imports only on workers."""
    _import_once()
    return loaded()


@cache
def _import_once() -> None:
    try:
        tasks()
    except Exception:
        logger.warning(
            "a module with Django tasks could not be imported in this process", exc_info=True
        )


def import_tasks() -> None:
    """Imports each installed app's `tasks` module, and its other modules that declare tasks.
    Workers must also know the tasks of a module that only a view imports."""
    autodiscover_modules("tasks")
    for name in sorted(_task_modules()):
        import_module(name)


def _task_modules() -> Iterator[str]:
    for app in apps.get_app_configs():
        if app.name.partition(".")[0] in ("django", "django_tasks", "quorate"):
            continue
        root = Path(app.path)
        for path in root.rglob("*.py"):
            parts = path.relative_to(root).with_suffix("").parts
            is_test = parts[-1].startswith("test") or not SKIPPED_FOLDERS.isdisjoint(parts)
            if is_test or not all(part.isidentifier() for part in parts):
                continue
            if TASK_IMPORTS.search(path.read_bytes()):
                yield ".".join((app.name, *(part for part in parts if part != "__init__")))
