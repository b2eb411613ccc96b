"""Adds the current job's fields to the records of `logging` and structlog, in any kind of task."""

import logging
import sys
import threading
from collections.abc import Mapping, MutableMapping
from types import FrameType
from typing import Any

from ...application.context import Context, current
from ...extend import log_event

NAMES = ("job_id", "task", "attempt", "queue")

_PROCESSORS_LOCK = threading.Lock()


def _context() -> Context | None:
    try:
        return current()
    except LookupError:
        return None


def _fields(context: Context) -> Mapping[str, Any]:
    values = (context.job_id, context.name, context.attempt, context.queue)
    return dict(zip(NAMES, values, strict=True))


class JobFields(logging.Filter):
    """A handler filter that adds `job_id`, `task`, `attempt` and `queue` to each log record, for
    `%(job_id)s` or a JSON formatter.

    Args:
        outside: The value of these fields outside a job. None leaves them out.
    """

    def __init__(self, outside: str | None = "") -> None:
        super().__init__()
        self._outside = outside

    def filter(self, record: logging.LogRecord) -> bool:
        """Adds the fields that the record does not already have, and never drops the record."""
        context = _context()
        if context is not None:
            fields = _fields(context)
        elif self._outside is not None:
            fields = dict.fromkeys(NAMES, self._outside)
        else:
            return True
        for name, value in fields.items():
            vars(record).setdefault(name, value)
        return True


def job_fields(logger: Any, method: str, event: MutableMapping[str, Any]) -> Any:
    """Adds the job's fields to each event, as a structlog processor. Put it first. Events that
    bypass `logging` are also copied into the job's log, as the renderer gets them."""
    bypasses_logging = logger is not None and not isinstance(logger, logging.Logger)
    is_copied_later = bypasses_logging and _copy_before_renderer(sys._getframe(1))
    context = _context()
    if context is None:
        return event
    if bypasses_logging and not is_copied_later:
        log_event(context, method, event)
    for name, value in _fields(context).items():
        event.setdefault(name, value)
    return event


def _copy_before_renderer(caller: FrameType) -> bool:
    """Adds `_copy_event` to the calling logger's processors, after those that may hide data.
    Returns False if that is impossible. structlog shows a processor no other way to its chain."""
    processors = getattr(caller.f_locals.get("self"), "_processors", None)
    if not isinstance(processors, list) or job_fields not in processors[:-1]:
        return False
    if _copy_event not in processors:
        with _PROCESSORS_LOCK:
            if _copy_event not in processors:
                processors.insert(-1, _copy_event)
    return True


def _copy_event(logger: Any, method: str, event: Any) -> Any:
    if (context := _context()) is not None and not isinstance(logger, logging.Logger):
        log_event(context, method, event if isinstance(event, Mapping) else {"event": event})
    return event
