"""What a job says with `logging` or `print` goes to the job's own log, too.

Records are seen where they are made, not by a handler: whoever configures `logging` later would
remove that, and one handler at the root changes what `logging` does without any.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Mapping
from typing import Any, TextIO

from ...clients.texts.hidden_records import hide, hide_in_text, text_of_record, trace_of_record
from ..context import CURRENT, Context

# Loggers that write to the job's log by themselves, or speak of the worker; and that of the event
# loop, which tells of forgotten objects of any job at any moment.
NOT_KEPT = ("quorate.", "asyncio", "sentry_sdk.")
SAID = ("event", "level", "timestamp", "job_id", "task", "attempt", "queue")  # by the job's log
OPEN_LINES_MAX = 1000


def keep_records() -> None:
    """From now on, for this process."""
    make = logging.getLogRecordFactory()
    if getattr(make, "keeps_records", False):
        return

    def make_and_keep(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make(*args, **kwargs)
        if record.name is None:  # by `logging.makeLogRecord`, which copies one into it later
            return record
        hide(record)
        get_context = CURRENT.get(None)
        if get_context is not None and not record.name.startswith(NOT_KEPT):
            get_context().log(_text(record))
        return record

    make_and_keep.keeps_records = True  # type: ignore[attr-defined]
    logging.setLogRecordFactory(make_and_keep)


def text_of_event(event: Mapping[str, Any]) -> str:
    """Of structlog: what happened, and the rest as name=value."""
    told = {name: value for name, value in event.items() if name[:1] != "_" and name not in SAID}
    return " ".join([str(event.get("event", "")), *(f"{n}={v!r}" for n, v in told.items())])


def _text(record: logging.LogRecord) -> str:
    is_event = isinstance(record.msg, dict) and "event" in record.msg
    message = text_of_event(record.msg) if is_event else text_of_record(record)  # type: ignore
    text, trace = f"{record.levelname} {message}", trace_of_record(record)
    return f"{text}\n{trace}" if trace else text


class PrintedLines:
    """Stands for `sys.stdout`: lines that a job prints are also kept in its log."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._open: dict[tuple[str, int], str] = {}  # lines without an end yet, by attempt

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        get_context = CURRENT.get(None)
        if get_context is not None:
            self._keep(get_context(), text)
        self._stream.write(hide_in_text(text))
        return len(text)

    def _keep(self, context: Context, text: str) -> None:
        lines, end, rest = (self._open.pop(context.fence, "") + text).rpartition("\n")
        if end:
            context.log(lines)
        if rest and len(self._open) < OPEN_LINES_MAX:
            self._open[context.fence] = rest

    def close_line(self, context: Context) -> None:
        if rest := self._open.pop(context.fence, ""):
            context.log(rest)


def close_line(context: Context) -> None:
    """The job has ended, perhaps in the middle of a line."""
    if isinstance(sys.stdout, PrintedLines):
        sys.stdout.close_line(context)


def keep_prints() -> None:
    """From now on, for this process."""
    if not isinstance(sys.stdout, PrintedLines):
        sys.stdout = PrintedLines(sys.stdout)
