"""Runs a management command in a child process, and restarts it when the project's code changes."""

import asyncio
import signal
import sys
from contextlib import suppress
from pathlib import Path

from ...extend import SourceWatcher, stop_processes

POLL_SECONDS = 0.5
GRACE_SECONDS = 5.0  # unless the command sets --grace-seconds
STOP_SECONDS = 15.0  # before a reload
EXIT_SECONDS = 10.0  # after a signal and the grace period


def run_reloaded(folder: Path, grace_seconds: float | None) -> int:
    """Runs the current command with --no-reload in a child, until a signal stops both."""
    grace = GRACE_SECONDS if grace_seconds is None else grace_seconds
    command = [sys.executable, *sys.orig_argv[1:], "--no-reload", f"--grace-seconds={grace}"]
    return asyncio.run(_run(command, folder, grace + EXIT_SECONDS))


async def _run(command: list[str], folder: Path, end_seconds: float) -> int:
    stop, loop = asyncio.Event(), asyncio.get_running_loop()
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        loop.add_signal_handler(signum, stop.set)
    sources = SourceWatcher(folder)
    while True:
        child = await asyncio.create_subprocess_exec(*command)
        changed_path = await _wait_for_change(sources, stop, child)
        await stop_processes([child], end_seconds if changed_path is None else STOP_SECONDS)
        if changed_path is None:
            return 0
        print(f"{changed_path} has changed: restarting the worker", file=sys.stderr, flush=True)


async def _wait_for_change(
    sources: SourceWatcher, stop: asyncio.Event, child: asyncio.subprocess.Process
) -> str | None:
    """Waits for a source file to change and returns its path, or None after a stop signal."""
    has_ended = False
    while not stop.is_set():
        with suppress(TimeoutError):
            async with asyncio.timeout(POLL_SECONDS):
                await stop.wait()
            return None
        if changed_path := await asyncio.to_thread(sources.changed):
            return changed_path
        if child.returncode is not None and not has_ended:
            has_ended = True
            message = f"the worker has ended with exit code {child.returncode}"
            print(f"{message}: it restarts after the next code change", file=sys.stderr, flush=True)
    return None
