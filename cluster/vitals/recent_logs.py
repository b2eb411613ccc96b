"""Keeps the node's most recent log lines in memory, for diagnostics."""

from __future__ import annotations

import logging
from collections import deque

LINES_MAX = 1_000
LINE_CHARACTERS_MAX = 2_000  # Longer lines lose their middle, as a traceback ends with the error.


class RecentLines(logging.Handler):
    """A logging handler that keeps formatted lines in a ring buffer.

    Python prints warnings to stderr only if no handler is installed. This handler therefore
    forwards them to `logging.lastResort` when the program has not configured logging.
    """

    def __init__(self, lines_max: int = LINES_MAX) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s %(message)s"))
        self._lines: deque[str] = deque(maxlen=lines_max)

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = self.format(record)
        except Exception:  # As in all logging handlers, a bad log call must not raise.
            self.handleError(record)
            return
        if len(line) > LINE_CHARACTERS_MAX:
            half = LINE_CHARACTERS_MAX // 2
            line = f"{line[:half]} ... {line[-half:]}"
        self._lines.append(line)
        last = logging.lastResort
        if last is not None and record.levelno >= last.level and self._is_alone(record.name):
            last.handle(record)

    def _is_alone(self, name: str) -> bool:
        """Return whether the logger has only `RecentLines` handlers and this one is the first, so
        that several nodes in one process print a warning only once."""
        logger: logging.Logger | None = logging.getLogger(name)
        found: list[logging.Handler] = []
        while logger is not None:
            found += logger.handlers
            logger = logger.parent if logger.propagate else None
        return found[:1] == [self] and all(isinstance(one, RecentLines) for one in found)

    def lines(self) -> list[str]:
        """Return the buffered lines, oldest first."""
        return list(self._lines)
