"""Handles the signals that stop a worker, without passing that handling on to forked children.

An event loop receives signals through a pipe, which a forked child inherits. A signal to the child
would thus stop the parent, so children get the default handlers back.

Tasks and their libraries can replace signal handlers. A worker that cannot be stopped gracefully
would lose its jobs, so the handlers are reinstalled every second.
"""

import asyncio
import os
import signal
import threading
from collections.abc import Callable
from types import FrameType

NUMBERS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
AGAIN_SECONDS = 1.0
SAME_SECONDS = 0.3  # Signals that are closer together count as one.

_listening = 0  # workers in this process that handle signals
_masks = threading.local()  # the signal mask of a thread that is forking


def listen(
    on_first: Callable[[], None],
    on_next: Callable[[], None],
    at_once: Callable[[], None] | None = None,
) -> Callable[[], None]:
    """Calls `on_first` for the first SIGTERM or SIGINT, and `on_next` for later ones. Returns a
    function that removes the handlers.

    Signals in quick succession count as one, because `timeout`, dumb-init and uv both signal the
    process group and forward the signal. SIGHUP, which a closed terminal sends repeatedly, acts
    like a first signal unless it is ignored, as under nohup.

    The event loop calls both, so they are late if it is blocked. `at_once` runs in the signal
    handler itself, and may only set attributes.

    Call it on the main thread, in a running loop.
    """
    global _listening
    loop = asyncio.get_running_loop()
    ignores_sighup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    numbers = [number for number in NUMBERS if number != signal.SIGHUP or not ignores_sighup]
    signal_count, last_signal_at = 0, 0.0
    timer: asyncio.TimerHandle | None = None

    def on_signal(number: int) -> None:
        nonlocal signal_count, last_signal_at
        is_new = number != signal.SIGHUP and (
            not signal_count or loop.time() - last_signal_at >= SAME_SECONDS
        )
        if is_new:
            signal_count, last_signal_at = signal_count + 1, loop.time()
        if signal_count <= 1:
            on_first()
        elif is_new:
            on_next()

    def install_handlers() -> None:
        nonlocal timer
        for number in numbers:
            loop.add_signal_handler(number, on_signal, number)
            if at_once is not None:
                _call_before_handler(number, at_once)
        # Exit codes of children would be lost.
        if signal.getsignal(signal.SIGCHLD) == signal.SIG_IGN:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        timer = loop.call_later(AGAIN_SECONDS, install_handlers)

    def remove_handlers() -> None:
        global _listening
        _listening -= 1
        if timer is not None:
            timer.cancel()
        for number in numbers:
            loop.remove_signal_handler(number)

    install_handlers()
    _listening += 1
    return remove_handlers


def _call_before_handler(number: int, call: Callable[[], None]) -> None:
    loop_handler = signal.getsignal(number)

    def handler(number: int, frame: FrameType | None) -> None:
        call()
        if callable(loop_handler):
            loop_handler(number, frame)

    signal.signal(number, handler)
    signal.siginterrupt(number, False)  # The loop had set this, and `signal` has reset it.


def _before_fork() -> None:
    """Blocks the signals until the child has reset its handlers."""
    if _listening:
        _masks.before = signal.pthread_sigmask(signal.SIG_BLOCK, NUMBERS)


def _after_fork_in_parent() -> None:
    previous_mask = _masks.__dict__.pop("before", None)
    if previous_mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def _after_fork_in_child() -> None:
    global _listening
    previous_mask = _masks.__dict__.pop("before", None)
    if previous_mask is None:
        return
    _listening = 0
    signal.set_wakeup_fd(-1)
    for number in NUMBERS:
        if signal.getsignal(number) != signal.SIG_IGN:
            is_interrupt = number == signal.SIGINT
            signal.signal(number, signal.default_int_handler if is_interrupt else signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


os.register_at_fork(
    before=_before_fork,
    after_in_parent=_after_fork_in_parent,
    after_in_child=_after_fork_in_child,
)

__all__ = ["NUMBERS", "listen"]
