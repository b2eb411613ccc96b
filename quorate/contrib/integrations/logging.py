"""Adds the current job's fields to the records of `logging` and structlog, in any kind of task."""

import logging
from collections.abc import Mapping, MutableMapping
from typing import Any

from ...application.context import Context, current
from ...extend import log_event

NAMES = ("job_id", "task", "attempt", "queue")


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
    """Adds the job's fields to each event, as a structlog processor. Put it first. It also copies
    events that bypass `logging` into the job's log."""
    context = _context()
    if context is None:
        return event
    if logger is not None and not isinstance(logger, logging.Logger):
        log_event(context, method, event)
    for name, value in _fields(context).items():
        event.setdefault(name, value)
    return event
