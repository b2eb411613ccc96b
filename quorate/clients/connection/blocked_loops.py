"""Blocking calls where an event loop runs: all else that lives on that loop stands still meanwhile,
and nothing tells why."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Coroutine
from typing import Any

logger = logging.getLogger("quorate")
_told: set[str] = set()  # once in a process is enough


def warn_inside_loop(work: Coroutine[Any, Any, object]) -> None:
    """For `work` that the caller is about to wait for."""
    if _told:
        return
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    file, line = _caller()
    _told.add(file)
    logger.warning(
        "%s() blocks the event loop, and all that runs there, until it has an answer (%s, line "
        "%d): write `await task.submit(...)` and `await job.result()` in an `async def`, or call "
        "it by `await asyncio.to_thread(...)`",
        getattr(work, "__name__", "this call"),
        file,
        line,
    )


def _caller() -> tuple[str, int]:
    """The innermost place that is not of this package."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("quorate."):
        frame = frame.f_back
    return frame.f_code.co_filename, frame.f_lineno
