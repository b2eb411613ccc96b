"""Warns when a worker starts if the application relies on behaviour that only Celery itself has."""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Iterator
from typing import Any

from .app import Celery
from .app.task import Task
from .conf import TIME_LIMIT_FLAG
from .registry import annotations_of
from .schedules import is_custom
from .unsupported_attribute import USE_TRANSPORT

logger = logging.getLogger("quorate.celery")

LOCKING_ADD_ONS = frozenset({"celery_once", "celery_singleton"})
NAMES_MAX = 5  # The most tasks that one warning names.


def warn_of_differences(app: Celery) -> None:
    """Call this after the start-up signals, whose receivers may add tasks or set up Sentry."""
    names_by_text: dict[str, list[str]] = {}
    for name, task in app.tasks.items():
        if not name.startswith("celery."):
            for text in _task_differences(app, task):
                names_by_text.setdefault(text, []).append(name)
    for text, names in names_by_text.items():
        more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
        logger.warning("%s%s: %s %s", ", ".join(names[:NAMES_MAX]), more, text, USE_TRANSPORT)
    if _sentry_integrations() and "quorate" not in _sentry_integrations():
        logger.warning(
            "Sentry's Celery integration does not see these tasks. Add QuorateIntegration() from "
            "quorate.integrations.sentry to sentry_sdk.init(), or run Celery itself with "
            'broker_url="quorate://...".'
        )


def warn_of_other_applications(app: Celery, module: str) -> None:
    """Pool processes look for a task in the first application of its module."""
    values = getattr(sys.modules.get(module), "__dict__", {}).values()
    if next((each for each in values if issubclass(type(each), Celery)), app) is not app:
        logger.warning(
            "The module %s creates another Celery application first, so the prefork pool cannot "
            "find the tasks of %s. Move the other application to a module of its own. %s",
            module, app.main, USE_TRANSPORT,
        )  # fmt: skip


def _task_differences(app: Celery, task: Task) -> Iterator[str]:
    kind, conf = type(task), app.conf
    if (kind.apply_async is not Task.apply_async or app._overrides_send_task) and any(
        entry.get("task") == task.name and not is_custom(entry.get("schedule"))
        for entry in (conf.beat_schedule or {}).values()
    ):
        yield "An overridden apply_async() or send_task() is not called for runs of beat_schedule."
    if any(base.__module__.partition(".")[0] in LOCKING_ADD_ONS for base in kind.__mro__):
        yield (
            "The locks of celery-once and celery-singleton are not taken in canvases and "
            "schedules. To prevent duplicates of a task, pass key= to apply_async()."
        )
    if any(inspect.isfunction(value) for _, value in annotations_of(app, task)):
        yield "A function in task_annotations is called without the task as its first argument."
    has_limit = task.time_limit or conf.task_time_limit or conf.get(TIME_LIMIT_FLAG)
    if has_limit and kind.after_return is not Task.after_return:
        yield "after_return() is not called after a hard time limit."
    if task.throws and "quorate" in _sentry_integrations():
        yield "Sentry also gets the exceptions in `throws`, unless they are in its ignore_errors."


def _sentry_integrations() -> Any:
    """Returns the integrations by name, which are empty unless the program has set up Sentry."""
    get_client = getattr(sys.modules.get("sentry_sdk"), "get_client", None)
    return getattr(get_client(), "integrations", {}) if get_client else {}
