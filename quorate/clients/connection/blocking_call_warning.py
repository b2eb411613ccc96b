"""Warns about blocking client calls inside an event loop, which would stall the loop silently."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Coroutine
from typing import Any

logger = logging.getLogger("quorate")
_told: set[str] = set()  # The warning is logged once per process.


def warn_inside_loop(work: Coroutine[Any, Any, object]) -> None:
    """Logs a warning if the caller is about to block a running event loop to wait for `work`."""
    if _told:
        return
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    file, line = _caller()
    _told.add(file)
    logger.warning(
        "%s() blocks the event loop until the cluster responds (%s, line %d). In an "
        "`async def`, write `await task.submit(...)` and `await job.result()`, or call "
        "it through `await asyncio.to_thread(...)`",
        getattr(work, "__name__", "this call"),
        file,
        line,
    )


def _caller() -> tuple[str, int]:
    """Returns the file and line of the innermost frame outside `quorate`."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("quorate."):
        frame = frame.f_back
    return frame.f_code.co_filename, frame.f_lineno
