"""Finds out what the application's filters leave of a log record.

A handler's filter may change a record, replace it with a copy, or drop it. Only the handler sees
the last two, so `Handler.filter` is replaced by a function that notes each verdict.
"""

import copy
import logging
from collections.abc import Iterator
from contextvars import ContextVar
from typing import Any, Self

from ...clients.texts.log_masking import record_message
from ...clients.texts.logging_setup import is_default_log_handler

Verdict = logging.LogRecord | None  # None means that a filter has dropped the record.

_VERDICTS: ContextVar[dict[logging.Filterer, Verdict]] = ContextVar("quorate_log_verdicts")


def apply_filters(filterer: logging.Filterer, record: logging.LogRecord) -> Verdict:
    """Returns the record as the filters of a logger or handler have left it."""
    verdict = logging.Filterer.filter(filterer, record)
    return verdict if isinstance(verdict, logging.LogRecord) else None


def filter_and_note(self: logging.Filterer, record: logging.LogRecord) -> logging.LogRecord | bool:
    """Replaces `Handler.filter`."""
    verdict = apply_filters(self, record)
    if (verdicts := _VERDICTS.get(None)) is not None:
        verdicts[self] = verdict
    return verdict or False


class HandlerVerdicts:
    """Collects the verdicts of the handlers that run inside a `with` block."""

    def __enter__(self) -> Self:
        self._verdicts: dict[logging.Filterer, Verdict] = {}
        self._token = _VERDICTS.set(self._verdicts)
        return self

    def __exit__(self, *reason: object) -> None:
        _VERDICTS.reset(self._token)

    def shown(self, logger: logging.Logger, record: logging.LogRecord) -> Verdict:
        """Returns the record as the handlers show it, or None if all of them have dropped it. If
        they disagree, a changed copy wins."""
        handlers = [*_handlers_of(logger)]
        handlers = [each for each in handlers if self._has_a_say(each, record)]
        if not handlers:
            return record
        verdicts = [self._verdicts.get(each, record) for each in handlers if _is_on(each, record)]
        verdicts = verdicts or [_verdict_if_on(handler, record) for handler in handlers]
        passed = [each for each in verdicts if each is not None]
        for each in passed:
            if each is not record and record_message(each) != record_message(record):
                return each
        copies = [each for each in passed if each is not record]
        return next(iter(copies or passed), None)

    def _has_a_say(self, handler: logging.Handler, record: logging.LogRecord) -> bool:
        """The worker's own handler passes every record, unless the application gave it a filter."""
        if not is_default_log_handler(handler):
            return True
        return self._verdicts.get(handler, record) is not record or record.levelno < handler.level


def _handlers_of(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    while logger is not None:
        yield from (each for each in logger.handlers if not isinstance(each, logging.NullHandler))
        logger = logger.parent if logger.propagate else None


def _is_switch(log_filter: object) -> bool:
    """These filters of Django turn a handler off, whatever a record contains."""
    return type(log_filter).__name__ in ("RequireDebugTrue", "RequireDebugFalse")


def _is_on(handler: logging.Handler, record: logging.LogRecord) -> bool:
    switches: Iterator[Any] = filter(_is_switch, handler.filters)
    return record.levelno >= handler.level and all(each.filter(record) for each in switches)


def _verdict_if_on(handler: logging.Handler, record: logging.LogRecord) -> Verdict:
    """A job's log also keeps a record for which no handler is on, so that no filter has seen it."""
    filters = logging.Filterer()
    filters.filters = [each for each in handler.filters if not _is_switch(each)]
    try:
        return apply_filters(filters, copy.copy(record))
    except Exception:  # The filter does not expect such a record.
        return None
