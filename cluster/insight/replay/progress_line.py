"""Shows the progress of a replay on the terminal."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator

from cluster.backup.kept_log import stamp_ms, utc

EVERY_S = 0.5
Entry = tuple[int, int | None, bytes]


def told(entries: Iterator[Entry]) -> Iterator[Entry]:
    """Yields the entries unchanged. On a terminal, shows the current entry's index and time on a
    status line, which is cleared at the end."""
    if not sys.stderr.isatty():
        yield from entries
        return
    width, next_s = 0, time.monotonic() + EVERY_S
    try:
        for entry in entries:
            if time.monotonic() > next_s:
                line = f"log entry {entry[0]:,}, of {utc(stamp_ms(entry[2]))}"
                print(f"\r{line.ljust(width)}", end="", file=sys.stderr, flush=True)
                width, next_s = len(line), time.monotonic() + EVERY_S
            yield entry
    finally:
        if width:
            print(f"\r{' ' * width}\r", end="", file=sys.stderr, flush=True)
