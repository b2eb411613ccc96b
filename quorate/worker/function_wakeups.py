"""Wakes the durable functions on this worker whose waits may have ended."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextvars import Context as Variables

from .frame_decoding import AttemptKey
from .running_attempt import RunningAttempt

_polling: set[asyncio.Task[None]] = set()  # The loop holds only weak references.


def wake_durable_functions(
    running: Mapping[AttemptKey, RunningAttempt], keys: Iterable[AttemptKey]
) -> None:
    """Tells the durable functions of these attempts to poll their step journals for ended waits."""
    for key in [*keys]:
        run = running.get(key)
        if (
            run is not None
            and run.created_context is not None
            and run.created_context.in_process is not None
        ):
            run.created_context.in_process.poll()
        if run is None or run.created_context is None or not run.created_context.has_steps:
            continue
        task = asyncio.get_running_loop().create_task(
            run.created_context.function().poll(), context=Variables()
        )
        _polling.add(task)
        task.add_done_callback(_polling.discard)
