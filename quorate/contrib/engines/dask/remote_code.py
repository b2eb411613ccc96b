"""Code that runs on Dask's workers and scheduler, where Quorate may not be installed.

Each function is nested, because Dask sends the code of nested functions but only the name of
others. The program runs as a separate process, so that it can be stopped. Its output lines become
scheduler events, whose topic is the name of the work.
"""

import asyncio
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Callable
from typing import Any


def make_task_function() -> Callable[..., int]:
    """Returns the Dask task."""

    def work(name: str, command: str | list[str], variables: dict[str, str]) -> int:
        """Runs a program to its end, and returns its exit code. Events are `[run, number of the
        first line, lines]`: Dask may run a task more than once."""
        from distributed import get_worker

        worker = get_worker()
        worker_env = {"PYTHONUNBUFFERED": "1", "DASK_SCHEDULER_ADDRESS": worker.scheduler.address}
        argv = ["/bin/sh", "-c", command] if isinstance(command, str) else command
        process = subprocess.Popen(
            [sys.executable if argv[0] == "python" else argv[0], *argv[1:]],
            env={**os.environ, **worker_env, **variables},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        processes = worker.__dict__.setdefault("quorate_works", {})
        processes[name] = process
        run_id, line_count, partial_line = uuid.uuid4().hex[:12], 0, b""
        try:
            while chunk := os.read(process.stdout.fileno(), 64 * 1024):  # type: ignore[union-attr]
                *complete_lines, partial_line = (partial_line + chunk).split(b"\n")
                if complete_lines:
                    lines = [line.decode(errors="replace") for line in complete_lines]
                    worker.log_event(name, [run_id, line_count, lines])
                    line_count += len(lines)
            if partial_line:
                worker.log_event(
                    name, [run_id, line_count, [partial_line.decode(errors="replace")]]
                )
            return process.wait()
        finally:
            del processes[name]

    return work


def make_stop_function() -> Callable[..., Any]:
    """Returns the function that stops a program on a Dask worker."""

    async def end(name: str, grace_seconds: float, dask_worker: Any) -> None:
        """Sends SIGTERM, then SIGKILL, to the program's process group."""
        process = dask_worker.__dict__.get("quorate_works", {}).get(name)
        if process is None:
            return
        for signum, seconds in ((signal.SIGTERM, grace_seconds), (signal.SIGKILL, 5.0)):
            if process.poll() is None:
                os.killpg(process.pid, signum)
            for _ in range(round(seconds * 20)):
                if process.poll() is not None:
                    break
                await asyncio.sleep(0.05)

    return end


def make_log_deleter() -> Callable[..., None]:
    """Returns the function that deletes a log on the scheduler."""

    def forget(name: str, dask_scheduler: Any) -> None:
        """Deletes a job's events from the scheduler. Dask has no public call for this, and would
        keep them forever."""
        broker = getattr(dask_scheduler, "_broker", None)
        if broker is not None:
            broker._topics.pop(name, None)

    return forget
