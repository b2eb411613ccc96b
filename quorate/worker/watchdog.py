"""Starts and informs the watchdog, a separate process that tasks cannot block or crash."""

import asyncio
import contextlib
import json
import logging
import math
import mmap
import os
import secrets
import subprocess
import sys
import threading
from collections.abc import Callable, Iterable
from itertools import count
from pathlib import Path
from typing import Any

from ..application.context import CURRENT
from ..system.fork_safety import without_forks
from ..utils.new_session import start_in_new_session
from .running_attempt import RunningAttempt
from .watchdog_process import CALL, CALLS_MAX, CHECKS_PER_TTL, NAME_BYTES, TTL_SECONDS

logger = logging.getLogger("quorate.worker")

PROGRAM = Path(__file__).with_name("watchdog_process.py")
END_SECONDS = 1.0
KEYS_AT_ONCE = 100  # A pipe write of at most 4,096 bytes is atomic.
RENEWALS_MAX = 5  # In an embedded Python, `sys.executable` may be a program that exits at once.


NO_CALL = bytes(CALL.size)


class Watchdog:
    """The handle of the process that sends heartbeats while the worker's loop is blocked, and kills
    the worker's commands if the worker dies.

    Without a watchdog, a task that blocks the loop for longer than the TTL costs the worker its
    jobs.
    """

    def __init__(self) -> None:
        self.mark = f"QUORATE_WORKER={os.getpid()}-{secrets.token_hex(8)}"
        self.calls = ThreadCalls()
        self.tls_files: dict[str, str | None] = {}  # See `TlsFiles.options`.
        self._process: subprocess.Popen[bytes] | None = None
        self._registration: dict[str, Any] = {"ttl_seconds": TTL_SECONDS}
        self._groups: set[int] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._restarts = 0
        # Returns the latest deadline of the running jobs. Only `quorate worker` sets it, because
        # the watchdog kills a process that is blocked beyond that time.
        self.last_stop_at: Callable[[], float] = lambda: math.inf
        self._kill_deadline = math.inf
        self.on_turn: Callable[[], None] = lambda: None

    def start(self) -> None:
        """Starts the watchdog process. Call it in a running loop."""
        if self._process is None:
            self.start_process()
        self._tick()

    def start_process(self) -> None:
        """The part of `start` that needs no loop, and under gevent needs the main thread."""
        if not sys.executable:  # an embedded interpreter
            return
        arguments = [sys.executable, "-I", "-S", str(PROGRAM), str(os.getpid()), self.mark]
        calls_descriptor, self.calls.descriptor = (
            self.calls.descriptor,
            -1,
        )  # The number may be reused later.
        try:
            with without_forks():
                self._process = start_in_new_session(
                    [*arguments, str(calls_descriptor)],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.DEVNULL,
                    pass_fds=(calls_descriptor,) if calls_descriptor >= 0 else (),
                )
        except (OSError, TypeError) as error:  # gevent raises TypeError in another thread.
            logger.warning(
                "the watchdog process could not start, so a task that blocks the event "
                "loop may make the cluster treat this worker as lost: %s",
                error,
            )
            return
        finally:
            if calls_descriptor >= 0:
                os.close(calls_descriptor)
        assert self._process.stdin is not None
        os.set_blocking(self._process.stdin.fileno(), False)
        self._send({**self._registration, "groups": list(self._groups)})

    def registered(
        self, worker_id: str, nodes: Iterable[str], ttl_seconds: float, key: str | None = None
    ) -> None:
        """Tells the watchdog the worker's id, and the nodes to send heartbeats to, the best
        first."""
        message: dict[str, Any] = {
            "worker_id": worker_id,
            "nodes": list(nodes),
            "ttl_seconds": ttl_seconds,
        }
        if any(self.tls_files.values()):
            message["tls"] = self.tls_files
        if key is not None:
            message["key"] = key
        if message != self._registration:
            self._registration = message
            self._send(message)

    def groups(self, groups: set[int]) -> None:
        """Tells the watchdog which process groups to kill if the worker dies."""
        self._groups = groups
        self._send({"groups": list(groups)})

    def note_fork(self, pid: int) -> None:
        """Tells the watchdog to kill this process if the worker dies. Any thread may call it."""
        self._offer({"fork": pid})

    def hand_over(self, keys: list[tuple[int, int]]) -> None:
        """Has the watchdog hand back attempts that cannot start because the loop is blocked.

        It is called from a signal handler. If it fails, the worker hands them back when the loop
        resumes.
        """
        for start in range(0, len(keys), KEYS_AT_ONCE):
            self._offer({"waiting": keys[start : start + KEYS_AT_ONCE]})

    def _offer(self, message: dict[str, Any]) -> None:
        """Sends a message if that is possible. Unlike `_write`, it never logs or starts a
        process."""
        process = self._process
        if process is not None and process.stdin is not None:
            with contextlib.suppress(OSError, ValueError):
                os.write(process.stdin.fileno(), json.dumps(message).encode() + b"\n")

    def _tick(self) -> None:
        """Tells the watchdog periodically that the loop is responsive."""
        self._send_deadline(self.last_stop_at())
        self.on_turn()
        pause = float(self._registration["ttl_seconds"]) / CHECKS_PER_TTL
        self._timer = asyncio.get_running_loop().call_later(pause, self._tick)

    def extend_deadline(self, stop_at: float) -> None:
        """Postpones the time after which the watchdog kills a blocked worker, if new jobs time out
        later. It is sent at once, because those jobs may block the loop before the next update."""
        if stop_at > self._kill_deadline:
            self._send_deadline(stop_at)

    def _send_deadline(self, stop_at: float) -> None:
        # The extra second saves a message for each job that starts within it.
        self._kill_deadline = stop_at + 1.0 if stop_at else 0.0
        message = {"useful_until": self._kill_deadline or math.inf}
        self._write(json.dumps(message).encode() + b"\n")

    def _send(self, message: dict[str, Any]) -> None:
        """Sends a message that must arrive. A stuck watchdog is replaced, and gets the whole
        state."""
        if self._process is not None and not self._write(json.dumps(message).encode() + b"\n"):
            self._process.kill()
            self._restart()

    def _write(self, line: bytes) -> bool:
        process = self._process
        if process is None or process.stdin is None:
            return True
        try:
            return os.write(process.stdin.fileno(), line) == len(line)
        except BlockingIOError:
            return False
        except OSError:
            self._restart()
            return True

    def _restart(self) -> None:
        self._detach_process()
        if self._restarts == RENEWALS_MAX:
            logger.warning("the watchdog process keeps exiting: the worker continues without one")
            return
        self._restarts += 1
        logger.info(
            "the watchdog process has exited; starting another one to watch this worker's event "
            "loop"
        )
        self.start_process()

    def _detach_process(self) -> None:
        process, self._process = self._process, None
        if process is not None and process.stdin is not None:
            with contextlib.suppress(OSError):
                process.stdin.close()

    async def close(self) -> None:
        """Stops the watchdog during a shutdown in which the worker has ended its own commands."""
        if self._timer is not None:
            self._timer.cancel()
        self._offer({"has_left": True})  # A fork of this process may keep the pipe open.
        process = self._process
        self._detach_process()
        if process is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(process.wait, END_SECONDS)


class ThreadCalls:
    """Records in shared memory which job each thread runs, so that the watchdog can read it.

    One call into C can hold the GIL forever, and then this process cannot report the guilty job.
    The table has one row per thread. Only on Linux can the watchdog find the busy thread.
    """

    def __init__(self) -> None:
        self.descriptor = -1  # for the watchdog
        self._rows = count()
        self._thread_local = threading.local()
        self._memory: mmap.mmap | None = None
        if hasattr(os, "memfd_create"):
            self.descriptor = os.memfd_create("quorate-calls")
        elif sys.platform == "linux":  # Portable builds of Python, such as conda's, lack that call.
            import tempfile

            with contextlib.suppress(OSError), tempfile.TemporaryFile() as file:
                file.write(NO_CALL * CALLS_MAX)  # On a full disk, a sparse file would cause SIGBUS.
                file.flush()
                self.descriptor = os.dup(file.fileno())
        if self.descriptor >= 0:
            os.truncate(self.descriptor, CALL.size * CALLS_MAX)
            self._memory = mmap.mmap(self.descriptor, 0)

    def run(self, function: Callable[[], Any]) -> Any:
        """Calls the current job's function, and records the job in the thread's row meanwhile."""
        thread_local, memory = self._thread_local, self._memory
        try:
            row, thread_id = thread_local.place
        except AttributeError:
            row, thread_id = thread_local.place = next(self._rows), threading.get_native_id()
        if memory is None or row >= CALLS_MAX:
            return function()
        # Most jobs never need their Context, so it is not created just for this.
        get_context, offset = CURRENT.get(), row * CALL.size
        job = getattr(get_context, "__self__", None)
        if isinstance(job, RunningAttempt):
            name = job.definition.name
        else:
            job = get_context()
            name = job.name
        fields = (thread_id, *job.key, job.failures, job.stop_at, name.encode()[:NAME_BYTES])
        memory[offset : offset + CALL.size] = CALL.pack(*fields)
        try:
            return function()
        finally:
            memory[offset : offset + CALL.size] = NO_CALL
