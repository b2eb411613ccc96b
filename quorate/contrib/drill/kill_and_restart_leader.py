"""Runs the operator's commands that kill and restart the leader.

A node depends on these commands, so they must outlive the drill and its terminal. They ignore
SIGINT and SIGHUP, and write to a file instead of a pipe that could close.
"""

import asyncio
import shlex
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from .step import DrillError

COMMAND_SECONDS = 120.0
POLL_SECONDS = 0.02
SHIELDED = ("/bin/sh", "-c", 'trap "" INT HUP; exec "$@"', "sh")


def parse_command_line(line: str) -> tuple[str, ...]:
    """Splits a command line. Raises DrillError unless it names an executable program."""
    try:
        argv = tuple(shlex.split(line))
    except ValueError as error:
        raise DrillError(
            f"the drill's command {line!r} is not a valid command line: {error}"
        ) from None
    if not argv or shutil.which(argv[0]) is None:
        raise DrillError(f"the drill's command {line!r} names no program that can be run")
    return argv


class OperatorCommand:
    """A running operator command. It is not an asyncio subprocess, which would be killed when it is
    garbage collected: a start command that never returns may be the node itself."""

    def __init__(self, words: Sequence[str], log: Path) -> None:
        """Starts the command, with a timeout of `COMMAND_SECONDS`. Raises OSError."""
        self._command_line = shlex.join(words)
        self._log = log
        self._timeout_seconds = COMMAND_SECONDS
        self._deadline = time.monotonic() + self._timeout_seconds
        with log.open("ab") as out:
            self._process = subprocess.Popen(
                [*SHIELDED, *words], stdin=subprocess.DEVNULL, stdout=out, stderr=out
            )

    async def done(self) -> str:
        """Waits for the command to exit, and returns its command line. Raises DrillError if it
        fails or times out."""
        while (code := self._process.poll()) is None:
            if time.monotonic() > self._deadline:
                raise DrillError(
                    f"the drill's command {self._command_line!r} did not end within "
                    f"{self._timeout_seconds:g} s"
                )
            await asyncio.sleep(POLL_SECONDS)
        if code:
            last_line = self._log.read_text(errors="replace").strip().splitlines()[-1:]
            failure = f"the drill's command {self._command_line!r} ended with exit code {code}"
            raise DrillError(": ".join([failure, *last_line]))
        return self._command_line

    def end(self) -> None:
        """Kills the command if it is still running, so that it cannot take effect later."""
        self._process.kill()
        self._process.wait()
