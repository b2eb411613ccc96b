"""The log of one attempt, and the logger that writes to it."""

import logging
import threading
from collections import deque
from collections.abc import MutableMapping
from typing import Any

from ...clients.texts.log_masking import record_message, record_traceback
from ...wire.parsing.text_encodings import TRUNCATION_NOTICE
from .log_filters import HandlerVerdicts, apply_filters
lazy from ..context import Context

LOG_BYTES_MAX = 16 * 1024  # per attempt: the durable log keeps the end, where the failure is
CUT_LINE_CHARS_MAX = 256  # A shorter rest of a cut line is dropped too.


class BoundedLog:
    """The log lines of one attempt. The oldest lines are dropped first. It is thread-safe."""

    __slots__ = ("_bytes", "_lines", "_lock")

    def __init__(self) -> None:
        self._lines: deque[str] = deque()
        self._bytes = 0
        self._lock = threading.Lock()

    def append(self, text: str) -> None:
        """Adds text as it is. The last LOG_BYTES_MAX characters of the log are kept."""
        text = text[-LOG_BYTES_MAX - 1 :]  # One character more tells `text` that it was cut.
        with self._lock:
            self._lines.append(text)
            self._bytes += len(text) + 1
            # An entry may hold many lines, so it stays until the later ones fill the log.
            while self._bytes - len(self._lines[0]) - 2 > LOG_BYTES_MAX:
                self._bytes -= len(self._lines.popleft()) + 1

    def text(self) -> str:
        """Returns the end of the log, preceded by a notice if anything was dropped."""
        with self._lock:
            text = "\n".join(self._lines)
        if len(text) <= LOG_BYTES_MAX:
            return text
        tail = text[len(TRUNCATION_NOTICE) + 1 - LOG_BYTES_MAX :]
        start = tail.find("\n", 0, CUT_LINE_CHARS_MAX) + 1
        return f"{TRUNCATION_NOTICE}\n{tail[start:]}"


def with_traceback(record: logging.LogRecord, level: str, message: str) -> str:
    """Returns the entry of a job's log: the level, the message, and any traceback."""
    text = f"{level} {message}"
    trace = record.exc_text or record_traceback(record)  # A filter may have masked the text.
    return f"{text}\n{trace}" if trace else text


class _FilteredLogger(logging.Logger):
    """Passes records to another logger's filters and handlers, and then to the job's log. Each
    filter runs once, because it may count or sample records."""

    def __init__(self, logger: logging.Logger, context: Context) -> None:
        super().__init__(logger.name)
        self._logger = logger
        self._context = context

    def isEnabledFor(self, level: int) -> bool:
        return True

    def handle(self, record: logging.LogRecord) -> None:
        if (passed := apply_filters(self._logger, record)) is None:
            return
        level = passed.levelname
        with HandlerVerdicts() as verdicts:
            self._logger.callHandlers(passed)
        if (shown := verdicts.shown(self._logger, passed)) is not None:
            self._context.log(with_traceback(shown, level, record_message(shown)))


class JobLogger(logging.LoggerAdapter[logging.Logger]):
    """A standard logger whose records also land in the job's own log."""

    def __init__(self, context: Context) -> None:
        super().__init__(logging.getLogger(f"quorate.task.{context.name}"), {})
        self._context = context

    def process(
        self, msg: Any, kwargs: MutableMapping[str, Any]
    ) -> tuple[Any, MutableMapping[str, Any]]:
        """Adds `job_id` and `attempt` to every record."""
        extra = {"job_id": self._context.job_id, "attempt": self._context.attempt}
        kwargs["extra"] = {**extra, **(kwargs.get("extra") or {})}
        return msg, kwargs

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        """Logs at `level`, unless that level is disabled."""
        if self.isEnabledFor(level):
            msg, options = self.process(msg, kwargs)
            _FilteredLogger(self.logger, self._context).log(level, msg, *args, **options)
