"""Fails a hermetic test that starts a process, uses a real socket or waits for the real clock."""

import asyncio
import multiprocessing.process
import os
import platform
import selectors
import socket
import stat
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any

import pytest

from quorate.testing.simulation.monkeypatching import patch_attribute

STARTS_PROCESS = "starts a process"
USES_SOCKET = "uses a real socket"
WAITS = "waits for the real clock"
TICKS = "lets a real node tick for too long"
# An audit hook could see most of these calls, but would also slow down every call of `id`.
FORBIDDEN = (
    (os, ("execv", "execve", "fork", "forkpty", "system"), STARTS_PROCESS),
    (os, ("posix_spawn", "posix_spawnp"), STARTS_PROCESS),
    (subprocess.Popen, ("_execute_child",), STARTS_PROCESS),
    (multiprocessing.process.BaseProcess, ("start",), STARTS_PROCESS),
    (socket.socket, ("bind", "connect", "connect_ex", "listen", "sendto"), USES_SOCKET),
)
ADVICE = (
    "If the real thing is the subject of this test, mark the test with `pytest.mark.real`. "
    "Otherwise make it an async test, which gets virtual time and an in-memory network."
)
SKIP_TIME = "Shorten its delays, or use `quorate.testing.simulated`, which skips idle time."
REAL_MONOTONIC = time.monotonic
REAL_SLEEP = time.sleep


class Guard:
    """Watches one test. `violation` keeps the first report, because the code under test may catch
    the exception."""

    active: Guard | None = None

    def __init__(self) -> None:
        self.violation = ""
        self._thread = threading.current_thread()
        # A real test that ran earlier in this process may have left these threads running.
        self._earlier_threads = set(threading.enumerate()) - {self._thread}
        self._patches = ExitStack()

    def start(self) -> None:
        platform.platform()  # The first call starts a program, and the result is cached.
        Guard.active = self
        for owner, names, offence in FORBIDDEN:
            for name in names:
                self._forbid(owner, name, offence)
        self._check_before(os, "sendfile", self._check_sendfile)
        self._check_before(time, "sleep", self._check_sleep)
        self._check_before(asyncio.BaseEventLoop, "call_at", self._check_timer)
        self._check_timeout(threading.Condition, "wait", lambda _, is_notified: not is_notified)
        self._check_timeout(threading.Thread, "join", lambda thread, _: thread.is_alive())
        self._check_timeout(selectors.DefaultSelector, "select", _has_awaited_timer)

    def stop(self) -> None:
        Guard.active = None
        self._patches.close()

    def report(self, offence: str, detail: str) -> None:
        """Fails the test, unless the caller is a thread of an earlier test or an import."""
        if Guard.active is not self or threading.current_thread() in self._earlier_threads:
            return
        if _is_importing():  # Only the first test that uses the library would fail.
            return
        self.record(offence, detail)
        pytest.fail(self.violation)

    def record(self, offence: str, detail: str, advice: str = ADVICE) -> None:
        """Makes the test fail when it ends."""
        self.violation = self.violation or f"This hermetic test {offence} ({detail}). {advice}"

    def _forbid(self, owner: Any, name: str, offence: str) -> None:
        self._check_before(owner, name, lambda *_: self.report(offence, f"{owner.__name__}.{name}"))

    def _check_before(self, owner: Any, name: str, check: Callable[..., None]) -> None:
        original = getattr(owner, name)

        @wraps(original)
        def checked(*arguments: Any, **options: Any) -> Any:
            check(*arguments)
            return original(*arguments, **options)

        patch_attribute(self._patches, owner, name, checked)

    def _check_timeout(self, owner: type, name: str, expired: Callable[[Any, Any], bool]) -> None:
        """Reports a wait of the test's own thread that ends by its timeout. Background threads may
        wake up periodically, because the test does not wait for that."""
        original = getattr(owner, name)

        @wraps(original)
        def checked(waited_for: Any, timeout: float | None = None) -> Any:
            result = original(waited_for, timeout)
            is_timed = timeout is not None and timeout > 0
            is_own = threading.current_thread() is self._thread
            if is_timed and is_own and expired(waited_for, result):
                self.report(WAITS, f"{owner.__name__}.{name} timed out")
            return result

        patch_attribute(self._patches, owner, name, checked)

    def _check_sendfile(self, target: int, *arguments: object) -> None:
        if not stat.S_ISREG(os.fstat(target).st_mode):  # `shutil` also copies files this way.
            self.report(USES_SOCKET, "os.sendfile")

    def _check_sleep(self, seconds: float) -> None:
        if seconds > 0:
            self.report(WAITS, "time.sleep")

    def _check_timer(self, loop: Any, when: float, callback: Any, *arguments: Any) -> None:
        is_sleep = callback is asyncio.futures._set_result_unless_cancelled
        has_own_time = type(loop).time is not asyncio.BaseEventLoop.time
        if is_sleep and not has_own_time and time.monotonic is REAL_MONOTONIC:
            self.report(WAITS, "asyncio.sleep on a real event loop")


@contextmanager
def unguarded() -> Iterator[None]:
    """Pauses the guard, for a fixture that only real tests need but that hermetic tests share."""
    guard, Guard.active = Guard.active, None
    try:
        yield
    finally:
        Guard.active = guard


def _has_awaited_timer(_: object, events: list[Any]) -> bool:
    """A worker's periodic sweep does not count. On a busy machine, it becomes due while the event
    loop is really waiting for another thread."""
    if events:
        return False
    timers = getattr(asyncio._get_running_loop(), "_scheduled", None)
    return not timers or getattr(timers[0]._callback, "__qualname__", "") != "Runner._sweep"


def _is_importing() -> bool:
    frames = traceback.walk_stack(sys._getframe())
    return any(frame.f_globals.get("__name__") == "importlib._bootstrap" for frame, _ in frames)
