"""How a connection reports that a response is late, without giving up on it."""

import asyncio
from collections.abc import Awaitable
from typing import Protocol


class SilenceListener(Protocol):
    silence_seconds: float  # from the sending of the request until the first call

    def on_silence(self) -> float | None:
        """Returns the seconds until the next call, or None to abandon the request."""


class AbandonedError(Exception):
    """The listener has ended the wait for a response."""


async def report_silence[T](response: Awaitable[T], listener: SilenceListener) -> T:
    """Awaits a response that has no timer of its own for the listener. Raises AbandonedError."""
    loop = asyncio.get_running_loop()
    interrupt = asyncio.timeout(None)
    timer: asyncio.TimerHandle

    def report() -> None:
        nonlocal timer
        if (seconds := listener.on_silence()) is None:
            interrupt.reschedule(0)
        else:
            timer = loop.call_later(seconds, report)

    timer = loop.call_later(listener.silence_seconds, report)
    try:
        async with interrupt:
            return await response
    except TimeoutError:
        if interrupt.expired():
            raise AbandonedError from None
        raise
    finally:
        timer.cancel()
