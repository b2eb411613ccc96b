"""Adds the current job's fields to the records of `logging` and structlog, in any kind of task."""

from __future__ import annotations

import logging
import sys
from collections.abc import Mapping, MutableMapping
from typing import Any

from ...application.attempts.log_and_print_capture import PrintedLines, text_of_event
from ...application.context import CURRENT, Context

NAMES = ("job_id", "task", "attempt", "queue")


def _context() -> Context | None:
    get_context = CURRENT.get(None)
    return None if get_context is None else get_context()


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
    """A structlog processor that adds the job's fields to each event. Put it first. It also copies
    events that bypass `logging` into the job's log."""
    context = _context()
    if context is None:
        return event
    is_kept = logger is None or isinstance(logger, logging.Logger)
    if not is_kept and not isinstance(sys.stdout, PrintedLines):
        context.log(f"{method.upper()} {text_of_event(event)}")
    for name, value in _fields(context).items():
        event.setdefault(name, value)
    return event
