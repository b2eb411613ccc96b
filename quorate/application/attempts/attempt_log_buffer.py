"""The log of one attempt, and the logger that writes to it."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import MutableMapping
from typing import TYPE_CHECKING, Any

from ...clients.texts import format_log_message
from ...wire.parsing.text_encodings import TRUNCATION_NOTICE

if TYPE_CHECKING:
    from ..context import Context

LOG_BYTES_MAX = 16 * 1024  # per attempt: the durable log keeps the end, where the failure is


class BoundedLog:
    """The log lines of one attempt. The oldest lines are dropped first. It is thread-safe."""

    __slots__ = ("_bytes", "_dropped", "_lines", "_lock")

    def __init__(self) -> None:
        self._lines: deque[str] = deque()
        self._bytes = 0
        self._dropped = False
        self._lock = threading.Lock()

    def append(self, text: str) -> None:
        """Adds text as it is, keeping at most LOG_BYTES_MAX characters in all."""
        text = text[-LOG_BYTES_MAX:]
        with self._lock:
            self._lines.append(text)
            self._bytes += len(text) + 1
            while self._bytes > LOG_BYTES_MAX and len(self._lines) > 1:
                self._bytes -= len(self._lines.popleft()) + 1
                self._dropped = True

    def text(self) -> str:
        """Returns the kept lines, preceded by a notice if any were dropped."""
        with self._lock:
            lines = list(self._lines)
        if self._dropped:
            lines.insert(0, TRUNCATION_NOTICE)
        return "\n".join(lines)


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
        """Logs at `level`; the job's log gets the line whatever the logger's level is."""
        text = format_log_message(lambda: str(msg) % args if args else str(msg), msg, args)
        self._context.log(f"{logging.getLevelName(level)} {text}")
        if self.isEnabledFor(level):
            text_msg, kwargs_ = self.process(msg, kwargs)
            self.logger.log(level, text_msg, *args, **kwargs_)
