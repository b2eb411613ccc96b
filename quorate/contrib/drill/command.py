"""The operator's own commands, by which a drill kills the leader and starts it again.

A node's life hangs on them, so they do not end with the drill or with its terminal: Ctrl-C and a
lost connection are for the drill alone, and nobody's closed pipe stops them, for what they say goes
into a file.
"""

from __future__ import annotations

import asyncio
import shlex
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from .step import DrillError

LIFE_SECONDS = 120.0
LOOK_SECONDS = 0.02
SHIELDED = ("/bin/sh", "-c", 'trap "" INT HUP; exec "$@"', "sh")


def parse(line: str) -> tuple[str, ...]:
    """The program and its arguments. DrillError if there is none that could be run."""
    try:
        words = tuple(shlex.split(line))
    except ValueError as error:
        raise DrillError(f"{line!r} cannot be read: {error}") from None
    if not words or shutil.which(words[0]) is None:
        raise DrillError(f"{line!r} names no program that can be run")
    return words


class Command:
    """One that runs. No asyncio process: that would be killed when the drill forgets it, and a
    start command that does not return may be the node itself."""

    def __init__(self, words: Sequence[str], log: Path) -> None:
        """Starts it; it has `LIFE_SECONDS`. Raises OSError."""
        self._text = shlex.join(words)
        self._log = log
        self._seconds = LIFE_SECONDS
        self._give_up_at = time.monotonic() + self._seconds
        with log.open("ab") as out:
            self._process = subprocess.Popen(
                [*SHIELDED, *words], stdin=subprocess.DEVNULL, stdout=out, stderr=out
            )

    async def done(self) -> str:
        """What was run, once it has ended well. DrillError if it has not, or not in time."""
        while (code := self._process.poll()) is None:
            if time.monotonic() > self._give_up_at:
                raise DrillError(f"{self._text!r} did not end within {self._seconds:g} s")
            await asyncio.sleep(LOOK_SECONDS)
        if code:
            said = self._log.read_text(errors="replace").strip().splitlines()[-1:]
            raise DrillError(": ".join([f"{self._text!r} ended with exit code {code}", *said]))
        return self._text

    def end(self) -> None:
        """By force, if it still runs: what it has not done by now it must not do any more."""
        self._process.kill()
        self._process.wait()
