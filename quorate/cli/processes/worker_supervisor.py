"""A supervisor process that runs the worker as its child.

As PID 1 of a container, the supervisor reaps the orphans that a worker's commands leave behind.
Otherwise they would remain as zombies, and block anything that waits for their process group.

On request, the supervisor also restarts a worker that died unexpectedly: from a crash in a C
library, `os._exit` or the out-of-memory killer.
"""

import logging
import os
import signal
import time
from contextlib import suppress
from types import FrameType

from ...system.fork_safety import allow_fork_with_threads
from .exit_with_parent import signal_on_parent_exit

logger = logging.getLogger("quorate.worker")

PASSED_ON = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2")
ENDING = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT")  # No restart follows these.
PAUSE_FIRST_SECONDS = 0.1
PAUSE_MAX_SECONDS = 30.0
STEADY_SECONDS = 60.0  # After this much uptime, the restart backoff is reset.
LEFT, RESTART = b"left", b"anew"  # What a worker writes to the pipe before a planned exit.

_exit_pipe = -1  # In a supervised child, the write end of that pipe.


def fork_under_supervisor(*, restarts: bool = False) -> None:
    """Forks if this process is PID 1 or `restarts` is set. The call returns in the child, and the
    parent becomes its supervisor."""
    if os.getpid() == 1 or restarts:
        _Supervisor(restarts).supervise()


def report_planned_exit() -> None:
    """Tells the supervisor that the worker is exiting on purpose."""
    if _exit_pipe >= 0:
        os.write(_exit_pipe, LEFT)


def request_restart() -> None:
    """Asks the supervisor to restart this worker, and exits. If no supervisor would restart the
    worker, returns without doing anything."""
    if _exit_pipe >= 0:
        os.write(_exit_pipe, RESTART)
        os._exit(0)


class _Supervisor:
    def __init__(self, restarts: bool) -> None:
        self._restarts = restarts
        self._child_pid = 0
        self._stop_signal = 0  # The signal that requested the shutdown.
        self._forwarded_signals = [getattr(signal, name) for name in PASSED_ON]
        if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:  # Under nohup, keep ignoring SIGHUP.
            self._forwarded_signals.remove(signal.SIGHUP)

    def supervise(self) -> None:
        """Forks and supervises the worker. Returns only in the child."""
        backoff_s = PAUSE_FIRST_SECONDS
        while True:
            started_s = time.monotonic()
            read_end, write_end = os.pipe()
            if not self._fork(write_end):
                os.close(read_end)
                return
            os.close(write_end)
            code = self._wait()
            os.set_blocking(read_end, False)  # A child of the worker may still hold the write end.
            last_message = _read_exit_message(read_end)
            os.close(read_end)
            if last_message == LEFT or self._stop_signal or not self._restarts:
                os._exit(code if code >= 0 else 128 - code)
            if last_message == RESTART:
                continue
            if time.monotonic() - started_s > STEADY_SECONDS:
                backoff_s = PAUSE_FIRST_SECONDS
            logger.error(
                "%s; the worker is started again in %.1f s", _describe_exit(code), backoff_s
            )
            time.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, PAUSE_MAX_SECONDS)

    def _fork(self, write_end: int) -> int:
        """Forks, and returns the child's pid in the parent and 0 in the child."""
        global _exit_pipe
        old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, self._forwarded_signals)
        parent = os.getpid()
        allow_fork_with_threads()
        self._child_pid = os.fork()
        if self._child_pid:
            for signum in self._forwarded_signals:
                signal.signal(signum, self._forward_signal)
        else:
            _exit_pipe = write_end if self._restarts else -1
            for signum in self._forwarded_signals:
                is_interrupt = signum == signal.SIGINT
                signal.signal(
                    signum, signal.default_int_handler if is_interrupt else signal.SIG_DFL
                )
            # Killing the supervisor, whose pid is the visible one, must also kill the worker.
            signal_on_parent_exit(parent, signal.SIGKILL)
        if self._child_pid:
            old_mask.discard(signal.SIGHUP)  # Only a node itself defers it, while it starts.
        signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
        return self._child_pid

    def _forward_signal(self, signum: int, frame: FrameType | None) -> None:
        if signal.Signals(signum).name in ENDING:
            self._stop_signal = signum
        if not self._child_pid:  # Between an exit and the restart.
            os._exit(128 + signum)
        if signum != signal.SIGINT or not _has_terminal():
            with suppress(ProcessLookupError):  # The child has just been reaped.
                os.kill(self._child_pid, signum)

    def _wait(self) -> int:
        """Reaps processes until the child exits. Returns its exit code, negative for a signal."""
        while True:
            pid, status = os.wait()
            if pid == self._child_pid:
                self._child_pid = 0
                return os.waitstatus_to_exitcode(status)


def _read_exit_message(descriptor: int) -> bytes:
    try:
        return os.read(descriptor, len(LEFT))
    except BlockingIOError:
        return b""


def _describe_exit(code: int) -> str:
    if code >= 0:
        return f"the worker's process ended unexpectedly with exit code {code}"
    try:
        name = signal.Signals(-code).name
    except ValueError:
        name = f"signal {-code}"
    hint = ", perhaps because the machine had no memory left" if code == -signal.SIGKILL else ""
    return f"the worker's process was killed by {name}{hint}"


def _has_terminal() -> bool:
    """Returns whether we are in a terminal's foreground, where the child gets Ctrl-C directly."""
    return os.isatty(0) and os.tcgetpgrp(0) == os.getpgrp()
