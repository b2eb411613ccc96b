"""A call of one of Django's tasks as the payload of a job, and the names of both sides."""

from __future__ import annotations

import logging
import sys
import zlib
from dataclasses import replace
from datetime import datetime
from functools import cache, lru_cache
from typing import Any
from uuid import uuid4

from msgspec import Struct

from .discovery import import_tasks
from .tasks_api import InvalidTask, Task

HASH_DIGITS = 8

logger = logging.getLogger("quorate")


class Call(Struct, omit_defaults=True, kw_only=True):
    """`id` is given where the job had to have one before the cluster knew of it."""

    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    enqueued_at: datetime | None = None
    priority: int = 0
    run_after: datetime | None = None
    backend: str = "default"
    id: str | None = None


def job_priority(priority: int) -> int:
    """Of 1 (first) to 10, for one of Django's from 100 (first) to -100. What is above or below the
    default there is so here, too."""
    if priority > 0:
        return 5 - -(-priority // 25)
    return 5 + -(priority // 20)


def new_id(name: str) -> str:
    """One that nobody else has. It tells the task, as the cluster finds a job by key and task."""
    return _hash_of(name) + uuid4().hex


def name_in(result_id: str) -> str | None:
    """The task of a job with such an id; None if this project has none."""
    wanted = result_id[:HASH_DIGITS]
    for known in (loaded, _importable):
        for name in known():
            if _hash_of(name) == wanted:
                return name
    return None


def _hash_of(name: str) -> str:
    return f"{zlib.crc32(name.encode()):0{HASH_DIGITS}x}"


def find_task(name: str) -> Any:
    """The task at this path, or None. Whoever may submit chooses names, so only modules that the
    project itself has loaded are looked into."""
    module, _, attribute = name.rpartition(".")
    found: Any = getattr(sys.modules.get(module), "__dict__", {}).get(attribute)
    if issubclass(type(found), Task) and found.module_path == name:
        return found
    return _importable().get(name)


def as_called(task: Any, call: Call, queue: str, backend: str) -> Any:
    """The task with what `using` has changed."""
    try:
        return replace(
            task,
            priority=call.priority,
            run_after=call.run_after,
            queue_name=queue,
            backend=backend,
        )
    except InvalidTask:  # by settings that have changed since then
        return task


@cache
def tasks() -> dict[str, Any]:
    """All tasks of the project by their paths. Raises what its modules raise when they are
    imported."""
    import_tasks()
    _loaded.cache_clear()  # it may have looked while one of them was being imported
    return loaded()


def loaded() -> dict[str, Any]:
    """Those in modules that this process has imported."""
    return _loaded(len(sys.modules))


@lru_cache(maxsize=1)
def _loaded(modules: int) -> dict[str, Any]:
    """Each in the module of its function and under that name, where its path leads."""
    return {
        value.module_path: value
        for name, module in list(sys.modules.items())
        for attribute, value in list(getattr(module, "__dict__", {}).items())
        # Not by isinstance, for which lazy objects would do their work.
        if issubclass(type(value), Task) and value.module_path == f"{name}.{attribute}"
    }


def _importable() -> dict[str, Any]:
    """For web processes, which have to answer even if a module is for workers only."""
    _import_once()
    return loaded()


@cache
def _import_once() -> None:
    try:
        tasks()
    except Exception:
        logger.warning("not all modules with tasks can be imported here", exc_info=True)
