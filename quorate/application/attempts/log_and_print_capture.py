"""Copies what a job writes with `logging` or `print` to the job's log.

`Logger.handle` is replaced to copy a record after the application's handlers have run, because
their filters may hide data. A handler would not do: a later configuration of `logging` would remove
it, and a root handler changes how unconfigured `logging` behaves. A record factory masks secrets
before any filter sees them.
"""

import logging
import sys
from collections.abc import Callable, Mapping
from typing import Any, TextIO

from ...clients.texts.log_masking import (
    mask_log_record,
    mask_text,
    record_message,
)
from ..context import CURRENT, Context
from .attempt_log_buffer import with_traceback
from .log_filters import HandlerVerdicts, filter_and_note

# Loggers that are not copied: those that write to the job's log themselves or describe the worker,
# and asyncio's, which reports unrelated jobs' objects during garbage collection.
NOT_KEPT = ("quorate.", "asyncio", "sentry_sdk.")
TASK_LOGGERS = "quorate.task."
# The job's log already shows these fields.
SHOWN_FIELDS = ("event", "level", "timestamp", "job_id", "task", "attempt", "queue")
OPEN_LINES_MAX = 1000


def capture_logs() -> None:
    """Starts copying the log records of jobs in this process to their job logs."""
    logging.Logger.handle = _handle_and_capture  # type: ignore[method-assign]
    logging.Handler.filter = filter_and_note  # type: ignore[method-assign]
    previous_factory = logging.getLogRecordFactory()
    if getattr(previous_factory, "masks_records", False):
        return

    def masking_factory(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = previous_factory(*args, **kwargs)
        if record.name is None:  # `logging.makeLogRecord` fills in the record later.
            return record
        mask_log_record(record)
        return record

    masking_factory.masks_records = True  # type: ignore[attr-defined]
    logging.setLogRecordFactory(masking_factory)


def _handle_and_capture(self: logging.Logger, record: logging.LogRecord) -> None:
    if self.disabled or not (passed := self.filter(record)):
        return
    if isinstance(passed, logging.LogRecord):
        record = passed
    get_context = CURRENT.get(None)
    if get_context is None or not _is_kept(str(record.name), get_context):
        self.callHandlers(record)
        return
    level = record.levelname  # A formatter may add colours to it.
    with HandlerVerdicts() as verdicts:
        self.callHandlers(record)
    context = get_context()
    if context._captures_logs and (shown := verdicts.shown(self, record)) is not None:
        context.log(_format_record(shown, level))


# Handlers such as loguru's find their caller by counting frames, or by skipping those of `logging`.
# So the replacement adds no frame, and has the file name of the original.
_handle_and_capture.__code__ = _handle_and_capture.__code__.replace(
    co_filename=logging.Logger.handle.__code__.co_filename
)


def _is_kept(name: str, get_context: Callable[[], Context]) -> bool:
    """Of Quorate's loggers, only the children of `ctx.logger` are copied."""
    if name.startswith(TASK_LOGGERS):
        return name.startswith(f"{TASK_LOGGERS}{get_context().name}.")
    return not name.startswith(NOT_KEPT)


def text_of_event(event: Mapping[str, Any]) -> str:
    """Formats a structlog event as its message followed by name=value pairs."""
    fields = {
        name: value for name, value in event.items() if name[:1] != "_" and name not in SHOWN_FIELDS
    }
    return " ".join([str(event.get("event", "")), *(f"{n}={v!r}" for n, v in fields.items())])


def log_event(context: Context, level: str, event: Mapping[str, Any]) -> None:
    """Writes an event that a logging library prints itself to the job's log, unless the worker
    already copies everything that is printed. The message is under the key "event"."""
    if context._captures_logs and not isinstance(sys.stdout, StdoutTee):
        context.log(f"{level.upper()} {text_of_event(event)}")


def _format_record(record: logging.LogRecord, level: str) -> str:
    is_event = isinstance(record.msg, dict) and "event" in record.msg
    message = text_of_event(record.msg) if is_event else record_message(record)  # type: ignore
    return with_traceback(record, level, message)


class StdoutTee:
    """A wrapper of `sys.stdout` that also writes the lines that a job prints to its log."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._partial_lines: dict[tuple[str, int], str] = {}  # unfinished lines, by attempt

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        get_context = CURRENT.get(None)
        if get_context is not None:
            self._capture(get_context(), text)
        self._stream.write(mask_text(text))
        return len(text)

    def _capture(self, context: Context, text: str) -> None:
        lines, end, rest = (self._partial_lines.pop(context.fence, "") + text).rpartition("\n")
        if end:
            context.log(lines)
        if rest and len(self._partial_lines) < OPEN_LINES_MAX:
            self._partial_lines[context.fence] = rest

    def close_line(self, context: Context) -> None:
        if rest := self._partial_lines.pop(context.fence, ""):
            context.log(rest)


def flush_partial_line(context: Context) -> None:
    """Logs the unfinished printed line, if any, of a job that has ended."""
    if isinstance(sys.stdout, StdoutTee):
        sys.stdout.close_line(context)


def capture_prints() -> None:
    """Starts copying what jobs print in this process to their job logs."""
    if not isinstance(sys.stdout, StdoutTee):
        sys.stdout = StdoutTee(sys.stdout)
