"""SIGHUP in a node's own process: a request to reload, unless it comes from a closed terminal."""

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable

# A shell passes SIGHUP on to its jobs before it exits and gives up the terminal.
TERMINAL_CLOSES_S = 1.0
DETACHED_CHECK_S = 5.0


def handle_hangup(reload: Callable[[], Awaitable[object]], stop: Callable[[], None]) -> None:
    """Install the handler on the running loop. Under `nohup`, SIGHUP stays ignored. The command
    line has blocked the signal until now, so one that came during the start arrives next."""
    if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        return
    detached = asyncio.create_task(_wait_until_detached())
    tasks: set[asyncio.Task[None]] = set()

    async def react() -> None:
        if not detached.done() and await _terminal_closes():
            stop()
        else:
            await reload()

    def on_signal() -> None:
        task = asyncio.create_task(react())
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, on_signal)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGHUP])


async def _wait_until_detached() -> None:
    """Return once no terminal can send SIGHUP. After `disown`, a node outlives its terminal."""
    if not _has_terminal():
        return
    while _has_terminal():  # noqa: ASYNC110
        await asyncio.sleep(DETACHED_CHECK_S)
    await asyncio.sleep(DETACHED_CHECK_S)  # The terminal's signal may be on its way.


async def _terminal_closes() -> bool:
    if _has_terminal():
        await asyncio.sleep(TERMINAL_CLOSES_S)
    return not _has_terminal()


def _has_terminal() -> bool:
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True
