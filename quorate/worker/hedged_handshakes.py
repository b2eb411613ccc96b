"""Repeats a handshake that meets silence, because one address may lead to many nodes."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from ..clients.hedging import SILENCE_SECONDS


async def first_answer[T](
    ask: Callable[[], Coroutine[Any, Any, T]],
    tries_max: int,
    discard: Callable[[T], None] = lambda _: None,
) -> T:
    """Calls `ask` again after each second of silence, and returns or raises the first outcome.
    Earlier calls continue, because their node may only be slow. `discard` gets surplus results."""
    if tries_max == 1:
        return await ask()

    def clean_up(task: asyncio.Task[T]) -> None:
        if not task.cancelled() and task.exception() is None:
            discard(task.result())

    tasks: list[asyncio.Task[T]] = []
    try:
        while not any(task.done() for task in tasks):
            tasks.append(asyncio.create_task(ask()))
            seconds = SILENCE_SECONDS if len(tasks) < tries_max else None
            await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        first = next(task for task in tasks if task.done())
        tasks.remove(first)
        return first.result()
    finally:
        for task in tasks:
            task.cancel()
            task.add_done_callback(clean_up)
